//! Tests that clients can create and find the bucket: at the same time, within an account's limits, and through leaf
//! nodes.
#![allow(clippy::unwrap_used)]

mod common;
mod stored;

use dlock_core::{ErrorKind, Locks, Registry, Result, StoreUrl};
use dlock_fixtures::{Certificate, NatsOptions, NatsServer, Peer, free_port};
use dlock_nats::NatsStore;
use futures_util::StreamExt;
use std::collections::HashSet;
use std::time::Duration;
use tokio::task::JoinSet;

async fn create_at_the_same_time(servers: &[NatsServer]) {
    let mut clients = JoinSet::new();
    for server in servers.iter().cycle().take(12) {
        let url: StoreUrl = format!("{}?create=true", server.url()).parse().unwrap();
        clients.spawn(async move { NatsStore::connect(&url).await });
    }
    for connected in clients.join_all().await {
        connected.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_one_server_can_create_the_same_bucket() {
    create_at_the_same_time(&[NatsServer::start()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_a_cluster_can_create_the_same_bucket() {
    create_at_the_same_time(&NatsServer::start_cluster(&[Peer::free(), Peer::free(), Peer::free()])).await;
}

/// The test plays JetStream, and ignores the first request of each kind.
#[tokio::test(flavor = "multi_thread")]
async fn request_that_a_cluster_drops_is_repeated() {
    let server = NatsServer::start_with(&NatsOptions { without_jetstream: true, ..NatsOptions::default() });
    let cluster = common::raw_client(&server.url()).await;
    let mut requests = cluster.subscribe("$JS.API.STREAM.>").await.unwrap();
    // The server handles a connection's messages in order, so it has the subscription after this reply.
    cluster.request("nobody", "".into()).await.unwrap_err();
    let mut seen = HashSet::new();
    let answer = async {
        while let Some(request) = requests.next().await {
            // The bucket does not exist, and the account has too many streams for a new one.
            let code = if request.subject.contains("CREATE") { 10_027 } else { 10_059 };
            if !seen.insert(code) {
                let reply = format!(r#"{{"error": {{"err_code": {code}}}}}"#);
                cluster.publish(request.reply.unwrap(), reply.into()).await.unwrap();
            }
        }
    };
    let error = tokio::select! {
        connected = connect(&server, "create=true&op_timeout=30s") => connected.unwrap_err(),
        () = answer => panic!("the server has ended the subscription"),
    };
    assert!(error.to_string().contains("max_streams"), "{}", error.chain());
}

async fn connect(server: &NatsServer, parameters: &str) -> Result<Locks> {
    Registry::new().with(dlock_nats::driver()).connect(&format!("{}?{parameters}", server.url())).await
}

fn start_hub(port: u16) -> NatsServer {
    let configuration = format!("leafnodes {{ listen: \"127.0.0.1:{port}\" }}");
    NatsServer::start_with(&NatsOptions { configuration, domain: Some("hub"), ..NatsOptions::default() })
}

/// Without a domain, the leaf node has no JetStream.
fn start_leaf(hub_port: u16, domain: Option<&'static str>) -> NatsServer {
    let configuration = format!("leafnodes {{ remotes: [{{ url: \"nats://127.0.0.1:{hub_port}\" }}] }}");
    NatsServer::start_with(&NatsOptions {
        configuration,
        domain,
        without_jetstream: domain.is_none(),
        certificate: None,
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_of_leaf_nodes_share_the_locks_of_the_hub() {
    let port = free_port();
    let plain_leaf = start_leaf(port, None);
    let leaf = start_leaf(port, Some("edge"));
    let error = connect(&plain_leaf, "js_domain=hub&op_timeout=1s").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable, "{}", error.chain());
    // The client waits until its leaf node has reached the hub.
    let hub = tokio::task::spawn_blocking(move || start_hub(port));
    let first = connect(&plain_leaf, "js_domain=hub&create=true&op_timeout=60s").await.unwrap();
    let hub = hub.await.unwrap();
    let guard = first.lock("k").acquire().await.unwrap();
    for (server, parameters) in [(&hub, ""), (&hub, "js_domain=hub"), (&leaf, "domain=hub&op_timeout=60s")] {
        let locks = connect(server, parameters).await.unwrap();
        assert!(locks.lock("k").try_acquire().await.unwrap().is_none(), "{parameters}");
    }
    let waiting = tokio::spawn(connect(&leaf, "js_domain=hub").await.unwrap().lock("k").acquire());
    while first.inspect("k").await.unwrap().waiters.unwrap().is_empty() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let token = guard.token();
    guard.release().await.unwrap();
    assert!(waiting.await.unwrap().unwrap().token() > token);

    for server in [&plain_leaf, &leaf] {
        let error = connect(server, "").await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("js_domain="), "{error}");
    }
    let created = NatsStore::init(&leaf.url().parse().unwrap()).await.unwrap();
    assert_eq!(created, "created the bucket dlock in the JetStream domain \"edge\"");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_name_the_limits_of_the_account() {
    let configuration = "
        no_auth_user: app
        accounts { APP {
            users: [{ user: app }]
            jetstream: { max_bytes_required: true, max_streams: 1, max_file: 8MB, disk_max_stream_bytes: 4MB }
        } }";
    let server = NatsServer::start_with(&NatsOptions { configuration: configuration.into(), ..NatsOptions::default() });
    let init = async |rest: &str| NatsStore::init(&format!("{}/{rest}", server.url()).parse().unwrap()).await;
    let refused = async |rest: &str, advice: &str| {
        let error = init(rest).await.unwrap_err();
        assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains(advice), "{}", error.chain());
    };
    refused("dlock", "add max_bytes=").await;
    refused("dlock?max_bytes=5MB", "lower max_bytes").await;
    refused("dlock?max_bytes=1MB&replicas=3", "remove replicas").await;
    init("dlock?max_bytes=1MB").await.unwrap();
    refused("other?max_bytes=1MB", "max_streams").await;
    connect(&server, "").await.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn server_may_demand_the_handshake_first() {
    let folder = tempfile::tempdir().unwrap();
    let Certificate { certificate, key } = Certificate::make(folder.path());
    let configuration = format!("tls {{ cert_file: {certificate:?}, key_file: {key:?}, handshake_first: true }}");
    let server = NatsServer::start_with(&NatsOptions { configuration, ..NatsOptions::default() });
    let url = format!("{}?ca={}", server.url().replace("nats:", "tls:"), certificate.display());
    NatsStore::init(&format!("{url}&tls_first=true").parse().unwrap()).await.unwrap();
    let error = NatsStore::connect(&format!("{url}&op_timeout=1s").parse().unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("tls_first=true"), "{}", error.chain());
}

/// The test runs itself in a separate process, in which the system's authorities are the server's.
#[tokio::test(flavor = "multi_thread")]
async fn server_may_demand_tls_and_no_provider_is_installed() {
    let registry = Registry::new().with(dlock_nats::driver());
    if let Ok(url) = std::env::var("DLOCK_TEST_URL_IN_CHILD") {
        registry.connect(&url).await.unwrap().lock("k").run(async |_| ()).await.unwrap();
        return assert!(rustls::crypto::CryptoProvider::get_default().is_none());
    }
    let folder = tempfile::tempdir().unwrap();
    let files = Certificate::make(folder.path());
    let server = NatsServer::start_with(&NatsOptions { certificate: Some(files.clone()), ..NatsOptions::default() });
    let url = format!("nats://127.0.0.1:{}?create=true", server.port());
    let error = registry.connect(&url).await.unwrap_err().chain();
    assert!(error.contains("UnknownIssuer") || error.contains("tls://"), "{error}");
    let mut test = std::process::Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", "server_may_demand_tls_and_no_provider_is_installed"]).env("DLOCK_TEST_URL_IN_CHILD", url);
    assert!(test.env("SSL_CERT_FILE", files.certificate).status().unwrap().success());
}
