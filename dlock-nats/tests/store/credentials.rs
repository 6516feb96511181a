//! Tests logins with a credentials file.
#![allow(clippy::unwrap_used)]

use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use dlock_core::Locks;
use dlock_fixtures::{NatsOptions, NatsServer};
use dlock_nats::{NatsBackend, NatsStore};
use nkeys::KeyPair;
use serde_json::{Value, json};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tempfile::NamedTempFile;

/// Creates a NATS JWT. `kind` is `operator`, `account` or `user`.
fn jwt(kind: &str, issuer: &KeyPair, subject: &KeyPair, lifetime: Duration, mut claims: Value) -> String {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
    claims["type"] = kind.into();
    claims["version"] = 2.into();
    let claims = json!({
        "jti": kind, "name": kind, "iss": issuer.public_key(), "sub": subject.public_key(), "iat": now.as_secs(),
        "exp": (now + lifetime).as_secs(), "nats": claims,
    });
    let encode = |text: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(text);
    let header = encode(br#"{"typ":"JWT","alg":"ed25519-nkey"}"#);
    let text = format!("{header}.{}", encode(claims.to_string().as_bytes()));
    format!("{text}.{}", encode(&issuer.sign(text.as_bytes()).unwrap()))
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_credentials_file_is_read_before_the_old_credentials_expire() {
    let long = Duration::from_secs(3_600);
    let operator = KeyPair::new_operator();
    let account = KeyPair::new_account();
    let system = KeyPair::new_account();
    let user = KeyPair::new_user();
    let limits = json!({
        "subs": -1, "data": -1, "payload": -1, "imports": -1, "exports": -1, "wildcards": true, "conn": -1, "leaf": -1,
        "disk_storage": -1, "streams": -1, "consumer": -1,
    });
    let configuration = format!(
        "operator: {}\nsystem_account: {}\nresolver: MEMORY\nresolver_preload: {{ {}: {}, {}: {} }}",
        jwt("operator", &operator, &operator, long, json!({})),
        system.public_key(),
        account.public_key(),
        jwt("account", &operator, &account, long, json!({ "limits": limits })),
        system.public_key(),
        jwt("account", &operator, &system, long, json!({ "limits": { "subs": -1, "conn": -1 } })),
    );
    let server = NatsServer::start_with(&NatsOptions { configuration, ..NatsOptions::default() });
    let file = NamedTempFile::new().unwrap();
    let write_credentials = |lifetime| {
        let permissions = json!({ "pub": {}, "sub": {}, "subs": -1, "data": -1, "payload": -1 });
        let text = format!(
            "\
-----BEGIN NATS USER JWT-----
{}
------END NATS USER JWT------

-----BEGIN USER NKEY SEED-----
{}
------END USER NKEY SEED------
",
            jwt("user", &account, &user, lifetime, permissions),
            user.seed().unwrap(),
        );
        std::fs::write(file.path(), text).unwrap();
    };
    let short = Duration::from_secs(6);
    let ttl = Duration::from_secs(6);
    write_credentials(short);
    let url = format!("{}?create=true&creds={}", server.url(), file.path().display());
    let store = NatsStore::connect(&url.parse().unwrap()).await.unwrap();
    let guard = Locks::new(NatsBackend::with_store(store)).unwrap().lock("k").ttl(ttl).acquire().await.unwrap();
    write_credentials(long);
    // The server closes the connection when the old credentials expire.
    tokio::time::sleep(short + ttl + Duration::from_secs(1)).await;
    assert!(guard.is_valid(), "the client did not log in with the new credentials");
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_nkey_and_token_files_are_read_for_the_next_connection() {
    let nkey = || {
        let user = KeyPair::new_user();
        (user.seed().unwrap(), format!("authorization {{ users: [{{ nkey: {} }}] }}", user.public_key()))
    };
    let token = |token: &str| (token.to_owned(), format!("authorization {{ token: {token} }}"));
    for (parameter, old, new) in [("nkey", nkey(), nkey()), ("token_file", token("old"), token("new"))] {
        let mut server = NatsServer::start_with(&NatsOptions { configuration: old.1, ..NatsOptions::default() });
        let file = NamedTempFile::new().unwrap();
        std::fs::write(file.path(), old.0).unwrap();
        let url = format!("{}?create=true&{parameter}={}", server.url(), file.path().display());
        let locks = Locks::new(NatsBackend::connect(&url.parse().unwrap()).await.unwrap()).unwrap();
        let guard = locks.lock("k").ttl(Duration::from_secs(600)).acquire().await.unwrap();
        std::fs::write(file.path(), new.0).unwrap();
        server.configure(&new.1);
        guard.release().await.unwrap();
    }
}
