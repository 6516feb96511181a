//! Tests the proxy with real servers and clients.
#![allow(clippy::unwrap_used)]

use dlock_conformance::Proxy;
use dlock_conformance::proxy::{Action, Direction, Framing, Requests};
use dlock_fixtures::{RedisServer, Server, free_port};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::Command;

async fn within<T>(what: &str, future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future)
        .await
        .unwrap_or_else(|_| panic!("did not happen within 20 seconds: {what}"))
}

/// Sends a request, and reads until the reply ends with `ends`.
async fn ask(stream: &mut TcpStream, request: &[u8], ends: &[u8]) -> std::io::Result<Vec<u8>> {
    stream.write_all(request).await?;
    let mut answer = Vec::new();
    while !answer.ends_with(ends) {
        if within("an answer", stream.read_buf(&mut answer)).await? == 0 {
            return Err(std::io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(answer)
}

fn command(words: &[&str]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len());
    for word in words {
        bytes += &format!("${}\r\n{word}\r\n", word.len());
    }
    bytes.into_bytes()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_action_has_its_effect_on_a_redis_server() {
    let server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, format!("127.0.0.1:{}", server.port())).await.unwrap();
    let mut direct = TcpStream::connect(("127.0.0.1", server.port())).await.unwrap();
    for (action, reaches, answered) in [
        (Action::Pass, 1, true),
        (Action::LoseRequest, 0, false),
        (Action::CutRequest, 0, false),
        (Action::LoseReply, 1, false),
        (Action::CutReply, 1, false),
        (Action::Twice, 2, true),
    ] {
        let key = format!("key-{action:?}");
        let rule = proxy.on(Requests::with(&key), 0, action);
        let mut client = TcpStream::connect(proxy.address()).await.unwrap();
        assert_eq!(ask(&mut client, b"PING\r\n", b"\r\n").await.unwrap(), b"+PONG\r\n");
        let answer = ask(&mut client, &command(&["INCR", &key]), b"\r\n").await;
        assert_eq!(answer.is_ok(), answered, "{action:?}: {answer:?}");
        if answered {
            // The client must not get a late reply to an earlier request.
            assert_eq!(ask(&mut client, b"PING\r\n", b"\r\n").await.unwrap(), b"+PONG\r\n", "{action:?}");
        }
        assert_eq!(rule.is_triggered(), action != Action::Pass);
        let count = ask(&mut direct, &command(&["GET", &key]), b"\r\n").await.unwrap();
        let expected = if reaches == 0 { "$-1\r\n".to_owned() } else { format!("$1\r\n{reaches}\r\n") };
        assert_eq!(String::from_utf8(count).unwrap(), expected, "{action:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn held_request_arrives_after_its_client_disconnects_and_stalled_connection_is_silent() {
    let server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, format!("127.0.0.1:{}", server.port())).await.unwrap();
    let mut direct = TcpStream::connect(("127.0.0.1", server.port())).await.unwrap();
    let held = proxy.on(Requests::with("held"), 0, Action::Hold);
    let mut client = TcpStream::connect(proxy.address()).await.unwrap();
    client.write_all(&command(&["INCR", "held"])).await.unwrap();
    within("the proxy holds back the request", held.triggered()).await;
    drop(client);
    assert_eq!(ask(&mut direct, &command(&["GET", "held"]), b"\r\n").await.unwrap(), b"$-1\r\n");
    held.resume();
    within("the server carries out the held request", held.answered()).await;
    assert_eq!(ask(&mut direct, &command(&["GET", "held"]), b"\r\n").await.unwrap(), b"$1\r\n1\r\n");

    let stalled = proxy.on(Requests::with("stalled"), 0, Action::Stall);
    let mut client = TcpStream::connect(proxy.address()).await.unwrap();
    client.write_all(&command(&["INCR", "stalled"])).await.unwrap();
    within("the server carries out the request on the stalled connection", stalled.triggered()).await;
    let mut other = TcpStream::connect(proxy.address()).await.unwrap();
    assert_eq!(ask(&mut other, b"PING\r\n", b"\r\n").await.unwrap(), b"+PONG\r\n");
    client.write_all(&command(&["INCR", "behind it"])).await.unwrap();
    proxy.cut().await;
    let end = client.read(&mut [0; 8]).await.unwrap_err();
    assert_eq!(end.kind(), std::io::ErrorKind::ConnectionReset);
    assert_eq!(ask(&mut direct, &command(&["GET", "behind it"]), b"\r\n").await.unwrap(), b"$-1\r\n");
}

#[tokio::test(flavor = "multi_thread")]
async fn proxy_can_refuse_hold_back_and_delay_data() {
    let server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, format!("127.0.0.1:{}", server.port())).await.unwrap();
    proxy.cut().await;
    // While another test starts a process, that child has a copy of the listener. Its connections get no answer.
    let refused = loop {
        match TcpStream::connect(proxy.address()).await {
            Ok(mut client) => drop(within("the reset", ask(&mut client, b"PING\r\n", b"\r\n")).await.unwrap_err()),
            Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => {}
            Err(error) => break error,
        }
    };
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
    proxy.heal().await;
    proxy.freeze(Direction::Down);
    let counted = proxy.count(Requests::all());
    let mut client = TcpStream::connect(proxy.address()).await.unwrap();
    client.write_all(b"PING\r\n").await.unwrap();
    let mut answer = [0; 7];
    let mut read = Box::pin(client.read_exact(&mut answer));
    tokio::select! {
        _ = &mut read => panic!("the client got an answer through a frozen proxy"),
        () = async { while counted.seen() == 0 { tokio::task::yield_now().await } } => {}
    }
    proxy.heal().await;
    within("the answer that was kept", read).await.unwrap();
    assert_eq!(&answer, b"+PONG\r\n");
    let delay = Duration::from_millis(200);
    proxy.delay(Direction::Up, delay);
    let start = std::time::Instant::now();
    // The client sends all requests in a single write, so the proxy delays them together.
    let answer = ask(&mut client, &b"PING\r\n".repeat(20), &b"+PONG\r\n".repeat(20)).await.unwrap();
    assert_eq!(answer.len(), 20 * 7);
    assert!(start.elapsed() >= delay, "{:?}", start.elapsed());
    assert!(start.elapsed() < 10 * delay, "[delay] {:?}", start.elapsed());
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_curl_are_recognized() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let upstream = listener.local_addr().unwrap().to_string();
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let seen = bodies.clone();
    tokio::spawn(async move {
        loop {
            let (mut client, _) = listener.accept().await.unwrap();
            let seen = seen.clone();
            tokio::spawn(async move {
                let mut bytes = Vec::new();
                // Each request ends with `}`, and contains no other `}`.
                while client.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {
                    while let Some(end) = bytes.iter().position(|byte| *byte == b'}') {
                        let request: Vec<u8> = bytes.drain(..=end).collect();
                        let body = request.split(|byte| *byte == b'{').next_back().unwrap();
                        seen.lock().unwrap().push(String::from_utf8(body.to_vec()).unwrap());
                        client.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\nok").await.unwrap();
                    }
                }
            });
        }
    });
    let proxy = Proxy::tcp(Framing::Http1, upstream).await.unwrap();
    let post = async |body: &str| {
        let mut curl = Command::new("curl");
        curl.args(["-s", "--max-time", "10", "--data", body]).arg(format!("http://{}/", proxy.address()));
        curl.output().await.expect("curl; get it by: apt-get install curl")
    };
    for (action, times, answered) in [
        (Action::LoseRequest, 0, false),
        (Action::LoseReply, 1, false),
        (Action::Pass, 1, true),
        (Action::Twice, 2, true),
    ] {
        let key = format!("{action:?}-key");
        proxy.on(Requests::with(&key), 0, action);
        let curl = post(&format!("{{{key}}}")).await;
        assert_eq!(curl.status.success() && curl.stdout == b"ok", answered, "{action:?}: {curl:?}");
        let got = bodies.lock().unwrap().iter().filter(|body| **body == format!("{key}}}")).count();
        assert_eq!(got, times, "{action:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_of_etcdctl_are_recognized() {
    let folder = TempDir::new().unwrap();
    let client = free_port();
    let peer = free_port();
    let client_url = format!("http://127.0.0.1:{client}");
    let peer_url = format!("http://127.0.0.1:{peer}");
    let data = folder.path().display().to_string();
    let words = [
        ["--data-dir", &data],
        ["--listen-client-urls", &client_url],
        ["--advertise-client-urls", &client_url],
        ["--listen-peer-urls", &peer_url],
        ["--initial-advertise-peer-urls", &peer_url],
        ["--initial-cluster", &format!("default={peer_url}")],
    ];
    let words = std::iter::once("etcd").chain(words.into_iter().flatten()).map(String::from).collect();
    let ready = || std::net::TcpStream::connect(("127.0.0.1", client)).is_ok();
    let _server = Server::start(words, "apt-get install etcd-server", ready);
    let ctl = async |place: String, words: &[&str]| {
        let mut etcdctl = Command::new("etcdctl");
        etcdctl.env("ETCDCTL_API", "3").args(["--endpoints", &place, "--command-timeout", "5s"]).args(words);
        etcdctl.output().await.expect("etcdctl; get it by: apt-get install etcd-client")
    };
    let proxy = Proxy::tcp(Framing::Http2, format!("127.0.0.1:{client}")).await.unwrap();
    let over = proxy.address().to_string();
    for (action, value) in
        [(Action::Pass, "v"), (Action::LoseRequest, ""), (Action::LoseReply, "v"), (Action::CutReply, "v")]
    {
        let key = format!("{action:?}-key");
        let rule = proxy.on(Requests::with(&key), 0, action);
        let put = ctl(over.clone(), &["put", &key, "v"]).await;
        assert_eq!(put.status.success(), action == Action::Pass, "{action:?}: {put:?}");
        assert_eq!(rule.is_triggered(), action != Action::Pass, "{action:?}");
        let got = ctl(client_url.clone(), &["get", &key, "--print-value-only"]).await;
        assert_eq!(String::from_utf8(got.stdout).unwrap().trim(), value, "{action:?}");
    }
}

fn frame(parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    [&u32::try_from(body.len()).unwrap().to_be_bytes()[..], &body].concat()
}

async fn read_frame(stream: &mut TcpStream) -> std::io::Result<Vec<u8>> {
    let mut length = [0; 4];
    within("a frame", stream.read_exact(&mut length)).await?;
    let mut body = vec![0; usize::try_from(u32::from_be_bytes(length)).unwrap()];
    within("a frame", stream.read_exact(&mut body)).await?;
    Ok(body)
}

#[tokio::test(flavor = "multi_thread")]
async fn pings_of_zookeeper_are_not_requests() {
    let folder = TempDir::new().unwrap();
    let port = free_port();
    let data = folder.path().display();
    let settings = format!(
        concat!(
            "tickTime=200\ndataDir={data}\nclientPort={port}\nclientPortAddress=127.0.0.1\nadmin.enableServer=false\n",
            "minSessionTimeout=400\nmaxSessionTimeout=60000\n4lw.commands.whitelist=srvr\n",
        ),
        data = data,
        port = port,
    );
    let file = folder.path().join("zoo.cfg");
    std::fs::write(&file, settings).unwrap();
    let classes = "/etc/zookeeper/conf:/usr/share/java/zookeeper.jar:/usr/share/java/slf4j-simple.jar";
    let file = file.display().to_string();
    let words = ["java", "-Xmx256m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-cp", classes];
    let words = words.into_iter().chain(["org.apache.zookeeper.server.quorum.QuorumPeerMain", &file]);
    // The server accepts connections before it is ready.
    let ready = || {
        use std::io::{Read, Write};
        let Ok(mut stream) = std::net::TcpStream::connect(("127.0.0.1", port)) else { return false };
        stream.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let mut said = String::new();
        stream.write_all(b"srvr").and_then(|()| stream.read_to_string(&mut said)).is_ok() && said.contains("Mode:")
    };
    let _server = Server::start(words.map(String::from).collect(), "apt-get install zookeeper", ready);
    let proxy = Proxy::tcp(Framing::ZooKeeper, format!("127.0.0.1:{port}")).await.unwrap();
    let all = proxy.count(Requests::all());

    let session = async || {
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        // The fields are: protocol, last zxid, timeout, session, password.
        let hello = [&[0; 4][..], &[0; 8], &30_000_u32.to_be_bytes(), &[0; 8], &16_u32.to_be_bytes(), &[0; 16]];
        stream.write_all(&frame(&hello)).await.unwrap();
        assert!(read_frame(&mut stream).await.unwrap().len() >= 36);
        stream
    };
    let ping = frame(&[&(-2_i32).to_be_bytes(), &11_u32.to_be_bytes()]);
    // This request is `exists("/zookeeper")` without a watch.
    let exists = |xid: i32| {
        let path = b"/zookeeper";
        let length = u32::try_from(path.len()).unwrap().to_be_bytes();
        frame(&[&xid.to_be_bytes(), &3_u32.to_be_bytes(), &length, path, &[0]])
    };
    let mut stream = session().await;
    stream.write_all(&ping).await.unwrap();
    assert_eq!(read_frame(&mut stream).await.unwrap()[..4], (-2_i32).to_be_bytes());
    assert_eq!(all.seen(), 0, "a ping was counted");
    stream.write_all(&exists(1)).await.unwrap();
    assert_eq!(read_frame(&mut stream).await.unwrap()[..4], 1_i32.to_be_bytes());
    assert_eq!(all.seen(), 1);
    let lost = proxy.on(Requests::with("/zookeeper"), 0, Action::LoseReply);
    // The proxy must not mistake the ping's reply for the request's reply.
    stream.write_all(&[ping.clone(), exists(2)].concat()).await.unwrap();
    assert_eq!(read_frame(&mut stream).await.unwrap()[..4], (-2_i32).to_be_bytes());
    assert!(read_frame(&mut stream).await.is_err());
    assert!(lost.is_triggered());
    stream = session().await;
    stream.write_all(&exists(3)).await.unwrap();
    assert_eq!(read_frame(&mut stream).await.unwrap()[..4], 3_i32.to_be_bytes());
}
