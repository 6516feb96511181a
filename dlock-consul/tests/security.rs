//! Tests TLS, ACL tokens, variables and proxies. Errors say what is wrong, and never contain a token.
#![allow(clippy::unwrap_used)]

use dlock_core::{Error, ErrorKind, Locks, Registry};
use dlock_fixtures::{ConsulOptions, ConsulServer, HttpAction, HttpProxy};
use futures_util::TryStreamExt;
use std::time::{Duration, Instant};

async fn connect(url: &str) -> Result<Locks, Error> {
    Registry::new().with(dlock_consul::driver()).connect(url).await
}

#[tokio::test(flavor = "multi_thread")]
async fn server_needs_a_certificate_of_the_given_authority() {
    let start = || ConsulServer::start_with(ConsulOptions { tls: true, ..ConsulOptions::default() });
    let server = start();
    let other = start();
    let ca = |server: &ConsulServer| server.authority().display().to_string();
    let locks = connect(&format!("{}&ca={}", server.url(), ca(&server))).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let by_name = format!("{}&ca={}&domain=localhost", server.url(), ca(&server));
    connect(&by_name).await.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
    for url in [
        format!("{}&ca={}", server.url(), ca(&other)),
        format!("{}&ca={}&domain=example.org", server.url(), ca(&server)),
    ] {
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("certificate is not trusted"), "{}", error.chain());
    }
    let plain = server.url().replace("consuls", "consul");
    assert!(connect(&plain).await.is_err());
}

/// Creates an ACL token with these rules, and returns it.
fn token(server: &ConsulServer, name: &str, rules: &str) -> String {
    let rules = rules.replace('"', "\\\"");
    server.api("PUT", "/v1/acl/policy", &format!(r#"{{"Name": "{name}", "Rules": "{rules}"}}"#));
    let created = server.api("PUT", "/v1/acl/token", &format!(r#"{{"Policies": [{{"Name": "{name}"}}]}}"#));
    created.split("\"SecretID\":\"").nth(1).unwrap().split('"').next().unwrap().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn token_needs_only_the_rights_that_the_documentation_lists() {
    let management = "6a1253d2-1785-24fd-91c2-f8e78c745511";
    let server =
        ConsulServer::start_with(ConsulOptions { token: Some(management.to_owned()), ..ConsulOptions::default() });
    let readme = include_str!("../README.md");
    let rules = readme.split("```hcl\n").nth(1).unwrap().split("```").next().unwrap().replace('\n', " ");
    let right = token(&server, "locks", &rules);
    let without_sessions = token(&server, "keys", r#"key_prefix "dlock/" { policy = "write" }"#);
    let reader =
        token(&server, "reader", r#"key_prefix "" { policy = "read" } session_prefix "" { policy = "write" }"#);
    let url = |token: &str| server.url().replace(management, token);

    let locks = connect(&url(&right)).await.unwrap();
    let ttl = Duration::from_secs(3);
    let guard = locks.lock("k").ttl(ttl).acquire().await.unwrap();
    let other = connect(&url(&right)).await.unwrap();
    let waiting = tokio::spawn(other.lock("k").acquire());
    tokio::time::sleep(2 * ttl).await;
    assert!(guard.is_valid() && !waiting.is_finished());
    guard.release().await.unwrap();
    waiting.await.unwrap().unwrap().release().await.unwrap();

    let error = connect(&url(&without_sessions)).await.unwrap().lock("k").try_acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
    let billing = rules.replace("key_prefix \"dlock/\"", "key_prefix \"dlock/billing=2f\"");
    let billing = token(&server, "billing", &(billing + r#" key_prefix "dlock/.withdrawn/" { policy = "write" }"#));
    let billing = connect(&(url(&billing) + "&prefix=billing")).await.unwrap();
    let _guard = billing.lock("k").acquire().await.unwrap();
    let _ran = billing.job("report").once_for("1").run(async |_| Ok::<_, Error>(())).await.unwrap();
    assert_eq!(billing.jobs("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    let only_reader = token(&server, "only-reader", r#"key_prefix "dlock/" { policy = "read" }"#);
    for reader in [&reader, &only_reader] {
        let locks = connect(&url(reader)).await.unwrap();
        assert_eq!(locks.jobs("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
        assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
        let error = locks.lock("k").try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        assert!(!format!("{error:?}").contains(reader), "{error:?}");
    }
    for wrong in [url("00000000-1111-2222-3333-444444444444"), url(&right).replace('?', "/elsewhere?")] {
        let error = connect(&wrong).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        let shown = format!("{error} {error:?} {}", error.chain());
        assert!(![&reader, &right, "00000000-1111"].iter().any(|token| shown.contains(*token)), "{shown}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ttl_below_the_minimum_of_the_servers_is_refused_with_advice() {
    let server = ConsulServer::start_with(ConsulOptions { session_ttl_min: "10s", ..ConsulOptions::default() });
    let short = connect(&server.url().replace("=10s", "=2s")).await.unwrap();
    let error = short.lock("k").ttl(Duration::from_secs(2)).acquire().await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{}", error.chain());
    assert!(error.to_string().contains("session_ttl_min"), "{error}");
    // If the URL does not set `session_ttl_min`, the client raises a short TTL to Consul's default minimum.
    let url = format!("consul://127.0.0.1:{}", server.port());
    let guard = connect(&url).await.unwrap().lock("k").ttl(Duration::from_secs(2)).acquire().await.unwrap();
    assert_eq!(guard.ttl(), Duration::from_secs(10));
    guard.release().await.unwrap();
}

/// The test runs itself in a separate process, with the variables of the `consul` command. Only the proxy can reach the
/// address.
#[tokio::test(flavor = "multi_thread")]
async fn variables_name_the_server_the_proxy_and_a_token_file_that_may_change() {
    if let (Ok(next), Ok(file)) = (std::env::var("DLOCK_TEST_NEXT_TOKEN"), std::env::var("CONSUL_HTTP_TOKEN_FILE")) {
        let locks = connect("consul://").await.unwrap();
        let guard = locks.lock("k").acquire().await.unwrap();
        std::fs::write(&file, next).unwrap();
        assert!(locks.inspect("k").await.unwrap().is_held());
        std::fs::write(&file, "").unwrap();
        return guard.release().await.unwrap();
    }
    let first = "6a1253d2-1785-24fd-91c2-f8e78c745511";
    let server = ConsulServer::start_with(ConsulOptions { token: Some(first.to_owned()), ..ConsulOptions::default() });
    let next = token(&server, "next", r#"key_prefix "dlock/" { policy = "write" }"#);
    let proxy = HttpProxy::start(server.port());
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), first).unwrap();
    let mut test = std::process::Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", "variables_name_the_server_the_proxy_and_a_token_file_that_may_change"]).env_clear();
    test.env("DLOCK_TEST_NEXT_TOKEN", &next).env("CONSUL_HTTP_TOKEN_FILE", file.path()).env("CONSUL_HTTP_AUTH", "me:x");
    test.env("CONSUL_HTTP_ADDR", "consul.invalid:8500").env("HTTP_PROXY", format!("http://{}", proxy.address()));
    assert!(test.status().unwrap().success());
    let requests = proxy.take_requests();
    assert!(requests.iter().all(|request| request.header("authorization") == Some("Basic bWU6eA==")));
    let mut tokens: Vec<_> = requests.iter().map(|request| request.header("x-consul-token").unwrap()).collect();
    tokens.dedup();
    assert_eq!(tokens, [first, &next]);
}

#[tokio::test(flavor = "multi_thread")]
async fn passing_errors_cost_neither_the_connection_nor_a_lock() {
    let server = ConsulServer::start();
    let proxy = HttpProxy::start(server.port());
    let mut refusals = vec![429, 503, 500, 500, 500];
    proxy.refuse(move |_| Some((refusals.pop()?, String::new())));
    let start = Instant::now();
    let locks = connect(&format!("consul://{}?op_timeout=60s", proxy.address())).await.unwrap();
    assert!(start.elapsed() >= Duration::from_secs(1), "the client did not obey Retry-After");

    let guard = locks.lock("k").ttl(Duration::from_secs(10)).acquire().await.unwrap();
    let mut is_first = true;
    proxy.refuse(move |request| {
        let is_refused = request.contains("recurse") || (request.contains("/renew/") && std::mem::take(&mut is_first));
        is_refused.then(|| (404, "404 page not found".to_owned()))
    });
    guard.renewed(guard.valid_until()).await;
    assert!(guard.is_valid());
    let hasty = connect(&format!("consul://{}?op_timeout=3s", proxy.address())).await.unwrap();
    assert_eq!(hasty.inspect("k").await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_names_the_namespace_and_the_partition() {
    let server = ConsulServer::start();
    let error = connect(&(server.url() + "&ns=shop")).await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("Enterprise"), "{}", error.chain());

    // The proxy stands in for Consul Enterprise, up to the first transaction.
    let proxy = HttpProxy::start(server.port());
    proxy.act(|request| {
        let answers = [("/kv/", 404, ""), ("/create", 200, r#"{"ID": "1"}"#), ("/txn", 403, "Permission denied")];
        let answer = answers.into_iter().find(|(path, ..)| request.first_line().contains(path));
        let (_, status, body) = answer.unwrap_or(("", 200, "true"));
        HttpAction::Reply(status, "x-consul-index: 1\r\n".to_owned(), body.to_owned())
    });
    let locks = connect(&format!("consul://{}?namespace=shop&partition=eu", proxy.address())).await.unwrap();
    assert_eq!(locks.lock("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Unauthorized);
    let requests = proxy.take_requests();
    assert!(requests.iter().all(|request| request.first_line().contains("?ns=shop&partition=eu&")));
    let body = |path: &str| {
        let request = requests.iter().find(|request| request.first_line().contains(path)).unwrap();
        serde_json::from_slice::<serde_json::Value>(&request.body).unwrap()
    };
    assert_eq!(body("/register")["Partition"], "eu");
    for operation in body("/txn").as_array().unwrap() {
        assert_eq!((&operation["KV"]["Namespace"], &operation["KV"]["Partition"]), (&"shop".into(), &"eu".into()));
    }
}
