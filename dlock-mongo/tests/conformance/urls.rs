//! The URLs and the clients that applications already have.

use crate::common::{
    SECRET, assert_error, assert_finding, connect, raw_client, registry, run, until, use_lock, with_users,
};
use dlock_core::ErrorKind::{Closed, InvalidConfig, Unauthorized, Unavailable};
use dlock_core::{Registry, Severity};
use dlock_fixtures::{Certificate, MongoOptions, MongoServer, PATIENT, Relay};
use mongodb::bson::doc;
use std::time::Duration;

pub(crate) async fn wrong_url_is_refused_without_showing_the_password() {
    assert_error(connect("mongodb:///shop").await, InvalidConfig, "needs a host");
    assert_error(connect("mongodb://:hunter2@127.0.0.1:1").await, InvalidConfig, "no user");
    assert_error(connect("mongodb+srv://app:hunter2@127.0.0.1:1").await, InvalidConfig, "a port cannot be");
    for (rest, words) in [
        ("/shop.locks", "collection="),
        ("/local", "belongs to the server"),
        ("?database=admin", "belongs to the server"),
        ("?database=", "valid database"),
        ("?collection=a$b", "not a valid name"),
        ("?collections=a", "collection"),
        ("?poll=1ms", "out of range"),
        ("?purge_after=1s", "too short"),
        ("?tls=maybe", "true or false"),
        ("?tlsInsecure=true", "not offered"),
        ("?tlsallowinvalidcertificates=true", "not offered"),
        ("?tlsAllowInvalidHostnames=true", "not offered"),
        ("?tlsCAFile=/no/such/file", "can't be read"),
        ("?tls=false&ca=/etc/passwd", "turns TLS off"),
        ("?ca=/etc/passwd", "no certificate"),
        ("?cert=/etc/passwd&key=/etc/passwd", "file of the certificate"),
        ("?tlsCertificateKeyFilePassword=hunter2", "without a password"),
        ("?authMechanism=SCRAM", "invalid mechanism"),
        ("?authMechanism=PLAIN&authMechanismProperties=hunter2", "NAME:value"),
    ] {
        assert_error(connect(&format!("mongodb://app:hunter2@127.0.0.1:1{rest}")).await, InvalidConfig, words);
    }
    let url = "mongodb+srv://app:hunter2@db.example/shop?retryWrites=true&w=majority&authSource=admin&\
               appName=Cluster0&authMechanismProperties=hunter2";
    assert_eq!(registry().parse(url).unwrap().to_string(), url.replace(SECRET, "***"));
}

/// Each of these parameters would break a lock, or the driver would refuse it.
const OF_APPLICATION: &str = "w=0&journal=false&readPreference=secondary&readConcernLevel=local&retryWrites=true&\
                              socketTimeoutMS=1&serverSelectionTimeoutMS=1&maxPoolSize=1&compressors=zstd,snappy&\
                              uuidRepresentation=standard&readPreferenceTags=dc:ny,rack:1&ssl=false&appname=shop%\
                              20api&timeoutMS=1&useNewUrlParser=true&autoReconnect=true";

pub(crate) async fn url_of_an_application_works_and_gets_safe_concerns() {
    let server = MongoServer::start();
    let relay = Relay::recording(server.port());
    let locks = connect(&format!("{}&{OF_APPLICATION}", relay.url(&server.url()))).await.unwrap();
    let guard = locks.lock("one").acquire().await.unwrap();
    assert!(!locks.inspect("new").await.unwrap().is_held());
    let sent = String::from_utf8_lossy(&relay.sent()).into_owned();
    for text in ["linearizable", "majority", "\x08j\0\x01", "shop api"] {
        assert!(sent.contains(text), "{text:?}");
    }
    assert!(!sent.contains("txnNumber") && !sent.contains("secondary"));
    assert_finding(&locks, "concerns", Severity::Ok, "w, journal, readConcernLevel, readPreference, retryWrites").await;

    let host = server.address();
    for (url, has_same_locks) in [
        (format!("mongodb://127.0.0.1:1,{host}/test?replicaset=tests"), true),
        (format!("mongodb://{host}/test/"), true),
        (format!("mongodb://{host}/admin?database=test&collection=dlock_locks"), true),
        (format!("mongodb://{host}/test?collection=other"), false),
        (format!("mongodb://{host}"), false),
    ] {
        assert_eq!(connect(&url).await.unwrap().inspect("one").await.unwrap().is_held(), has_same_locks, "{url}");
    }
    guard.release().await.unwrap();
    let _guard = connect(&format!("mongodb://{host}/admin")).await.unwrap().lock("two").acquire().await.unwrap();
    assert!(connect(&format!("mongodb://{host}/dlock")).await.unwrap().inspect("two").await.unwrap().is_held());
    assert_error(connect(&format!("mongodb://{host}/?replicaSet=other")).await, InvalidConfig, "replicaSet");
}

pub(crate) async fn own_client_serves_only_urls_without_a_host() {
    let server = MongoServer::start();
    // With these settings, the client's own methods would find no server, and would not wait for a confirmation.
    let client = raw_client(&format!("mongodb://{}/test?w=0&readPreference=secondary", server.address())).await;
    let registry = Registry::new().with(dlock_mongo::driver_with(client.clone()));
    let locks = registry.connect(&format!("mongodb://?prefix=shop&{PATIENT}")).await.unwrap();
    let guard = locks.lock("one").acquire().await.unwrap();
    assert!(connect(&server.url()).await.unwrap().inspect("shop/one").await.unwrap().is_held());
    guard.release().await.unwrap();
    locks.close().await.unwrap();
    run(&client, "test", doc! { "ping": 1 }).await;
    assert_error(registry.connect("mongodb://127.0.0.1:1").await, Unavailable, "127.0.0.1:1");
}

pub(crate) async fn own_client_shuts_down_after_the_locks_are_closed() {
    let server = MongoServer::start();
    let _held = connect(&server.url()).await.unwrap().lock("leader").acquire().await.unwrap();
    let client = raw_client(&server.url()).await;
    let registry = Registry::new().with(dlock_mongo::driver_with(client.clone()));
    let standby = registry.connect(&format!("mongodb://?{PATIENT}")).await.unwrap();
    let lock = standby.lock("leader");
    let waiter = tokio::spawn(async move { lock.acquire().await });
    let streams = doc! { "currentOp": 1, "op": "getmore", "command.collection": "dlock_locks" };
    let has_stream = async || !run(&client, "admin", streams.clone()).await.get_array("inprog").unwrap().is_empty();
    until("the standby has a change stream", has_stream).await;

    standby.close().await.unwrap();
    tokio::time::timeout(Duration::from_secs(30), client.shutdown()).await.expect("no session is left open");
    assert_error(waiter.await.unwrap(), Closed, "closed");
}

pub(crate) async fn tls_checks_the_server_and_logs_in_with_a_certificate() {
    let folder = tempfile::TempDir::new().unwrap();
    let files = Certificate::make(folder.path());
    let both = folder.path().join("client.pem");
    std::fs::write(&both, [&files.certificate, &files.key].map(|path| std::fs::read(path).unwrap()).concat()).unwrap();
    // The client has the server's certificate, which the server would take for a member's.
    let arguments = &["--setParameter=enforceUserClusterSeparation=false"];
    let server =
        MongoServer::start_standalone(&MongoOptions { certificate: Some(files.clone()), arguments, ..with_users() });
    let trusting = format!("{}&tlsCAFile={}", server.url(), files.certificate.display());
    let url = format!("{trusting}&tlsCertificateKeyFile={}", both.display());
    let user = doc! { "createUser": "CN=127.0.0.1", "roles": [{ "role": "readWriteAnyDatabase", "db": "admin" }] };
    run(&raw_client(&url).await, "$external", user).await;

    use_lock(&connect(&format!("{url}&authMechanism=MONGODB-X509")).await.unwrap(), "one").await.unwrap();
    assert_error(connect(&url).await, Unauthorized, "log in");
    assert_error(connect(&server.url()).await, Unavailable, "tls=true");
    assert_error(connect(&format!("{}&ssl=true", server.url())).await, Unavailable, "add ca=");
    assert_error(connect(&trusting).await, Unavailable, "cert=");
    assert_error(connect(&format!("{trusting}&cert={}", files.certificate.display())).await, InvalidConfig, "append");
}
