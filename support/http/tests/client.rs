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

/// A proxy that sends everything to `port`. Returns its own port, and the head of the first request on each connection.
async fn start_proxy(port: u16) -> (u16, tokio::sync::mpsc::UnboundedReceiver<String>) {
    let (log, heads) = tokio::sync::mpsc::unbounded_channel();
    let proxy = start(move |mut client, _| {
        let log = log.clone();
        async move {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                head.push(client.read_u8().await.unwrap());
            }
            let text = String::from_utf8_lossy(&head).into_owned();
            log.send(text.clone()).unwrap();
            // This is "me:se/cret".
            if !text.contains("Basic bWU6c2UvY3JldA==") {
                return client.write_all(b"HTTP/1.1 407 No\r\ncontent-length: 0\r\n\r\n").await.unwrap();
            }
            let mut server = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
            if text.starts_with("CONNECT") {
                client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
            } else {
                server.write_all(&head).await.unwrap();
            }
            let _ = tokio::io::copy_bidirectional(&mut client, &mut server).await;
        }
    });
    (proxy.await, heads)
}

fn through(client: HttpClient, proxy: &str) -> HttpClient {
    client.with_proxy(dlock_http::Proxy::from_url("the proxy", proxy).unwrap())
}

#[tokio::test]
async fn plain_request_is_forwarded_by_the_proxy_with_the_extra_headers() {
    let (proxy, mut heads) = start_proxy(start(|connection, _| serve(connection, OK)).await).await;
    let headers = ["a", "b"].map(|group| ("group".parse().unwrap(), group.parse().unwrap()));
    let client = HttpClient::new(None).unwrap().with_headers(headers.into_iter().collect());
    let client = through(client, &format!("http://me:se%2Fcret@127.0.0.1:{proxy}"));
    assert_eq!(get(&client, "http://store.invalid/x", LONG).await.unwrap().body, "hi");
    let head = heads.recv().await.unwrap();
    assert!(head.starts_with("GET http://store.invalid/x ") && head.contains("group: a\r\ngroup: b\r\n"), "{head}");
}

#[tokio::test]
async fn tls_goes_through_a_tunnel() {
    let folder = tempfile::tempdir().unwrap();
    let files = Certificate::make(folder.path());
    let certificate = CertificateDer::from_pem_file(&files.certificate).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate], PrivateKeyDer::from_pem_file(&files.key).unwrap());
    let acceptor = TlsAcceptor::from(Arc::new(config.unwrap()));
    let server = start(move |connection, _| {
        let accepted = acceptor.accept(connection);
        async move { serve(accepted.await.unwrap(), OK).await }
    });
    let (proxy, mut heads) = start_proxy(server.await).await;
    let ca = Some(std::fs::read_to_string(&files.certificate).unwrap());
    let tls = Tls { ca, domain: Some("127.0.0.1".to_owned()), ..Tls::default() };
    let client = through(HttpClient::new(Some(&tls)).unwrap(), &format!("me:se%2Fcret@127.0.0.1:{proxy}"));
    assert_eq!(get(&client, "https://store.invalid/x", LONG).await.unwrap().body, "hi");
    assert!(heads.recv().await.unwrap().starts_with("CONNECT store.invalid:443 "));
}

#[tokio::test]
async fn socks_proxy_resolves_the_name() {
    let proxy = start(|mut client, _| async move {
        client.read_exact(&mut [0; 3]).await.unwrap();
        client.write_all(&[5, 0]).await.unwrap();
        let mut request = [0; 20];
        client.read_exact(&mut request).await.unwrap();
        assert_eq!(&request, b"\x05\x01\x00\x03\x0dstore.invalid\x00\x50");
        client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.unwrap();
        serve(client, OK).await;
    });
    let client = through(HttpClient::new(None).unwrap(), &format!("socks5://127.0.0.1:{}", proxy.await));
    assert_eq!(get(&client, "http://store.invalid/x", LONG).await.unwrap().body, "hi");
}

#[tokio::test]
async fn errors_name_the_proxy_but_not_its_password() {
    let closed = dlock_fixtures::free_port();
    let (proxy, _heads) = start_proxy(closed).await;
    for (port, kind) in [(proxy, ErrorKind::Unauthorized), (closed, ErrorKind::Unavailable)] {
        let client = through(HttpClient::new(None).unwrap(), &format!("http://me:hunter2@127.0.0.1:{port}"));
        for address in ["http://store.invalid/", "https://store.invalid/"] {
            let error = get(&client, address, LONG).await.unwrap_err();
            let text = error.chain();
            assert_eq!((error.kind(), error.effect()), (kind, Effect::NotApplied), "{text}");
            assert!(text.contains(&format!("the proxy 127.0.0.1:{port}")) && !text.contains("hunter2"), "{text}");
        }
    }
}
