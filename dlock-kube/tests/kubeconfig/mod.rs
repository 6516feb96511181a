//! A kubeconfig that works in `kubectl` works in dlock, with the same identity.

use crate::support::connect;
use base64::Engine;
use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD};
use dlock_core::{ErrorKind, Locks};
use dlock_fixtures::{Certificate, HttpAction, HttpProxy, KubeServer};
use serde_json::{Value, json};
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Makes certificates for the users `ann` and `bob`, a token for the service account `bot`, and a plugin that prints a
/// file.
const MAKE: &str = concat!(
    "
    mkdir users && cd users
    echo extendedKeyUsage=clientAuth >extensions
    for name in ann bob; do
        openssl req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -subj /CN=$name ",
    r#"-keyout $name.key -out $name.csr
        openssl x509 -req -in $name.csr -CA ../authority.pem -CAkey ../authority.key -extfile extensions -out $name.pem
    done
    kubectl create serviceaccount bot
    kubectl create token bot >bot
    printf '#!/bin/sh\necho please log in >&2\ncd "${0%%/*}"\n[ ! -e fail ] || { rm fail; exit 1; }\n"#,
    r"sleep $1\ncat credential\n' >plugin
    chmod +x plugin
",
);
const BOT: &str = "system:serviceaccount:default:bot";

/// The files in `KUBECONFIG`. The cluster is in the first one, and the user in the second, which is in another folder.
struct Files {
    folder: PathBuf,
    server: String,
}

impl Files {
    fn path(&self, name: &str) -> PathBuf {
        self.folder.join("users").join(name)
    }

    fn read(&self, name: &str) -> String {
        std::fs::read_to_string(self.path(name)).unwrap()
    }

    /// `cluster` contains the fields that differ from the usual ones.
    fn write(&self, cluster: &Value, user: &Value) {
        let mut fields = json!({ "server": self.server, "certificate-authority": "authority.pem" });
        fields.as_object_mut().unwrap().extend(cluster.as_object().unwrap().clone());
        let first = json!({
            "clusters": [{ "name": "c", "cluster": fields }],
            "contexts": [{ "name": "c", "context": { "cluster": "c", "user": "u" } }],
            "current-context": "c",
        });
        std::fs::write(self.folder.join("kubeconfig"), first.to_string()).unwrap();
        std::fs::write(self.path("config"), json!({ "users": [{ "name": "u", "user": user }] }).to_string()).unwrap();
    }

    /// Returns a user with a plugin that prints this status after a pause.
    fn plugin(&self, status: &Value, seconds: u32) -> Value {
        let version = "client.authentication.k8s.io/v1";
        let credential = json!({ "apiVersion": version, "kind": "ExecCredential", "status": status });
        std::fs::write(self.path("credential"), credential.to_string()).unwrap();
        json!({
            "exec": {
                "apiVersion": version, "command": "./plugin", "args": [seconds.to_string()], "interactiveMode": "Never",
            },
        })
    }

    /// Checks that both dlock and `kubectl` log in as this user.
    async fn check(&self, cluster: &Value, user: &Value, name: &str) -> Locks {
        self.write(cluster, user);
        let locks = connect("kube://?op_timeout=30s")
            .await
            .unwrap_or_else(|error| panic!("{cluster} {user}: {}", error.chain()));
        assert_user(&locks, name).await;
        let whoami =
            Command::new("kubectl").args(["auth", "whoami", "--output=jsonpath={.status.userInfo.username}"]).output();
        assert_eq!(String::from_utf8(whoami.unwrap().stdout).unwrap(), name, "{cluster} {user}");
        locks
    }
}

/// The users have no role, so the API server names them in its refusal.
async fn assert_user(locks: &Locks, name: &str) {
    let refusal = locks.inspect("k").await.unwrap_err().chain();
    assert!(refusal.contains(&format!("User \"{name}\" cannot get")), "{name}: {refusal}");
}

/// Starts a proxy that connects each tunnel to `server`. Returns its URL and the number of tunnels.
fn start_tunnels(server: String) -> (String, Arc<AtomicUsize>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let count = Arc::new(AtomicUsize::new(0));
    let counter = count.clone();
    std::thread::spawn(move || {
        for mut client in listener.incoming().flatten() {
            counter.fetch_add(1, Ordering::SeqCst);
            BufReader::new(&client).lines().map_while(Result::ok).take_while(|line| !line.is_empty()).for_each(drop);
            client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").unwrap();
            let server = TcpStream::connect(&server).unwrap();
            for (mut from, mut to) in [(client.try_clone().unwrap(), server.try_clone().unwrap()), (server, client)] {
                std::thread::spawn(move || std::io::copy(&mut from, &mut to));
            }
        }
    });
    (url, count)
}

async fn lock_in_the_cluster_of_the_environment(path: &Path) {
    for form in dlock_fixtures::saved_forms(&std::fs::read_to_string(path).unwrap()) {
        std::fs::write(path, form).unwrap();
        let locks = connect("kube://").await.unwrap();
        locks.lock("from-kubeconfig").acquire().await.unwrap().release().await.unwrap();
    }
    let error = connect("kube:///?context=missing").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig);
    assert!(
        error.to_string().contains("kubectl config view") && error.chain().contains("missing"),
        "{}",
        error.chain()
    );
}

async fn each_kind_of_user_works(files: &Files) {
    let usual = json!({});
    let data = |name| BASE64_STANDARD.encode(files.read(name));
    let certificate = json!({ "clientCertificateData": files.read("ann.pem"), "clientKeyData": files.read("ann.key") });
    let plugin = files.plugin(&certificate, 0);
    for (user, name) in [
        (json!({ "client-certificate": "ann.pem", "client-key": "ann.key" }), "ann"),
        (json!({ "client-certificate-data": data("bob.pem"), "client-key": "../users/bob.key" }), "bob"),
        (json!({ "tokenFile": "bot" }), BOT),
        (json!({ "token": files.read("bot").trim(), "exec": plugin["exec"] }), BOT),
        (
            json!({
                "token": "secret", "as": "Zoë", "as-groups": ["a", "b"], "as-user-extra": { "example.org/why": ["x"] },
            }),
            "Zoë",
        ),
        (plugin.clone(), "ann"),
    ] {
        files.check(&usual, &user, name).await;
    }
    files.write(&usual, &json!({ "token": "secret", "as": "ann", "as-groups": ["a", "system:masters", "b"] }));
    connect("kube://").await.unwrap().inspect("k").await.unwrap();
    files.write(&usual, &json!({ "tokenFile": "bot", "as": "ann" }));
    let error = connect("kube://").await.unwrap_err();
    assert!(error.to_string().contains("verb impersonate"), "{}", error.chain());

    // `kubectl` replaces an expired OIDC token.
    let unused = TcpListener::bind("127.0.0.1:0").unwrap();
    let issuer = HttpProxy::start(unused.local_addr().unwrap().port());
    let address = format!("http://{}", issuer.address());
    let reply = json!({
        "token_endpoint": format!("{address}/token"), "access_token": "x", "id_token": files.read("bot").trim(),
    });
    issuer.act(move |_| HttpAction::dated_reply(200, "application/json", reply.to_string()));
    let expired = format!("e30.{}.e30", BASE64_URL_SAFE_NO_PAD.encode(r#"{"exp": 1}"#));
    let config = json!({ "idp-issuer-url": address, "client-id": "c", "id-token": expired, "refresh-token": "r" });
    files.check(&usual, &json!({ "auth-provider": { "name": "oidc", "config": config } }), BOT).await;
}

async fn each_kind_of_cluster_works(files: &Files) {
    let user = json!({ "tokenFile": "bot" });
    let address = files.server.trim_start_matches("https://");
    let (proxy, tunnels) = start_tunnels(address.to_owned());
    for cluster in [
        json!({ "certificate-authority": "server.pem" }),
        json!({ "certificate-authority": "", "insecure-skip-tls-verify": true }),
        json!({ "server": "https://kube.invalid", "tls-server-name": "localhost" }),
    ] {
        files.check(&cluster, &user, BOT).await;
    }
    files.write(&json!({ "proxy-url": proxy }), &user);
    assert_user(&connect("kube://").await.unwrap(), BOT).await;
    assert!(tunnels.load(Ordering::SeqCst) > 0);
    for authority in ["", "users/ann.pem"] {
        files.write(&json!({ "certificate-authority": authority }), &user);
        assert!(connect("kube://").await.is_err(), "the server is trusted with the authority {authority:?}");
    }
}

/// Returns an `https:` URL that leads to a server without TLS.
async fn start_tls_front(certificate: &Certificate, upstream: String) -> String {
    use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
    use tokio_rustls::rustls::{ServerConfig, crypto::ring};
    let chain = vec![CertificateDer::from_pem_file(&certificate.certificate).unwrap()];
    let key = PrivateKeyDer::from_pem_file(&certificate.key).unwrap();
    let config = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let config = config.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config.with_single_cert(chain, key).unwrap()));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let (handshake, server) = (acceptor.accept(client), tokio::net::TcpStream::connect(upstream.clone()));
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut handshake.await?, &mut server.await?).await });
        }
    });
    url
}

async fn slow_and_replaced_credentials_work(files: &Files) {
    let usual = json!({});
    files.write(&usual, &files.plugin(&json!({ "token": files.read("bot") }), 5));
    std::fs::write(files.path("fail"), "").unwrap();
    assert_user(&connect("kube://?op_timeout=4s").await.unwrap(), BOT).await;

    // The server accepts a revoked token for another ten seconds, so a mock stands in for it.
    let unused = TcpListener::bind("127.0.0.1:0").unwrap();
    let mock = HttpProxy::start(unused.local_addr().unwrap().port());
    let accept = |token: &'static str| {
        let refusal = json!({ "message": format!("User \"{token}\" cannot get") }).to_string();
        mock.refuse(move |request| match (request.contains(&format!("Bearer {token}")), request.contains("/leases")) {
            (false, _) => Some((401, "{}".to_owned())),
            (true, false) => Some((200, "{}".to_owned())),
            (true, true) => Some((403, refusal.clone())),
        });
    };
    accept("old");
    files.write(&json!({ "server": format!("http://{}", mock.address()) }), &json!({ "token": "old" }));
    assert_eq!(connect("kube://").await.unwrap_err().kind(), ErrorKind::Unauthorized);
    let requests = mock.take_requests();
    assert!(!requests.is_empty() && requests.iter().all(|request| request.header("authorization").is_none()));
    let certificate = Certificate::make(&files.path(""));
    let server = start_tls_front(&certificate, mock.address()).await;
    let cluster = json!({ "server": server, "certificate-authority": certificate.certificate });
    files.write(&cluster, &json!({ "token": "old" }));
    let locks = connect("kube://?op_timeout=30s").await.unwrap();
    accept("new");
    files.write(&cluster, &json!({ "token": "new" }));
    assert_user(&locks, "new").await;
    accept("other");
    files.write(&usual, &json!({ "token": "other" }));
    let error = locks.inspect("k").await.unwrap_err();
    assert!(error.to_string().contains("another server"), "{}", error.chain());
}

/// The test runs itself in a separate process, with the environment variables of the cluster.
#[tokio::test(flavor = "multi_thread")]
async fn cluster_of_the_kubeconfig_is_used() {
    const FOLDER: &str = "DLOCK_TEST_FOLDER_IN_CHILD";
    const SERVER: &str = "DLOCK_TEST_SERVER_IN_CHILD";
    if let Some(folder) = std::env::var_os(FOLDER) {
        return lock_in_the_cluster_of_the_environment(&Path::new(&folder).join("config")).await;
    }
    if let Ok(server) = std::env::var(SERVER) {
        let first = std::env::split_paths(&std::env::var_os("KUBECONFIG").unwrap()).next().unwrap();
        let files = Files { folder: first.parent().unwrap().to_owned(), server };
        lock_in_the_cluster_of_the_environment(&first).await;
        each_kind_of_user_works(&files).await;
        each_kind_of_cluster_works(&files).await;
        return slow_and_replaced_credentials_work(&files).await;
    }
    let server = KubeServer::start();
    let folder = server.token_file().with_file_name("");
    let made = Command::new("sh").args(["-ec", MAKE]).current_dir(&folder).envs(server.environment()).output().unwrap();
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let kubeconfig = std::fs::read(folder.join("kubeconfig")).unwrap();
    let address = server.kubectl(&["config", "view", "--output=jsonpath={.clusters[0].cluster.server}"], "");
    let mut test = Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", "kubeconfig::cluster_of_the_kubeconfig_is_used"]).env_clear().envs(server.environment());
    test.env("KUBECONFIG", std::env::join_paths([folder.join("kubeconfig"), folder.join("users/config")]).unwrap());
    test.env("HTTPS_PROXY", start_tunnels(address.replace("https://", "")).0);
    let output = test.env(SERVER, address).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert!(String::from_utf8_lossy(&output.stderr).contains("please log in"), "the plugin's prompt is hidden");
    std::fs::write(folder.join("kubeconfig"), kubeconfig).unwrap();

    // The default file, in YAML, without `kubectl` on the `PATH`.
    let default = folder.join(".kube");
    std::fs::create_dir(&default).unwrap();
    let yaml = server.kubectl(&["config", "view", "--raw"], "").replace(": authority.pem", ": ../authority.pem");
    std::fs::write(default.join("config"), yaml).unwrap();
    let output = test.env_clear().env("PATH", &default).env("HOME", &folder).env(FOLDER, &default).output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stdout));
    assert_eq!(server.kubectl(&["get", "leases", "--output=name"], ""), "lease.coordination.k8s.io/from-kubeconfig");
}
