//! TLS, users and proxies. Errors say what is wrong, and never contain a password.
#![allow(clippy::unwrap_used)]

use dlock_core::backend::session::SessionStore;
use dlock_core::{Error, ErrorKind, Locks, LostCause, Registry, Severity};
use dlock_etcd::EtcdStore;
use dlock_fixtures::{EtcdOptions, EtcdServer, PATIENT};
use futures_util::TryStreamExt;
use std::io::Write;
use std::process::Stdio;
use std::time::{Duration, Instant};

async fn connect(url: &str) -> Result<Locks, Error> {
    Registry::new().with(dlock_etcd::driver()).connect(url).await
}

/// The URL of the user `app`, for a server with TLS.
fn secure_url(server: &EtcdServer) -> String {
    format!("{}?ca={}&{PATIENT}", server.url().replace("://", "://app:hunter2@"), server.authority().display())
}

/// Creates the users `root` and `app`. `app` may only use the keys of the locks.
fn enable_users(server: &EtcdServer) {
    for words in [
        "user add root:hunter1",
        "user grant-role root root",
        "user add app:hunter2",
        "role add locks",
        "role grant-permission --prefix=true locks readwrite dlock/",
        "user grant-role app locks",
        "auth enable",
    ] {
        server.ctl(&words.split(' ').collect::<Vec<_>>());
    }
}

/// Also ends the logins of the user `app`.
fn change_password(server: &EtcdServer, password: &str) {
    let mut command = server.etcdctl();
    command.args(["--user", "root:hunter1", "user", "passwd", "--interactive=false", "app"]);
    let mut child = command.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    writeln!(child.stdin.take().unwrap(), "{password}").unwrap();
    assert!(child.wait().unwrap().success());
}

#[tokio::test(flavor = "multi_thread")]
async fn server_needs_a_certificate_of_the_given_authority() {
    let server = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let other = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let ca = |server: &EtcdServer| server.authority().display().to_string();
    let locks = connect(&format!("{}?ca={}", server.url(), ca(&server))).await.unwrap();
    locks.lock("k").acquire().await.unwrap().release().await.unwrap();
    let by_name = format!("{}?ca={}&domain=localhost", server.url(), ca(&server));
    connect(&by_name).await.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
    for url in [
        format!("{}?ca={}", server.url(), ca(&other)),
        format!("{}?ca={}&domain=example.org", server.url(), ca(&server)),
    ] {
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable, "{error}");
        assert!(error.to_string().contains("certificate is not trusted"), "{}", error.chain());
    }
    let plain = server.url().replace("etcds", "etcd");
    assert_eq!(connect(&plain).await.unwrap_err().kind(), ErrorKind::Unavailable);
}

#[tokio::test(flavor = "multi_thread")]
async fn user_needs_its_password_and_only_the_keys_under_the_prefix() {
    let server = EtcdServer::start();
    enable_users(&server);
    let at = server.url().replace("etcd://", "");
    let locks = connect(&format!("etcd://app:hunter2@{at}")).await.unwrap();
    let short = locks.lock("short").ttl(Duration::from_secs(3)).acquire().await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    let waiting = tokio::spawn(locks.lock("k").acquire());
    tokio::time::sleep(Duration::from_secs(5)).await;
    // The user has all permissions that a session needs.
    assert!(short.is_valid());
    short.release().await.unwrap();
    // After a restart, the server no longer accepts the auth tokens that it issued before.
    let server = tokio::task::spawn_blocking(move || {
        let mut server = server;
        server.restart();
        server
    });
    let _server = server.await.unwrap();
    guard.release().await.unwrap();
    let waiting = tokio::time::timeout(Duration::from_secs(30), waiting);
    let waiting = async { waiting.await.expect("the waiter is served") };
    waiting.await.unwrap().unwrap().release().await.unwrap();
    locks.close().await.unwrap();
    for url in [
        format!("etcd://app:wrong-hunter2@{at}"),
        format!("etcd://nobody:hunter2@{at}"),
        format!("etcd://{at}"),
        format!("etcd://app:hunter2@{at}/elsewhere"),
    ] {
        let error = connect(&url).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
        let shown = format!("{error} {error:?} {}", error.chain());
        assert!(!shown.contains("hunter2"), "{shown}");
    }
    let unknown = connect(&format!("etcd://{at}?cacert=x")).await.unwrap_err();
    assert!(unknown.to_string().contains("ca, cert, domain, in_flight, key"), "{unknown}");
}

/// Only etcd 3.4.42, 3.5.28, 3.6.9 and later check the token of a keep-alive.
#[tokio::test(flavor = "multi_thread")]
async fn idle_holder_keeps_its_lock_when_a_user_is_added() {
    let server = EtcdServer::start_with(&EtcdOptions { jwt: true, ..EtcdOptions::default() });
    enable_users(&server);
    let locks = connect(&server.url().replace("etcd://", "etcd://app:hunter2@")).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(5)).acquire().await.unwrap();
    let mut until = guard.valid_until();
    // Add the user once the holder is idle, but before the first renewal. After that renewal, the session's clean-up
    // would come in time to replace the token.
    tokio::time::sleep(Duration::from_millis(500)).await;
    server.ctl(&["--user", "root:hunter1", "user", "add", "other:x"]);
    for _ in 0..2 {
        until = guard.renewed(until).await;
        assert!(guard.is_valid());
    }
    guard.release().await.unwrap();
}

/// With TLS, a server that checks the token of a keep-alive refuses it inside the stream.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: holds locks for three TTLs"]
async fn holders_keep_their_locks_through_a_restart_at_any_moment_of_their_ttl() {
    let mut server = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    enable_users(&server);
    let ttl = Duration::from_secs(10);
    let mut clients = Vec::new();
    for _ in 0..10 {
        clients.push(connect(&secure_url(&server)).await.unwrap());
    }
    // Each client opens its session a tenth of the TTL after the one before.
    let mut moments = tokio::time::interval(ttl / 10);
    let mut guards = Vec::new();
    for (number, locks) in clients.iter().enumerate() {
        moments.tick().await;
        guards.push(locks.lock(format!("k{number}")).ttl(ttl).acquire().await.unwrap());
    }
    tokio::task::block_in_place(|| {
        server.kill();
        std::thread::sleep(Duration::from_secs(1));
        server.restart();
    });
    for _ in 0..4 {
        let renewals = guards.iter().map(|guard| guard.renewed(guard.valid_until()));
        futures_util::future::join_all(renewals).await;
        let causes: Vec<_> = guards.iter().map(|guard| guard.lost_cause()).collect();
        assert_eq!(causes, [None; 10]);
    }
    for guard in guards {
        guard.release().await.unwrap();
    }
}

/// With this TTL, the holder sends no other request that could replace its token.
#[tokio::test(flavor = "multi_thread")]
async fn holder_watches_its_entry_again_after_its_token_was_refused() {
    let mut server = EtcdServer::start_with(&EtcdOptions { tls: true, jwt: true, ..EtcdOptions::default() });
    enable_users(&server);
    let locks = connect(&secure_url(&server)).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(3_600)).acquire().await.unwrap();
    tokio::task::block_in_place(|| {
        server.ctl(&["--user", "root:hunter1", "user", "add", "other:x"]);
        server.restart();
        server.ctl(&["--user", "root:hunter1", "del", "--prefix", "dlock/k/"]);
    });
    let lost = tokio::time::timeout(Duration::from_secs(60), guard.lost()).await;
    assert_eq!(lost.expect("the holder notices the deletion"), LostCause::Revoked);
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_can_be_turned_on_and_off_under_a_client_with_a_password() {
    let server = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let locks = connect(&secure_url(&server)).await.unwrap();
    let warns = async || {
        let findings = locks.backend().diagnose().await.unwrap().findings;
        findings.iter().any(|finding| finding.topic == "login" && finding.severity == Severity::Warning)
    };
    assert!(warns().await);
    let guard = locks.lock("k").acquire().await.unwrap();
    tokio::task::block_in_place(|| enable_users(&server));
    assert!(locks.inspect("k").await.unwrap().is_held());
    assert!(!warns().await);
    tokio::task::block_in_place(|| server.ctl(&["--user", "root:hunter1", "auth", "disable"]));
    assert!(locks.inspect("k").await.unwrap().is_held());
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn url_may_name_a_learner() {
    let [voter, learner] = EtcdServer::start_with_learner();
    // Each client begins with a random member.
    for _ in 0..16 {
        let locks = connect(&format!("{},{}?{PATIENT}", learner.url(), voter.address())).await.unwrap();
        locks.lock("k").try_acquire().await.unwrap().expect("the lock is free").release().await.unwrap();
    }
    let error = connect(&format!("{}?op_timeout=3s", learner.url())).await.unwrap_err();
    assert!(error.is_retryable() && error.to_string().contains("list the voting members"), "{}", error.chain());
}

#[tokio::test(flavor = "multi_thread")]
async fn user_may_be_limited_to_some_locks_or_to_reading() {
    let server = EtcdServer::start();
    for (name, rights) in
        [("billing", &["readwrite dlock/billing%2F", "readwrite dlock/.withdrawn/"][..]), ("reader", &["read dlock/"])]
    {
        server.ctl(&["user", "add", &format!("{name}:x")]);
        server.ctl(&["role", "add", name]);
        server.ctl(&["user", "grant-role", name, name]);
        for (right, prefix) in rights.iter().filter_map(|right| right.split_once(' ')) {
            server.ctl(&["role", "grant-permission", "--prefix=true", name, right, prefix]);
        }
    }
    enable_users(&server);
    let url = |user: &str| server.url().replace("://", &format!("://{user}:x@"));
    let billing = connect(&(url("billing") + "?prefix=billing")).await.unwrap();
    let guard = billing.lock("k").acquire().await.unwrap();
    let _ran = billing.job("report").once_for("1").run(async |_| Ok::<_, Error>(())).await.unwrap();
    let reader = connect(&url("reader")).await.unwrap();
    for locks in [&billing, &reader] {
        assert_eq!(locks.jobs("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
        assert_eq!(locks.list("").try_collect::<Vec<_>>().await.unwrap().len(), 1);
    }
    assert_eq!(reader.lock("k").try_acquire().await.unwrap_err().kind(), ErrorKind::Unauthorized);
    guard.release().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_password_file_is_read_again() {
    let server = EtcdServer::start();
    enable_users(&server);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "hunter2\n").unwrap();
    let url = format!("{}?user=app&password_file={}", server.url(), file.path().display());
    let locks = connect(&url).await.unwrap();
    let guard = locks.lock("k").acquire().await.unwrap();
    change_password(&server, "hunter3");
    std::fs::write(file.path(), "hunter3\n").unwrap();
    locks.lock("other").acquire().await.unwrap().release().await.unwrap();
    guard.release().await.unwrap();
    change_password(&server, "hunter4");
    std::fs::write(file.path(), "wrong\n").unwrap();
    assert_eq!(locks.lock("k").acquire().await.unwrap_err().kind(), ErrorKind::Unauthorized);
}

#[tokio::test(flavor = "multi_thread")]
async fn refused_password_is_not_tried_again_once_the_file_has_a_new_one() {
    let server = EtcdServer::start();
    enable_users(&server);
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), "hunter2").unwrap();
    let url = format!("{}?user=app&password_file={}&{PATIENT}", server.url(), file.path().display());
    let locks = connect(&url).await.unwrap();
    change_password(&server, "hunter3");
    assert_eq!(locks.inspect("k").await.unwrap_err().kind(), ErrorKind::Unauthorized);
    let logins = server.messages(Some("Authenticate"));
    std::fs::write(file.path(), "hunter3").unwrap();
    dlock_session_tests::eventually("the client has logged in", async || locks.inspect("k").await.is_ok()).await;
    assert_eq!(server.messages(Some("Authenticate")), logins + 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_tells_an_expired_login_from_a_missing_permission() {
    for jwt in [false, true] {
        let server = EtcdServer::start_with(&EtcdOptions { jwt, ..EtcdOptions::default() });
        enable_users(&server);
        let login = etcd_client::ConnectOptions::new().with_user("app", "hunter2");
        let etcd = etcd_client::Client::connect([server.address()], Some(login)).await.unwrap();
        let fence = dlock_etcd::fence::Fence::new(etcd.clone());
        let run = async |key| fence.run_with_token(key, dlock_core::FencingToken(1), etcd_client::Txn::new()).await;
        let refused = async |key, words| {
            let error = run(key).await.unwrap_err();
            assert!(error.kind() == ErrorKind::Unauthorized && error.to_string().contains(words), "{error:?}");
        };
        refused("elsewhere", "must read and write").await;
        change_password(&server, "hunter2");
        refused("dlock/fence", "has expired").await;
        etcd.refresh_token().await.unwrap();
        run("dlock/fence").await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn replaced_authority_is_read_again() {
    let mut server = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let locks = connect(&format!("{}?ca={}", server.url(), server.authority().display())).await.unwrap();
    let guard = locks.lock("k").ttl(Duration::from_secs(600)).acquire().await.unwrap();
    server.replace_certificates();
    guard.release().await.unwrap();
}

/// The test runs itself in a separate process, in which the system's authorities are the server's.
#[tokio::test(flavor = "multi_thread")]
async fn authorities_of_the_system_are_the_default() {
    if let Ok(url) = std::env::var("DLOCK_TEST_URL_IN_CHILD") {
        return connect(&url).await.unwrap().lock("k").acquire().await.unwrap().release().await.unwrap();
    }
    let server = EtcdServer::start_with(&EtcdOptions { tls: true, ..EtcdOptions::default() });
    let mut test = std::process::Command::new(std::env::current_exe().unwrap());
    test.args(["--exact", "authorities_of_the_system_are_the_default"]).env("DLOCK_TEST_URL_IN_CHILD", server.url());
    assert!(test.env("SSL_CERT_FILE", server.authority()).status().unwrap().success());
    assert!(server.messages(Some("Txn")) > 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn locks_are_kept_and_handed_over_behind_a_grpc_proxy() {
    let server = EtcdServer::start();
    let (_proxy, url) = server.start_proxy();
    let holder = connect(&url).await.unwrap();
    let waiter = connect(&url).await.unwrap();
    let mut guards = Vec::new();
    let mut waiters = Vec::new();
    // With such a TTL, only a watch can wake a waiter within the time limit below.
    let long = Duration::from_secs(3_600);
    let ttl = Duration::from_secs(5);
    for key in ["a", "b", "c"] {
        guards.push(holder.lock(key).ttl(ttl).acquire().await.unwrap());
        waiters.push(tokio::spawn(waiter.lock(key).ttl(long).acquire()));
    }
    // A cancelled watch must not end another one.
    guards[0].renewed(guards[0].valid_until()).await;
    waiters.remove(1).abort();
    let _kept = guards.remove(1);
    guards[0].renewed(guards[0].valid_until()).await;
    let reads = server.messages(Some("Range"));
    guards[0].renewed(guards[0].valid_until()).await;
    // One read belongs to the keep-alive.
    assert!(server.messages(Some("Range")) <= reads + 4, "the clients keep reading the queues");
    for (guard, waiting) in guards.into_iter().zip(waiters) {
        assert!(guard.is_valid() && !waiting.is_finished());
        guard.release().await.unwrap();
        let granted = tokio::time::timeout(Duration::from_secs(20), waiting).await;
        granted.expect("the waiter is woken").unwrap().unwrap().release().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn revoked_lease_fails_neither_the_next_lock_nor_close_behind_a_grpc_proxy() {
    let server = EtcdServer::start();
    let (_proxy, proxied) = server.start_proxy();
    for url in [server.url(), proxied] {
        // With this TTL, no keep-alive notices the loss first.
        let locks = connect(&format!("{url}?ttl=10m&{PATIENT}")).await.unwrap();
        for _ in 0..2 {
            locks.lock("k").try_acquire().await.unwrap().unwrap().release().await.unwrap();
            let leases = server.ctl(&["lease", "list"]);
            server.ctl(&["lease", "revoke", leases.lines().nth(1).unwrap()]);
        }
        locks.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_and_permissions_have_their_own_errors_also_behind_a_grpc_proxy() {
    let server = EtcdServer::start();
    let (_proxy, proxied) = server.start_proxy();
    for words in [
        "user add reader:x",
        "role add reader",
        "role grant-permission --prefix=true reader read dlock/",
        "user grant-role reader reader",
    ] {
        server.ctl(&words.split(' ').collect::<Vec<_>>());
    }
    enable_users(&server);
    for url in [server.url(), proxied] {
        let lock = async |login: &str, path: &str| {
            let url = url.replace("://", &format!("://{login}"));
            let locks = connect(&format!("{url}{path}?wait_through_outages=true&{PATIENT}")).await?;
            locks.lock("k").wait_at_most(Duration::from_secs(30)).acquire().await?.release().await
        };
        lock("app:hunter2@", "").await.unwrap();
        for (login, path, words) in [
            ("", "", "requires credentials"),
            ("app:wrong@", "", "rejected the credentials"),
            ("app:hunter2@", "/elsewhere", "lacks a permission"),
            ("reader:x@", "", "lacks a permission"),
        ] {
            let error = lock(login, path).await.unwrap_err();
            let message = error.chain();
            println!("{message}");
            assert!(error.kind() == ErrorKind::Unauthorized && message.contains(words), "{url} {login}: {message}");
            assert_ne!(message.contains("credentials"), message.contains("permission"), "{message}");
        }
    }
}

/// The proxy sends keep-alives without the client's auth token. The tests' etcd 3.6 refuses those, and 3.4 does not.
#[tokio::test(flavor = "multi_thread")]
async fn diagnosis_warns_exactly_if_holds_get_no_keep_alives() {
    let server = EtcdServer::start();
    let (_proxy, proxied) = server.start_proxy();
    enable_users(&server);
    for (url, is_member) in [(server.url(), true), (proxied, false)] {
        let locks = connect(&format!("{}?op_timeout=8s", url.replace("://", "://app:hunter2@"))).await.unwrap();
        let findings = locks.backend().diagnose().await.unwrap().findings;
        let finding = findings.iter().find(|finding| finding.topic == "keep-alive").unwrap();
        println!("{finding:?}");
        let leases = server.ctl(&["--user", "root:hunter1", "lease", "list"]);
        assert_eq!(leases, "found 0 leases", "the diagnosis has left its session behind");

        let guard = locks.lock("k").ttl(Duration::from_secs(5)).acquire().await.unwrap();
        tokio::select! {
            _ = guard.renewed(guard.valid_until()) => {}
            _ = guard.lost() => {}
        }
        if guard.is_valid() {
            assert_eq!(finding.severity, Severity::Ok);
        } else {
            assert!(!is_member && finding.severity == Severity::Warning);
            assert!(finding.message.contains("no response") && finding.message.contains("grpc-proxy"));
        }
        locks.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn keep_alive_succeeds_only_if_the_server_has_renewed_the_lease() {
    let server = EtcdServer::start();
    let (_proxy, proxied) = server.start_proxy();
    enable_users(&server);
    let ttl = Duration::from_secs(600);
    let check = async |url: String, is_member: bool| {
        let url = format!("{}?{PATIENT}", url.replace("://", "://app:hunter2@"));
        let store = EtcdStore::connect(&url.parse().unwrap()).await.unwrap();
        let (session, _) = store.open(ttl).await.unwrap();
        // Let the lease age by more than the server's rounding.
        tokio::time::sleep(Duration::from_secs(3)).await;
        let sent = Instant::now();
        if let Err(error) = store.keep_alive(&session).await {
            assert!(!is_member && error.is_retryable() && error.to_string().contains("grpc-proxy"), "{error}");
            return;
        }
        let mut root = etcd_client::Client::connect([server.address()], None).await.unwrap();
        root.update_user(Some(("root".to_owned(), "hunter1".to_owned()))).await.unwrap();
        let lease = i64::from_str_radix(&format!("{session:?}"), 16).unwrap();
        let left = root.lease_time_to_live(lease, None).await.unwrap().ttl();
        assert!(Duration::from_secs(left.unsigned_abs() + 1) + sent.elapsed() >= ttl, "only {left} s are left");
    };
    tokio::join!(check(server.url(), true), check(proxied, false));
}
