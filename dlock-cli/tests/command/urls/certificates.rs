//! Tests certificates and keys as editors and secret stores save them, against servers that demand a client
//! certificate.

use super::{User, expect};
use dlock_fixtures::{Server, free_port};

/// Makes an authority, a server's certificate, and several kinds of client certificates and keys.
const MAKE: &str = r#"
    key="-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
    openssl req -x509 $key -subj /CN=authority -keyout ca.key -out ca.pem
    openssl req -x509 $key -subj /CN=localhost -keyout self.key -out self.pem
    openssl req -x509 $key -subj /CN=other -addext subjectAltName=DNS:other -keyout named.key -out named.pem
    printf 'subjectAltName=IP:127.0.0.1\nextendedKeyUsage=serverAuth,clientAuth\n' >extensions
    for name in server client; do
        openssl req $key -subj /CN=$name -keyout $name.key -out $name.csr
        openssl x509 -req -in $name.csr -CA ca.pem -CAkey ca.key -extfile extensions -out $name.pem
    done
    openssl x509 -req -in client.csr -CA ca.pem -CAkey ca.key -out plain.pem
    openssl x509 -in ca.pem -outform der -out ca.der
    openssl pkey -in client.key -aes128 -passout pass:x -out encrypted.key
    openssl ec -in client.key -aes128 -passout pass:x -out encrypted-traditional.key
    openssl ec -in client.key -out traditional.key
    openssl genpkey -algorithm ec -pkeyopt ec_paramgen_curve:secp521r1 -out p521.key
    cat client.key client.pem >both.pem
    openssl base64 -A -in ca.pem -out ca.base64
    head -n 3 client.key >cut.key
    sed 's/^/# /' ca.pem | cat - self.pem >commented.pem
"#;

fn user_with_certificates() -> User {
    let user = User::new();
    let made = user.program("sh").args(["-ec", MAKE]).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    user
}

/// Starts a server. In `command`, `{home}` and `{port}` are placeholders.
fn start(user: &User, command: &str) -> (Server, u16) {
    let port = free_port();
    let command = command.replace("{home}", user.home.path().to_str().unwrap()).replace("{port}", &port.to_string());
    let is_up = move || std::net::TcpStream::connect(("127.0.0.1", port)).is_ok();
    (Server::start(command.split_whitespace().map(String::from).collect(), "see docs/CONTRIBUTING.md", is_up), port)
}

/// The ways in which a PEM text gets saved.
fn saved_forms(pem: &str) -> Vec<Vec<u8>> {
    vec![
        format!("\u{feff}{}", pem.replace('\n', "\r\n")).into(),
        format!("\u{feff}{pem}").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        [b"Bag Attributes\n  friendlyName: M\xfcller\n", pem.trim_end().as_bytes()].concat(),
        format!("\"{}\"", pem.replace('\n', "\\n")).into(),
        pem.replace('\n', " ").into(),
        pem.replace('\n', " \n    ").into(),
    ]
}

/// `url` ends with `?` or `&`. `sends_version_1` says whether the store's driver can send a certificate of X.509
/// version 1.
fn check_files(user: &User, url: &str, sends_version_1: bool) {
    let with = |ca: &str, cert: &str, key: &str| {
        let (code, text) = user.try_lock(&format!("{url}ca={ca}&cert={cert}&key={key}"));
        assert!(!text.contains("MIG") && !text.contains("77, 73"), "a key is shown: {text}");
        (code, text)
    };
    let clean = format!("{url}ca=ca.pem&cert=client.pem&key=client.key");
    expect(user.dlock(&clean, &["run", "--wait", "60s", "k", "--", "true"]), 0, &[]);
    let forms = |name| saved_forms(&std::fs::read_to_string(user.path(name)).unwrap());
    for ((ca, cert), key) in forms("ca.pem").iter().zip(forms("client.pem")).zip(forms("client.key")) {
        expect(with(&user.save("a.pem", ca), &user.save("b.pem", cert), &user.save("c.pem", key)), 0, &[]);
    }
    expect(with("ca.pem", "both.pem", "both.pem"), 0, &[]);
    expect(with("ca.pem", "client.pem", "traditional.key"), 0, &[]);
    for (ca, cert, key, words) in [
        ("ca.der", "client.pem", "client.key", ["ca.der", "use a PEM file"]),
        ("ca.base64", "client.pem", "client.key", ["ca.base64", "use a PEM file"]),
        ("commented.pem", "client.pem", "client.key", ["not trusted", "ca="]),
        ("ca.pem", "client.pem", "encrypted.key", ["encrypted.key", "decrypt"]),
        ("ca.pem", "client.pem", "encrypted-traditional.key", ["traditional.key", "decrypt"]),
        ("ca.pem", "client.pem", "cut.key", ["cut.key", "cut off"]),
        ("ca.pem", "client.pem", "p521.key", ["p521.key", "P-256"]),
        ("ca.pem", "client.pem", "server.key", ["client.pem", "does not match"]),
        ("ca.pem", "client.key", "client.pem", ["client.pem", "BEGIN PRIVATE KEY"]),
    ] {
        expect(with(ca, cert, key), 78, &words);
    }
    // OpenSSL 3.2 and newer write version 3 even without extensions.
    let shown = user.program("openssl").args(["x509", "-text", "-in", "plain.pem"]).output().unwrap().stdout;
    match String::from_utf8_lossy(&shown).contains("Version: 1") && !sends_version_1 {
        true => expect(with("ca.pem", "plain.pem", "client.key"), 78, &["plain.pem", "version 1"]),
        false => expect(with("ca.pem", "plain.pem", "client.key"), 0, &[]),
    }
}

const REDIS: &str =
    "redis-server --bind 127.0.0.1 --port 0 --tls-port {port} --dir {home} --tls-ca-cert-file {home}/ca.pem";

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn redis() {
    let user = user_with_certificates();
    let (_server, port) =
        start(&user, &format!("{REDIS} --tls-cert-file {{home}}/server.pem --tls-key-file {{home}}/server.key"));
    check_files(&user, &format!("rediss://127.0.0.1:{port}?"), true);
    expect(user.try_lock(&format!("rediss://127.0.0.1:{port}?ca=ca.pem")), 78, &["add cert= and key="]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn self_signed_server_is_trusted_only_if_it_is_named() {
    let user = user_with_certificates();
    let start = |name| {
        let files = format!("--tls-cert-file {{home}}/{name}.pem --tls-key-file {{home}}/{name}.key");
        start(&user, &format!("{REDIS} {files} --tls-auth-clients no"))
    };
    let (_server, port) = start("self");
    expect(user.try_lock(&format!("rediss://localhost:{port}?ca=self.pem")), 0, &[]);
    expect(user.try_lock(&format!("rediss://localhost:{port}?ca=ca.pem")), 78, &["not trusted", "ca="]);
    let (_server, port) = start("named");
    expect(user.try_lock(&format!("rediss://localhost:{port}?ca=named.pem")), 78, &["another name"]);
    expect(user.try_lock(&format!("rediss://localhost:{port}?ca=named.pem&domain=other")), 0, &[]);
}

#[cfg(feature = "etcd")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn etcd() {
    let user = user_with_certificates();
    let peer = format!("http://127.0.0.1:{}", free_port());
    let command = format!(
        "etcd --data-dir {{home}}/data --listen-client-urls https://127.0.0.1:{{port}} \
         --advertise-client-urls https://127.0.0.1:{{port}} \
         --listen-peer-urls {peer} --initial-advertise-peer-urls {peer} --initial-cluster default={peer} \
         --client-cert-auth \
         --trusted-ca-file {{home}}/ca.pem --cert-file {{home}}/server.pem --key-file {{home}}/server.key"
    );
    let (_server, port) = start(&user, &command);
    check_files(&user, &format!("etcds://127.0.0.1:{port}?"), false);
    for _ in 0..10 {
        expect(user.try_lock(&format!("etcds://127.0.0.1:{port}?ca=ca.pem")), 78, &["add cert= and key="]);
    }
}

#[cfg(feature = "zk-tls")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs openssl; use `cargo xtask test`")]
fn zookeeper_reads_its_files_and_reports_a_closed_port() {
    let user = user_with_certificates();
    let url = format!("zks://127.0.0.1:{}?op_timeout=1s&ca=ca.pem&cert=client.pem", free_port());
    expect(user.try_lock(&format!("{url}&key=client.key")), 69, &[]);
    expect(user.try_lock(&format!("{url}&key=encrypted.key")), 78, &["decrypt"]);
}

#[cfg(feature = "nats")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn nats() {
    let user = user_with_certificates();
    let program = dlock_fixtures::NatsServer::program().unwrap();
    let options =
        "-a 127.0.0.1 -p {port} -js -sd {home} --tlsverify --tlscacert {home}/ca.pem --tlscert {home}/server.pem";
    let (_server, port) = start(&user, &format!("{} {options} --tlskey {{home}}/server.key", program.display()));
    check_files(&user, &format!("tls://127.0.0.1:{port}?create=true&"), true);
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn mariadb() {
    let user = user_with_certificates();
    let files = [("ca", "ca.pem"), ("cert", "server.pem"), ("key", "server.key")];
    let options = files.map(|(option, file)| format!("--ssl-{option}={}", user.path(file).display()));
    let server = dlock_fixtures::MariaDbServer::start_with(&options.each_ref().map(String::as_str), None);
    server.sql("CREATE USER app REQUIRE X509; GRANT ALL ON test.* TO app");
    check_files(&user, &format!("mysql://app@127.0.0.1:{}/test?create=true&tls=verify-full&", server.port()), false);
}
