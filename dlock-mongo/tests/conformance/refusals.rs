//! Set-ups that can't be safe, and what `dlock doctor` reports.

use crate::common::{
    SECRET, add_idle_locks, add_user, as_user, assert_error, assert_finding, connect, raw_client, registry, root, run,
    until, use_lock, with_users,
};
use dlock_core::ErrorKind::{InvalidConfig, Unauthorized, Unavailable};
use dlock_core::Severity::{Ok as Sound, Unknown, Warning};
use dlock_fixtures::{MongoOptions, MongoServer};
use mongodb::bson::doc;

pub(crate) async fn unsafe_collections_are_refused_or_reported() {
    let server = MongoServer::start_standalone(&MongoOptions::default());
    let client = raw_client(&server.url()).await;
    let open = async |name: &str| connect(&format!("{}&collection={name}", server.url())).await;
    // Even the usual strength merges keys, such as the two spellings of an accented letter.
    for (name, strength) in [("folding", 2), ("usual", 3)] {
        run(&client, "test", doc! { "create": name, "collation": { "locale": "en", "strength": strength } }).await;
        assert_error(open(name).await, InvalidConfig, &format!("test.{name} has a collation"));
    }
    let locks = open("later").await.unwrap();
    assert_finding(&locks, "eviction", Sound, "deletes no locks").await;
    assert_finding(&locks, "replica", Sound, "standalone").await;
    run(&client, "test", doc! { "create": "later.notes", "collation": { "locale": "en" } }).await;
    assert_error(locks.job("nightly").history().await, InvalidConfig, "test.later.notes has a collation");

    let index = doc! { "key": { "at": 1 }, "name": "old", "expireAfterSeconds": 60 };
    run(&client, "test", doc! { "createIndexes": "expiring", "indexes": [index] }).await;
    assert_finding(&open("expiring").await.unwrap(), "eviction", Warning, "TTL index old of test.expiring").await;
    run(&client, "test", doc! { "create": "capped", "capped": true, "size": 4_096 }).await;
    assert_finding(&open("capped").await.unwrap(), "eviction", Warning, "test.capped is capped").await;
}

pub(crate) async fn missing_rights_and_wrong_passwords_are_named() {
    let mut server =
        MongoServer::start_with(&MongoOptions { arguments: &["--setParameter=enableTestCommands=1"], ..with_users() });
    let url = server.url();
    let root = root(&url, SECRET).await;
    assert_error(connect(&as_user(&url, "root", "hunter2x")).await, Unauthorized, "rejected the credentials");
    assert_error(connect(&url).await, Unauthorized, "needs credentials; log in");
    // A server that shuts down interrupts a login, although the password is right.
    for code in [91, 11_600] {
        let data = doc! { "failCommands": ["saslContinue"], "errorCode": code, "appName": "interrupted" };
        run(&root, "admin", doc! { "configureFailPoint": "failCommand", "mode": "alwaysOn", "data": data }).await;
        assert_error(connect(&(as_user(&url, "root", SECRET) + "&appName=interrupted")).await, Unavailable, "");
    }
    add_user(&root, "stranger", &["listIndexes"]).await;
    assert_error(
        connect(&as_user(&url, "stranger", SECRET)).await,
        Unauthorized,
        "find on the collection test.dlock_locks",
    );

    add_user(&root, "reader", &["find"]).await;
    let reader_url = format!("{}&authMechanism=DEFAULT", as_user(&url, "reader", SECRET));
    let reader = connect(&reader_url).await.unwrap();
    add_idle_locks(&root).await;
    let done = registry().init(&reader_url.parse().unwrap()).await.unwrap().unwrap();
    assert!(done.contains("with the permissions listIndexes and createIndex"), "{done}");
    assert_error(use_lock(&reader, "one").await, Unauthorized, "insert and update on the collection test.dlock_locks");
    // The server quotes the beginning of each text in its refusal, and cuts one of these keys within a character.
    for start in ["", "a", "ab"] {
        let key = format!("{start}{}", "€".repeat(80));
        assert_error(use_lock(&reader, &key).await, Unauthorized, "insert and update");
        assert!(!reader.inspect(&key).await.unwrap().is_held());
    }
    assert_finding(&reader, "rights", Warning, "lacks insert and update on test.dlock_locks, so it can't").await;
    assert_finding(&reader, "eviction", Unknown, "listIndexes").await;

    // With the fewest rights, a waiter still gets its turn.
    add_user(&root, "least", &["find", "insert", "update"]).await;
    let least = connect(&format!("{}&purge_after=7d", as_user(&url, "least", SECRET))).await.unwrap();
    assert_finding(&least, "rights", Warning, "lacks remove on test.dlock_locks").await;
    assert_finding(&least, "rights", Warning, "lacks changeStream on test.dlock_locks, so waiters poll").await;
    let folder = tempfile::TempDir::new().unwrap();
    let file = folder.path().join("password");
    std::fs::write(&file, "a/b@c:%\n").unwrap();
    let roles = [doc! { "role": "readWrite", "db": "test" }];
    run(&root, "admin", doc! { "createUser": "app", "pwd": "a/b@c:%", "roles": roles.to_vec() }).await;
    let app = connect(&format!("{url}&authSource=admin&user=app&password_file={}", file.display())).await.unwrap();
    assert_finding(&app, "rights", Sound, "all permissions").await;
    let guard = app.lock("one").acquire().await.unwrap();
    let waiter = tokio::spawn(least.lock("one").acquire());
    until("the waiter is queued", async || reader.inspect("one").await.unwrap().waiters.is_some()).await;
    guard.release().await.unwrap();
    waiter.await.unwrap().unwrap().release().await.unwrap();

    // After the restart, each connection must log in again.
    run(&root, "admin", doc! { "updateUser": "app", "pwd": SECRET, "writeConcern": { "w": "majority" } }).await;
    std::fs::write(&file, SECRET).unwrap();
    server.restart();
    until("the client has read the new password", async || app.inspect("one").await.is_ok()).await;
}

pub(crate) async fn shard_key_must_be_the_id() {
    let servers = MongoServer::start_sharded(&with_users());
    let url = servers[0].url();
    let root = root(&url, SECRET).await;
    add_user(&root, "app", &["find", "insert", "update", "listIndexes"]).await;
    add_user(&root, "least", &["find", "insert", "update"]).await;
    let open = async |user, name| connect(&format!("{}&collection={name}", as_user(&url, user, SECRET))).await;
    // The database does not exist yet.
    use_lock(&open("app", "unsharded").await.unwrap(), "one").await.unwrap();
    for (name, key) in [
        ("hashed", doc! { "_id": "hashed" }),
        ("ranges", doc! { "_id": 1 }),
        ("other", doc! { "v": 1 }),
        ("compound", doc! { "_id": 1, "v": 1 }),
        ("jobs.notes", doc! { "v": "hashed" }),
    ] {
        run(&root, "admin", doc! { "shardCollection": format!("test.{name}"), "key": key }).await;
    }
    add_idle_locks(&root).await;
    let done = registry().init(&as_user(&url, "root", SECRET).parse().unwrap()).await.unwrap().unwrap();
    assert!(done.contains("created the index"), "{done}");
    let index =
        doc! { "name": "dlock_in_use", "key": { "idle": 1, "_id": 1 }, "partialFilterExpression": { "idle": false } };
    run(&root, "test", doc! { "createIndexes": "ranges", "indexes": [index] }).await;
    for user in ["root", "app"] {
        for name in ["hashed", "ranges"] {
            use_lock(&open(user, name).await.unwrap(), "one").await.unwrap();
        }
        for name in ["other", "compound", "jobs"] {
            assert_error(open(user, name).await, InvalidConfig, "shard key");
        }
    }
    assert_error(open("least", "hashed").await, Unauthorized, "listIndexes");
}
