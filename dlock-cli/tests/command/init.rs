//! Tests `dlock init`, and the errors that users see without it.

use crate::common::{TestStore, stderr};

#[test]
fn init_reports_a_store_that_needs_no_set_up() {
    let store = TestStore::local();
    let output = store.output(&["init"]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert_eq!(String::from_utf8(output.stdout).unwrap(), format!("{} needs no set-up; it is ready\n", store.url));
}

#[test]
fn init_fails_when_the_store_is_down() {
    let url = format!("redis://127.0.0.1:{}", dlock_fixtures::free_port());
    let output = TestStore { url, ..TestStore::local() }.output(&["init"]);
    assert_eq!(output.status.code(), Some(69), "{}", stderr(&output));
}

#[test]
fn init_says_what_it_waits_for() {
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = silent.local_addr().unwrap();
    let url = format!("redis://:hunter2@{address}?op_timeout=2m");
    let store = TestStore { url, ..TestStore::local() };
    let log = store.path("messages");
    let mut init = store.dlock(&["init"]).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    let messages = || std::fs::read_to_string(&log).unwrap();
    dlock_fixtures::wait_until("a message", std::time::Duration::from_secs(60), || messages().ends_with('\n'));
    init.kill().unwrap();
    init.wait().unwrap();
    let messages = messages();
    assert!(messages.contains("waiting for redis://") && !messages.contains("hunter2"), "{messages}");
}

#[cfg(feature = "dynamo")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn init_creates_the_table_of_dynamodb() {
    check_creation(&TestStore::dynamo(), "table");
}

#[cfg(feature = "cosmos")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn init_creates_the_container_of_cosmos_db() {
    check_creation(&TestStore::cosmos(), "container");
}

/// Checks that commands fail before `dlock init`, and that `dlock init` creates what the store needs.
#[cfg(any(feature = "dynamo", feature = "cosmos"))]
fn check_creation(store: &TestStore, what: &str) {
    let url = store.url.replace("&create=true", "");
    let before = TestStore { url, ..TestStore::local() };
    assert_eq!(before.output(&["run", "k", "--", "true"]).status.code(), Some(78));
    for word in ["created", "found"] {
        let output = before.output(&["init"]);
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert!(String::from_utf8_lossy(&output.stdout).contains(&format!("{word} the {what}")));
    }
    assert_eq!(before.output(&["run", "k", "--", "true"]).status.code(), Some(0));
}

#[cfg(feature = "firestore")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn init_checks_the_collection_of_firestore() {
    let output = TestStore::firestore().output(&["init"]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
    assert!(String::from_utf8_lossy(&output.stdout).contains("the collection locks of the project test; it is ready"));
}

#[cfg(feature = "object")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn init_creates_the_bucket_with_the_credentials_of_a_profile() {
    use dlock_fixtures::{ObjectServer, ObjectServerKind};
    // This server checks the signature of each request, so it refuses wrong credentials.
    let server = ObjectServer::start_with_secret(ObjectServerKind::Minio, "secret-of-the-profile");
    let url = format!("s3://reports/locks?endpoint=http://127.0.0.1:{}", server.port());
    let store = TestStore { url, ..TestStore::local() };
    let file = store.path("credentials");
    std::fs::write(&file, "[jobs]\naws_access_key_id = test\naws_secret_access_key = secret-of-the-profile\n").unwrap();
    let dlock = |arguments: &[&str]| {
        let mut command = store.dlock(arguments);
        command.env_remove("AWS_ACCESS_KEY_ID").env("AWS_SHARED_CREDENTIALS_FILE", &file).env("AWS_PROFILE", "jobs");
        command.output().unwrap()
    };
    assert_eq!(dlock(&["run", "k", "--", "true"]).status.code(), Some(78));
    for word in ["created the bucket reports", "found the bucket reports"] {
        let output = dlock(&["init"]);
        assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
        assert!(String::from_utf8_lossy(&output.stdout).contains(word));
    }
    let output = dlock(&["run", "k", "--", "true"]);
    assert_eq!(output.status.code(), Some(0), "{}", stderr(&output));
}

#[cfg(feature = "gcs")]
#[test]
fn google_key_that_is_given_instead_of_its_path_is_not_shown() {
    let store = TestStore { url: "gs://locks".to_owned(), ..TestStore::local() };
    let key = r#"{"private_key":"hunter2"}"#;
    let output = store.dlock(&["init"]).env("GOOGLE_APPLICATION_CREDENTIALS", key).output().unwrap();
    assert_eq!(output.status.code(), Some(78), "{}", stderr(&output));
    assert!(!stderr(&output).contains("hunter2"), "{}", stderr(&output));
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn error_for_a_missing_sql_table_names_dlock_init() {
    use dlock_fixtures::{MariaDbServer, PostgresServer};
    let postgres = PostgresServer::start();
    let maria = MariaDbServer::start();
    for url in [postgres.url(), maria.url()] {
        let store = TestStore { url, ..TestStore::local() };
        let before = store.output(&["run", "k", "--", "true"]);
        assert_eq!(before.status.code(), Some(78), "{}", stderr(&before));
        assert!(stderr(&before).contains("`dlock init`") && stderr(&before).contains("CREATE TABLE"));
        for word in ["created the table dlock_locks", "is up to date"] {
            let made = store.output(&["init"]);
            assert_eq!(made.status.code(), Some(0), "{}", stderr(&made));
            let messages = String::from_utf8(made.stdout).unwrap();
            assert!(messages.contains(word), "{messages}");
        }
        assert_eq!(store.output(&["run", "k", "--", "true"]).status.code(), Some(0));
        let wrong = TestStore { url: store.url.replace("/test", "/no_such_database"), ..TestStore::local() };
        let refused = wrong.output(&["init"]);
        assert_eq!(refused.status.code(), Some(78), "{}", stderr(&refused));
        assert!(stderr(&refused).contains("does not exist"), "{}", stderr(&refused));
    }
    // If a user is not allowed to create tables, the error shows the statement that an administrator must run.
    postgres.sql(
        "CREATE ROLE worker LOGIN; REVOKE ALL ON SCHEMA public FROM public; GRANT USAGE ON SCHEMA public TO worker",
    );
    let url = postgres.url().replace("postgres@", "worker@") + "?table=other_locks";
    let refused = TestStore { url, ..TestStore::local() }.output(&["init"]);
    assert_eq!(refused.status.code(), Some(78), "{}", stderr(&refused));
    assert!(stderr(&refused).contains("CREATE TABLE IF NOT EXISTS other_locks"), "{}", stderr(&refused));
}

#[cfg(feature = "sql")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn init_names_the_transaction_that_delays_its_index() {
    let server = dlock_fixtures::PostgresServer::start_with(&["max_prepared_transactions=1"], None);
    let store = TestStore { url: server.url() + "?op_timeout=1m", ..TestStore::local() };
    assert!(store.output(&["init"]).status.success());
    server.sql("INSERT INTO dlock_locks SELECT n, 1, '', '', NULL, 0, now() FROM generate_series(1, 10000) n");
    server.sql("BEGIN; LOCK dlock_locks IN SHARE MODE; PREPARE TRANSACTION 'open'");
    let log = store.path("messages");
    let mut init = store.dlock(&["init"]).stderr(std::fs::File::create(&log).unwrap()).spawn().unwrap();
    let is_named = || std::fs::read_to_string(&log).unwrap().contains("waits for a prepared transaction");
    dlock_fixtures::wait_until("the message", std::time::Duration::from_secs(60), is_named);
    init.kill().unwrap();
    init.wait().unwrap();
}
