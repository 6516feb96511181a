//! [`Store`]: an emulator behind a front that can check credentials and inject faults.

use dlock_fixtures::{
    Certificate, CosmosServer, DynamoServer, FirestoreServer, HttpAction, HttpProxy, HttpRequest, ObjectServer,
    ObjectServerKind,
};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::any::Any;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::Runtime;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Cloud {
    Dynamo,
    S3,
    Gcs,
    Firestore,
    Blob,
    Cosmos,
}

pub(crate) const ALL: [Cloud; 6] = [Cloud::Dynamo, Cloud::S3, Cloud::Gcs, Cloud::Firestore, Cloud::Blob, Cloud::Cosmos];

pub(crate) struct Store {
    pub(crate) cloud: Cloud,
    pub(crate) front: HttpProxy,
    _server: Box<dyn Any>,
}

pub(crate) static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());

static CERTIFICATE: LazyLock<Certificate> = LazyLock::new(|| {
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("cloud-{}", std::process::id()));
    std::fs::create_dir_all(&folder).unwrap();
    Certificate::make(&folder)
});

pub(crate) fn authority() -> PathBuf {
    CERTIFICATE.certificate.clone()
}

/// Offers the server at `address` with TLS. Returns the new URL.
pub(crate) fn with_tls(address: String) -> String {
    let certificate = CertificateDer::from_pem_file(&CERTIFICATE.certificate).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate], PrivateKeyDer::from_pem_file(&CERTIFICATE.key).unwrap());
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.unwrap()));
    let listener = RUNTIME.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
    let port = listener.local_addr().unwrap().port();
    RUNTIME.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let accepted = acceptor.accept(client);
            let connected = TcpStream::connect(address.clone());
            tokio::spawn(async { tokio::io::copy_bidirectional(&mut accepted.await?, &mut connected.await?).await });
        }
    });
    format!("https://127.0.0.1:{port}")
}

/// The part of Azure Blob Storage that locks need. Azurite accepts only tokens that look like those of Entra ID.
fn blob_server() -> HttpProxy {
    let server = HttpProxy::start(0);
    let mut blobs: HashMap<String, (String, String)> = HashMap::new();
    let mut writes = 0;
    server.act(move |request| {
        let (method, target) = request.first_line().split_once(' ').unwrap();
        let path = target.split([' ', '?']).next().unwrap();
        let etag = blobs.get(path).map(|(etag, _)| &**etag);
        if method == "PUT" {
            let is_new = request.header("if-none-match").is_some();
            if is_new && etag.is_some() {
                return xml_error(409, "BlobAlreadyExists");
            } else if !is_new && request.header("if-match") != etag {
                return xml_error(412, "ConditionNotMet");
            }
            writes += 1;
            blobs.insert(path.to_owned(), (format!("\"{writes}\""), String::from_utf8(request.body.clone()).unwrap()));
        }
        let Some((etag, content)) = blobs.get(path) else { return xml_error(404, "BlobNotFound") };
        let reply = HttpAction::dated_reply(200, "text/plain", content.clone());
        with_headers(reply, &format!("etag: {etag}\r\nlast-modified: Thu, 01 Jan 2026 00:00:00 GMT\r\n"))
    });
    server
}

pub(crate) fn xml_error(status: u16, code: &str) -> HttpAction {
    HttpAction::dated_reply(status, "application/xml", format!("<Error><Code>{code}</Code></Error>"))
}

pub(crate) fn with_headers(reply: HttpAction, added: &str) -> HttpAction {
    let HttpAction::Reply(status, headers, body) = reply else { return reply };
    HttpAction::Reply(status, headers + added, body)
}

impl Cloud {
    /// An error in the service's format, for status 401 (expired), 403, 429 or 500.
    pub(crate) fn error(self, status: u16) -> HttpAction {
        let pick =
            |codes: [&'static str; 4]| codes[[401, 403, 429, 500].iter().position(|known| *known == status).unwrap()];
        let json = |status, body| HttpAction::dated_reply(status, "application/json", body);
        match self {
            Self::Dynamo => {
                let code = pick([
                    "ExpiredTokenException",
                    "AccessDeniedException",
                    "ThrottlingException",
                    "InternalServerError",
                ]);
                json(if status == 500 { 500 } else { 400 }, format!(r#"{{"__type":"com.amazonaws.dynamodb#{code}"}}"#))
            }
            Self::S3 if status == 401 => xml_error(400, "ExpiredToken"),
            Self::S3 | Self::Gcs | Self::Blob => {
                xml_error(status, pick(["Expired", "AccessDenied", "SlowDown", "InternalError"]))
            }
            Self::Firestore => {
                let code = pick(["UNAUTHENTICATED", "PERMISSION_DENIED", "RESOURCE_EXHAUSTED", "INTERNAL"]);
                json(status, format!(r#"{{"error":{{"status":"{code}","message":"refused by the test"}}}}"#))
            }
            Self::Cosmos => with_headers(json(status, "{}".to_owned()), "x-ms-activity-id: 1\r\n"),
        }
    }

    pub(crate) fn is_write(self, request: &HttpRequest) -> bool {
        match self {
            Self::Dynamo => request.text().contains("PutItem"),
            Self::Firestore => request.first_line().contains(":commit"),
            _ => !request.first_line().starts_with("GET") && request.header("x-ms-documentdb-isquery").is_none(),
        }
    }

    /// A URL without credentials.
    pub(crate) fn url(self, endpoint: &str) -> String {
        let start = match self {
            Self::Dynamo => "dynamodb://locks?region=eu-west-1&",
            Self::S3 => "s3://locks?region=eu-west-1&",
            Self::Gcs => "gs://locks?",
            Self::Firestore => "firestore://test/locks?slow_writes=false&",
            Self::Blob => "az://locks?account=shop&",
            Self::Cosmos => "cosmos://test/test/locks?",
        };
        format!("{start}endpoint={endpoint}")
    }

    /// A URL with the credentials that the emulator accepts.
    pub(crate) fn url_with_key(self, address: &str) -> String {
        let url = self.url(&format!("http://{address}"));
        if matches!(self, Self::Gcs | Self::Firestore) { url } else { url.replacen("://", "://shop:c2VjcmV0@", 1) }
    }
}

impl Store {
    pub(crate) fn start(cloud: Cloud) -> Self {
        fn boxed<S: Any>(server: S, port: fn(&S) -> u16) -> (u16, Box<dyn Any>) {
            (port(&server), Box::new(server))
        }
        let (port, server) = match cloud {
            Cloud::Dynamo => boxed(DynamoServer::start(), DynamoServer::port),
            Cloud::S3 => boxed(ObjectServer::start(ObjectServerKind::S3), ObjectServer::port),
            Cloud::Gcs => boxed(ObjectServer::start(ObjectServerKind::Gcs), ObjectServer::port),
            Cloud::Firestore => boxed(FirestoreServer::start(), FirestoreServer::port),
            Cloud::Blob => boxed(blob_server(), |server| server.address().rsplit(':').next().unwrap().parse().unwrap()),
            Cloud::Cosmos => boxed(CosmosServer::start(), CosmosServer::port),
        };
        let store = Self { cloud, front: HttpProxy::start(port), _server: server };
        RUNTIME.block_on(dlocks::registry().init(&store.url_with_key().parse().unwrap())).unwrap();
        store
    }

    pub(crate) fn url_with_key(&self) -> String {
        self.cloud.url_with_key(&self.front.address())
    }

    /// A URL without credentials. Google's stores look for credentials only if the server has TLS.
    pub(crate) fn url(&self) -> String {
        self.cloud.url(&with_tls(self.front.address()))
    }

    /// A client such as a program has.
    pub(crate) fn dynamo_client(&self) -> aws_sdk_dynamodb::Client {
        use aws_sdk_dynamodb::config::{BehaviorVersion, Credentials, Region};
        let config = aws_sdk_dynamodb::Config::builder()
            .behavior_version(BehaviorVersion::latest())
            .region(Region::new("ap-south-1"))
            .credentials_provider(Credentials::new("OwnClient", "s", None, None, "test"))
            .http_client(dlock_credentials::aws::http_client(false).unwrap())
            .endpoint_url(format!("http://{}", self.front.address()));
        aws_sdk_dynamodb::Client::from_conf(config.build())
    }

    /// Lets only those requests pass whose `Authorization` header `is_valid`.
    pub(crate) fn require(&self, is_valid: impl Fn(&str) -> bool + Send + 'static) {
        let cloud = self.cloud;
        self.front.act(move |request| match cloud {
            _ if !is_valid(request.header("authorization").unwrap_or_default()) => cloud.error(401),
            Cloud::Cosmos => HttpAction::Replace("authorization", "type=aad&ver=1.0&sig=token"),
            Cloud::Firestore => HttpAction::Replace("authorization", "Bearer owner"),
            _ => HttpAction::Pass,
        });
    }
}
