//! `mongodb+srv://` and the clouds' logins. They would ask DNS and metadata services, so they run in a network with
//! only a loopback device, and in a process whose `/etc/resolv.conf` names the test's own DNS server.

use crate::common::{SECRET, connect, in_network, root, use_lock, with_users};
use dlock_fixtures::MongoServer;
use std::net::UdpSocket;
use std::process::{Command, ExitCode};

/// The environment variable with the URL to which a child process connects.
pub(crate) const URL: &str = "DLOCK_MONGO_TEST_CONNECT";

pub(crate) fn connect_and_report(url: &str) -> ExitCode {
    match tokio::runtime::Runtime::new().unwrap().block_on(async { use_lock(&connect(url).await?, "one").await }) {
        Ok(()) => println!("locked"),
        Err(error) => println!("{:?}: {}", error.kind(), error.chain()),
    }
    ExitCode::SUCCESS
}

/// Knows the cluster `db.shop.test`, whose only host is `node.shop.test`.
fn serve_dns(socket: &UdpSocket, port: u16) {
    const NODE: &[u8] = b"\x04node\x04shop\x04test\0";
    const OPTIONS: &[u8] = b"\x21authSource=admin&replicaSet=tests";
    let mut query = [0; 512];
    while let Ok((_, client)) = socket.recv_from(&mut query) {
        let name_end = 13 + query[12..].iter().position(|byte| *byte == 0).unwrap();
        let kind = query[name_end + 1];
        let data = match (&query[12..name_end].to_ascii_lowercase()[..], kind) {
            (b"\x08_mongodb\x04_tcp\x02db\x04shop\x04test\0", 33) => [&[0; 4], &port.to_be_bytes()[..], NODE].concat(),
            (b"\x02db\x04shop\x04test\0", 16) => OPTIONS.to_vec(),
            (NODE, 1) => vec![127, 0, 0, 1],
            _ => Vec::new(),
        };
        let header = [query[0], query[1], 0x85, 0x80, 0, 1, 0, u8::from(!data.is_empty()), 0, 0, 0, 0];
        let mut reply = [&header, &query[12..name_end + 4]].concat();
        if !data.is_empty() {
            // The question's name and type, the class, the TTL and the length.
            reply.extend([0xc0, 12, 0, kind, 0, 1, 0, 0, 0, 60, 0, u8::try_from(data.len()).unwrap()]);
            reply.extend(data);
        }
        socket.send_to(&reply, client).unwrap();
    }
}

pub(crate) async fn srv_names_and_cloud_logins() {
    in_network(async |_| check_urls().await).await;
}

async fn check_urls() {
    let server = MongoServer::start_with(&with_users());
    root(&server.url(), SECRET).await;
    let socket = UdpSocket::bind("127.0.0.1:53").unwrap();
    let port = server.port();
    std::thread::spawn(move || serve_dns(&socket, port));
    let folder = tempfile::TempDir::new().unwrap();
    let file = folder.path().join("resolv.conf");
    std::fs::write(&file, "nameserver 127.0.0.1\n").unwrap();
    let cloud = |login| format!("{}&authSource=$external&authMechanism={login}", server.url());
    for (url, expected) in [
        ("mongodb+srv://root:hunter2@db.shop.test/shop?tls=false&retryWrites=true&w=majority".to_owned(), "locked"),
        ("mongodb+srv://root:hunter2@db.shop.test/shop".to_owned(), "tls=false"),
        ("mongodb+srv://root:hunter2@other.shop.test".to_owned(), "DNS does not give"),
        (cloud("MONGODB-AWS&authMechanismProperties=AWS_SESSION_TOKEN:hunter2"), "lacks the URL's authMechanism"),
        (cloud("GSSAPI"), "lacks the URL's authMechanism"),
        (cloud("MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:azure,TOKEN_RESOURCE:a"), "lacks the URL's"),
        (cloud("MONGODB-OIDC&authMechanismProperties=ENVIRONMENT:gcp,TOKEN_RESOURCE:a"), "lacks the URL's"),
    ] {
        let mut child = Command::new("unshare");
        child.args(["--mount", "sh", "-c", "mount --bind \"$1\" /etc/resolv.conf && exec \"$0\""]);
        let output = child.arg(std::env::current_exe().unwrap()).arg(&file).env(URL, &url).output().unwrap();
        let printed = String::from_utf8_lossy(&output.stdout);
        assert!(printed.contains(expected) && !printed.contains(SECRET), "{url}: {output:?}");
    }
}
