//! A user who is limited to a prefix moves to another store. The error says what to grant, and that is enough.

use crate::common::TestStore;
use crate::{Steps, fails, succeeds};

/// `grant` gives the user the permission that `advice` names.
fn advice_is_enough(url: &str, advice: &str, grant: impl FnOnce()) {
    let file = TestStore::local();
    let other = format!("{}?prefix=billing", file.url);
    succeeds(&["--url", url, "run", "k", "--", "true"]);
    for (old, new, role) in [(url, &*other, "the old store"), (&*other, url, "the new store")] {
        let message = fails(78, &["move", old, new]);
        assert!(message.contains(role) && message.contains("keys under dlock-move/"), "{message}");
        assert!(message.contains(advice) && !message.contains("hunter2"), "{message}");
    }
    grant();
    let steps = Steps::of(url, &other);
    succeeds(&["move", "--switch", url, &steps.new]);
    succeeds(&["--url", &format!("move:{url}|{}", steps.new), "run", "k", "--", "true"]);
}

#[test]
#[cfg(feature = "etcd")]
fn etcd_user_learns_the_range_of_the_move() {
    let server = dlock_fixtures::EtcdServer::start();
    let ctl = |words: &str| server.ctl(&words.split(' ').collect::<Vec<_>>());
    for words in [
        "user add root:hunter1",
        "user grant-role root root",
        "user add app:hunter2",
        "role add billing",
        "role grant-permission --prefix=true billing readwrite dlock/billing%2F",
        "role grant-permission --prefix=true billing readwrite dlock/.withdrawn/",
        "role grant-permission --prefix=true billing read dlock/dlock-move%2F",
        "user grant-role app billing",
        "auth enable",
    ] {
        ctl(words);
    }
    let url = format!("{}?prefix=billing", server.url().replace("://", "://app:hunter2@"));
    advice_is_enough(&url, "readwrite on dlock/dlock-move%2F", || {
        ctl("--user root:hunter1 role grant-permission --prefix=true billing readwrite dlock/dlock-move%2F");
    });
}

#[test]
fn redis_user_learns_the_patterns_of_the_move() {
    let readme = include_str!("../../../dlock-redis/README.md");
    let rules = readme.lines().find(|line| line.starts_with("~billing/*")).unwrap();
    let users = vec![format!("app on >hunter2 {rules}")];
    let server = dlock_fixtures::RedisServer::start_with(&dlock_fixtures::RedisOptions { users, ..Default::default() });
    let url = format!("{}?prefix=billing", server.url().replace("://", "://app:hunter2@"));
    // A client needs only to read these keys.
    let file = TestStore::local();
    let both = format!("move:{url}|{}?prefix=billing&token_offset=8000000000000000", file.url);
    let message = fails(78, &["--url", &both, "run", "k", "--", "true"]);
    assert!(message.contains("may not read the keys under dlock-move/"), "{message}");
    advice_is_enough(&url, "~dlock-move/* ~{dlock-move/*", || {
        server.expect_ok(&["ACL", "SETUSER", "app", "~dlock-move/*", "~{dlock-move/*"]);
    });
}

#[test]
#[cfg(feature = "consul")]
fn consul_token_learns_the_key_prefix_of_the_move() {
    use dlock_fixtures::{ConsulOptions, ConsulServer};
    let management = "6a1253d2-1785-24fd-91c2-f8e78c745511";
    let server =
        ConsulServer::start_with(ConsulOptions { token: Some(management.to_owned()), ..ConsulOptions::default() });
    let put = |path: &str, body: serde_json::Value| -> serde_json::Value {
        serde_json::from_str(&server.api("PUT", path, &body.to_string())).unwrap()
    };
    let write = |what: &str| format!("{what} {{ policy = \"write\" }}\n");
    let rules = [r#"key_prefix "dlock/billing=2f""#, r#"key_prefix "dlock/.withdrawn/""#];
    let rules = rules.map(write).concat() + &write(r#"session "dlock""#) + &write(r#"node "dlock""#);
    let policy = put("/v1/acl/policy", serde_json::json!({ "Name": "billing", "Rules": rules }));
    let token = put("/v1/acl/token", serde_json::json!({ "Policies": [{ "Name": "billing" }] }));
    let url = server.url().replace(management, token["SecretID"].as_str().unwrap()) + "&prefix=billing";
    let advice = r#"key_prefix "dlock/dlock-move=2f""#;
    advice_is_enough(&url, advice, || {
        let path = format!("/v1/acl/policy/{}", policy["ID"].as_str().unwrap());
        put(&path, serde_json::json!({ "Name": "billing", "Rules": rules + &write(advice) }));
    });
}
