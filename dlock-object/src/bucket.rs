//! Opens and creates buckets.

use crate::config::{Provider, Settings};
use crate::credentials::Renewable;
use crate::deleter::Deleter;
use crate::requester::Requester;
use dlock_core::{Error, ErrorKind, Result};
use object_store::client::HttpRequest;
use object_store::list::PaginatedListStore;
use object_store::{ObjectStore, RetryConfig};
use std::sync::Arc;

pub(crate) trait Bucket: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> Bucket for T {}

pub(crate) struct OpenedBucket {
    pub(crate) bucket: Arc<dyn Bucket>,
    pub(crate) deleter: Deleter,
    pub(crate) credentials: Arc<dyn Renewable>,
    /// The signed request that creates the bucket.
    pub(crate) creation: HttpRequest,
    /// The same without a region, for a server that refuses `creation`.
    pub(crate) plain_creation: Option<HttpRequest>,
}

/// Turns off retries. If the reply to a successful write were lost, the retry would fail. The client would then think
/// that it had lost the lock.
pub(crate) fn no_retries() -> RetryConfig {
    RetryConfig { max_retries: 0, ..RetryConfig::default() }
}

pub(crate) fn uri(address: &str) -> Result<http::Uri> {
    address.parse().map_err(|error| {
        let message = "the URL's endpoint or bucket is not valid; write endpoint=https://host:port";
        Error::new(ErrorKind::InvalidConfig, message).with_source(error)
    })
}

/// Returns `false` if the bucket already existed.
pub(crate) async fn create(opened: &OpenedBucket, settings: &Settings, requester: &Requester) -> Result<bool> {
    let answer_by = requester.clock.now() + settings.op_timeout;
    let create =
        |creation| requester.connector.pauses.repeat(answer_by, move || create_once(creation, settings, requester));
    match (create(&opened.creation).await, &opened.plain_creation) {
        (Err(error), Some(plain)) if matches!(error.kind(), ErrorKind::Unexpected | ErrorKind::InvalidConfig) => {
            create(plain).await
        }
        (result, _) => result,
    }
}

async fn create_once(creation: &HttpRequest, settings: &Settings, requester: &Requester) -> Result<bool> {
    let connector = &requester.connector;
    let send = |extensions| {
        let mut request = creation.clone();
        *request.extensions_mut() = extensions;
        connector.call_for_status(request)
    };
    let reply = requester.send(requester.clock.now() + settings.op_timeout, send).await?;
    if reply.refusal().is_some_and(crate::error::Refusal::is_existing_bucket) {
        return Ok(false);
    }
    reply.into_output(&settings.bucket_description()).map(|()| true).map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::Unauthorized => match settings.provider {
                Provider::S3 => "use credentials that may create buckets (s3:CreateBucket), or create it yourself",
                Provider::Gcs => {
                    "use credentials that may create buckets (storage.buckets.create), or create it yourself"
                }
                Provider::Azure => "use credentials that may create containers in the account, or create it yourself",
            },
            ErrorKind::Unexpected if settings.provider == Provider::Gcs => "check GOOGLE_CLOUD_PROJECT and the name",
            _ => return error,
        };
        Error::new(error.kind(), format!("{} could not be created; {advice}", settings.bucket_description()))
            .with_source(error)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connector::Connector;
    use object_store::client::HttpService;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    #[tokio::test]
    async fn connections_of_a_burst_are_used_again() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}/", listener.local_addr().unwrap());
        let (accepted, connections) = std::sync::mpsc::channel();
        tokio::spawn(async move {
            // The server answers only when five requests are in flight.
            let all_sent = Arc::new(tokio::sync::Barrier::new(5));
            while let Ok((mut connection, _)) = listener.accept().await {
                accepted.send(()).unwrap();
                let all_sent = all_sent.clone();
                tokio::spawn(async move {
                    while connection.read(&mut [0; 1000]).await.is_ok_and(|length| length > 0) {
                        all_sent.wait().await;
                        connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await.unwrap();
                    }
                });
            }
        });
        let client = Connector::new(&Settings::new(&"s3://locks".parse().unwrap()).unwrap()).unwrap();
        let get = async |_| {
            let mut request = HttpRequest::new(String::new().into());
            *request.uri_mut() = uri(&address).unwrap();
            client.call(request).await.unwrap();
        };
        for _ in 0..10 {
            futures_util::future::join_all((0..5).map(get)).await;
        }
        assert!(connections.try_iter().count() < 20);
    }

    #[tokio::test]
    async fn dead_connections_make_only_one_request_time_out() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = format!("http://{}/", listener.local_addr().unwrap());
        tokio::spawn(async move {
            for earlier in 0.. {
                let (mut connection, _) = listener.accept().await.unwrap();
                tokio::spawn(async move {
                    // The server answers only one request on each connection. It delays the first five replies, which
                    // forces the client to open five connections.
                    let _ = connection.read(&mut [0; 1000]).await;
                    tokio::time::sleep(Duration::from_millis(if earlier < 5 { 300 } else { 0 })).await;
                    let _ = connection.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi").await;
                    std::future::pending::<()>().await;
                });
            }
        });
        let settings = Settings::new(&"s3://locks".parse().unwrap()).unwrap();
        let client = Connector::new(&settings).unwrap();
        let get = async |within| {
            let mut request = HttpRequest::new(String::new().into());
            *request.uri_mut() = uri(&address).unwrap();
            let reply = async { client.call(request).await.unwrap().into_body().bytes().await.unwrap() };
            tokio::time::timeout(Duration::from_millis(within), reply).await
        };
        let first = futures_util::future::join_all((0..5).map(|_| get(20_000))).await;
        assert!(first.iter().all(std::result::Result::is_ok));
        assert!(get(200).await.is_err());
        assert!(get(20_000).await.is_ok());
    }
}
