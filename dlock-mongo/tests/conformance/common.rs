//! What several tests need.

use dlock_core::{Error, ErrorKind, Locks, Registry, Result, Severity};
use dlock_fixtures::{MongoOptions, Network, PATIENT, with_parameters};
use mongodb::Client;
use mongodb::bson::{Document, doc};

/// No message may contain this password.
pub(crate) const SECRET: &str = "hunter2";

pub(crate) fn with_users() -> MongoOptions {
    MongoOptions { has_users: true, ..MongoOptions::default() }
}

pub(crate) fn registry() -> Registry {
    Registry::new().with(dlock_mongo::driver())
}

pub(crate) async fn connect(url: &str) -> Result<Locks> {
    registry().connect(&with_parameters(url, PATIENT)).await
}

pub(crate) async fn raw_client(url: &str) -> Client {
    Client::with_uri_str(url).await.unwrap()
}

pub(crate) async fn run(client: &Client, database: &str, command: Document) -> Document {
    client.database(database).run_command(command).await.unwrap()
}

/// Adds a login to a URL. All users are in the database `admin`.
pub(crate) fn as_user(url: &str, user: &str, password: &str) -> String {
    with_parameters(&url.replace("://", &format!("://{user}:{password}@")), "authSource=admin")
}

/// Creates the first user, and returns its client.
pub(crate) async fn root(url: &str, password: &str) -> Client {
    run(&raw_client(url).await, "admin", doc! { "createUser": "root", "pwd": password, "roles": ["root"] }).await;
    raw_client(&as_user(url, "root", password)).await
}

/// Creates a user with these rights on the database `test`, and the password [`SECRET`].
pub(crate) async fn add_user(root: &Client, name: &str, actions: &[&str]) {
    let privilege = doc! { "resource": { "db": "test", "collection": "" }, "actions": actions };
    run(root, "admin", doc! { "createRole": name, "privileges": [privilege], "roles": [] }).await;
    run(root, "admin", doc! { "createUser": name, "pwd": SECRET, "roles": [name] }).await;
}

/// Adds so many documents of unused locks that listings need the index.
pub(crate) async fn add_idle_locks(client: &Client) {
    let record = dlock_core::backend::record::Record::default().encode();
    let idle =
        (0..10_000).map(|number| doc! { "_id": format!("order/{number}"), "v": "1", "idle": true, "record": &record });
    client.database("test").collection("dlock_locks").insert_many(idle).await.unwrap();
}

#[track_caller]
pub(crate) fn assert_error<T>(result: Result<T>, kind: ErrorKind, words: &str) {
    let error: Error = result.err().unwrap_or_else(|| panic!("there was no error with {words:?}"));
    assert!(error.kind() == kind && error.to_string().contains(words), "not {kind:?} with {words:?}: {error:?}");
    assert!(!format!("{error:?} {}", error.chain()).contains(SECRET), "{error:?}");
}

pub(crate) async fn assert_finding(locks: &Locks, topic: &str, severity: Severity, words: &str) {
    let diagnosis = locks.backend().diagnose().await.unwrap();
    let finding = diagnosis.findings.iter().find(|finding| finding.topic == topic);
    let is_found = finding.is_some_and(|finding| finding.severity == severity && finding.message.contains(words));
    assert!(is_found, "no {severity:?} with {words:?}: {diagnosis:?}");
}

/// Takes a lock and releases it.
pub(crate) async fn use_lock(locks: &Locks, key: &str) -> Result<()> {
    locks.lock(key).try_acquire().await?.expect("the lock is free").release().await
}

pub(crate) async fn until(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let wait = async {
        while !condition().await {
            tokio::time::sleep(std::time::Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(60), wait).await.expect(what);
}

/// Runs a test in a network of its own. It gets a new thread, because a thread never leaves its network.
pub(crate) async fn in_network(test: impl AsyncFnOnce(Network) + Send + 'static) {
    let thread = std::thread::spawn(move || {
        let network = Network::enter();
        tokio::runtime::Runtime::new().unwrap().block_on(test(network));
    });
    let ended = tokio::task::spawn_blocking(move || thread.join()).await.unwrap();
    ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic));
}
