//! Tests the client against faulty servers.
#![allow(clippy::unwrap_used)]

use dlock_core::{Clock, Effect, Error, ErrorKind, Result};
use dlock_fixtures::Certificate;
use dlock_http::http::Request;
use dlock_http::{Bytes, HttpClient, Reply, Tls};
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::TlsAcceptor;

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nhi";

/// Answers each request with `reply`. The requests must not have a body.
async fn serve(mut connection: impl AsyncRead + AsyncWrite + Unpin, reply: &str) {
    let mut received = Vec::new();
    while connection.read_buf(&mut received).await.is_ok_and(|length| length > 0) {
        if received.ends_with(b"\r\n\r\n") {
            received.clear();
            connection.write_all(reply.as_bytes()).await.unwrap();
        }
    }
}

/// Calls `handle` with each connection and its zero-based index. Returns the server's port.
async fn start<F: Future<Output = ()> + Send + 'static>(
    handle: impl Fn(TcpStream, usize) -> F + Send + 'static,
) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let port = listener.local_addr().unwrap().port();
    tokio::spawn(async move {
        for earlier in 0.. {
            let (connection, _) = listener.accept().await.unwrap();
            tokio::spawn(handle(connection, earlier));
        }
    });
    port
}

async fn get(client: &HttpClient, address: &str, within: Duration) -> Result<Reply> {
    client.send(Request::get(address).body(Bytes::new()).unwrap(), Clock::system().now() + within).await
}

const LONG: Duration = Duration::from_secs(20);

async fn error(port: u16, within: Duration) -> Error {
    let client = HttpClient::new(None).unwrap();
    let error = get(&client, &format!("http://127.0.0.1:{port}/"), within).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable);
    error
}

#[tokio::test]
async fn connections_are_reused_and_any_status_is_a_reply() {
    let connections = Arc::new(AtomicUsize::new(0));
    let counted = connections.clone();
    let port = start(move |connection, _| {
        counted.fetch_add(1, Ordering::SeqCst);
        serve(connection, "HTTP/1.1 503 No\r\ndate: Thu, 01 Jan 1970 00:00:10 GMT\r\ncontent-length: 2\r\n\r\nhi")
    })
    .await;
    let client = HttpClient::new(None).unwrap();
    for _ in 0..3 {
        let reply = get(&client, &format!("http://127.0.0.1:{port}/"), LONG).await.unwrap();
        assert_eq!((reply.status.as_u16(), &*reply.body), (503, &b"hi"[..]));
        assert!(reply.read_clock(Duration::ZERO).is_some() && reply.sent <= reply.received);
    }
    assert_eq!(connections.load(Ordering::SeqCst), 1);
    client.reconnect();
    get(&client, &format!("http://127.0.0.1:{port}/"), LONG).await.unwrap();
    assert_eq!(connections.load(Ordering::SeqCst), 2);
}

#[tokio::test]
async fn error_says_whether_the_request_may_have_been_carried_out() {
    let free = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
    assert_eq!(error(free, LONG).await.effect(), Effect::NotApplied);
    let closes = start(async |mut connection: TcpStream, _| {
        let _ = connection.read(&mut [0; 1000]).await;
    });
    assert_eq!(error(closes.await, LONG).await.effect(), Effect::Unknown);
    let breaks = start(|connection, _| async {
        let _ = tokio::time::timeout(Duration::from_millis(200), serve(connection, &OK[..OK.len() - 1])).await;
    });
    assert_eq!(error(breaks.await, LONG).await.effect(), Effect::Unknown);
    let silent = start(|connection, _| serve(connection, ""));
    assert_eq!(error(silent.await, Duration::from_millis(100)).await.effect(), Effect::Unknown);
}

#[tokio::test]
async fn silent_connections_are_replaced_together() {
    // On each of the first five connections, the server answers only one request.
    let port = start(|mut connection: TcpStream, earlier| async move {
        if earlier >= 5 {
            return serve(connection, OK).await;
        }
        let _ = connection.read(&mut [0; 1000]).await;
        // Reply late, so that the client opens all five connections.
        tokio::time::sleep(Duration::from_millis(300)).await;
        let _ = connection.write_all(OK.as_bytes()).await;
        std::future::pending().await
    })
    .await;
    let client = HttpClient::new(None).unwrap();
    let address = format!("http://127.0.0.1:{port}/");
    let first = (0..5).map(|_| get(&client, &address, LONG));
    assert!(futures_util::future::join_all(first).await.iter().all(Result::is_ok));
    assert!(get(&client, &address, Duration::from_millis(100)).await.is_err());
    assert!(get(&client, &address, LONG).await.is_ok());
}

#[tokio::test]
async fn lines_are_read_as_soon_as_they_arrive() {
    // The reply never ends, and its third line arrives in two parts.
    let port = start(|mut connection, _| async move {
        let _ = connection.read(&mut [0; 1000]).await;
        for part in ["HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n", "5\r\na\nb\nc\r\n", "2\r\nd\n\r\n"] {
            connection.write_all(part.as_bytes()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        std::future::pending().await
    });
    let request = Request::get(format!("http://127.0.0.1:{}/", port.await)).body(Bytes::new()).unwrap();
    let mut lines = Vec::new();
    let is_last = |line: &[u8]| {
        lines.push(String::from_utf8_lossy(line).into_owned());
        lines.len() == 3
    };
    HttpClient::new(None).unwrap().read_lines(request, Duration::from_secs(20), is_last).await.unwrap();
    assert_eq!(lines, ["a\n", "b\n", "cd\n"]);
}

#[tokio::test]
async fn certificate_is_checked() {
    let folder = tempfile::tempdir().unwrap();
    let files = Certificate::make(folder.path());
    let read = |file| std::fs::read_to_string(file).unwrap();
    let certificate = read(&files.certificate);
    let key = read(&files.key);
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(
            vec![CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap()],
            PrivateKeyDer::from_pem_slice(key.as_bytes()).unwrap(),
        );
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let port = start(move |connection, _| {
        let accepted = acceptor.accept(connection);
        async move {
            if let Ok(connection) = accepted.await {
                serve(connection, OK).await;
            }
        }
    })
    .await;
    let ca = Some(certificate.clone());
    let trusting = Tls { ca: ca.clone(), ..Tls::default() };
    let identified = Tls { identity: Some((certificate, key)), ..trusting.clone() };
    let renamed = Tls { domain: Some("elsewhere.example".to_owned()), ..trusting.clone() };
    for (tls, is_accepted) in [
        (Some(trusting), true),
        (Some(identified), true),
        (Some(renamed), false),
        (Some(Tls::default()), false),
        (None, false),
    ] {
        let client = HttpClient::new(tls.as_ref()).unwrap();
        match get(&client, &format!("https://127.0.0.1:{port}/"), LONG).await {
            Ok(_) => assert!(is_accepted, "{tls:?}"),
            Err(error) => {
                assert!(!is_accepted && error.effect() == Effect::NotApplied, "{tls:?}: {error:?}");
                assert!(error.to_string().contains("is not trusted"), "{error}");
            }
        }
    }
}

#[test]
fn unreadable_certificates_are_refused() {
    let text = || "hello".to_owned();
    for tls in [
        Tls { ca: Some(text()), ..Tls::default() },
        Tls { identity: Some((text(), text())), ..Tls::default() },
        Tls { domain: Some("a b".to_owned()), ..Tls::default() },
    ] {
        assert_eq!(HttpClient::new(Some(&tls)).unwrap_err().kind(), ErrorKind::InvalidConfig, "{tls:?}");
    }
}
