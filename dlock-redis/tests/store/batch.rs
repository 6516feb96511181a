//! Tests calls that the client combines into one request.
#![allow(clippy::unwrap_used)]

use dlock_conformance::proxy::{Action, Framing, Proxy, Requests};
use dlock_core::backend::{Attempt, Lease, LockBackend, Release, Request};
use dlock_core::{ErrorKind, LockKey, Locks, LostCause, Mode, Result, Ttl};
use dlock_fixtures::{RedisServer, wait_until};
use dlock_redis::RedisBackend;
use futures_util::future::join_all;
use redis::{Commands, Connection};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

async fn client(url: &str) -> RedisBackend {
    RedisBackend::connect(&url.parse().unwrap()).await.unwrap()
}

fn raw(server: &RedisServer) -> Connection {
    redis::Client::open(server.url()).unwrap().get_connection().unwrap()
}

fn url_of_user(server: &RedisServer, rights: &[&str]) -> String {
    let mut user = redis::cmd("ACL");
    user.arg("SETUSER").arg("somebody").arg("on").arg(">secret").arg(rights);
    let () = user.query(&mut raw(server)).unwrap();
    server.url().replace("redis://", "redis://somebody:secret@")
}

fn request(key: &str) -> Request {
    Request::new(LockKey::new(key).unwrap()).with_ttl(Ttl::new(Duration::from_secs(20)).unwrap())
}

/// Makes all attempts at the same time. The client sends the first call separately, and combines the others into a few
/// requests.
async fn at_once(backend: &RedisBackend, requests: &[Request]) -> Vec<Result<Attempt>> {
    join_all(requests.iter().map(|request| backend.try_acquire(request))).await
}

fn lease(attempt: Result<Attempt>) -> Arc<dyn Lease> {
    match attempt.unwrap() {
        Attempt::Acquired(lease) => lease,
        other => panic!("{other:?}"),
    }
}

/// The number of scripts that the server has run.
fn scripts(raw: &mut Connection) -> u64 {
    let info: redis::InfoDict = redis::cmd("INFO").arg("commandstats").query(raw).unwrap();
    let line: String = info.get("cmdstat_evalsha").unwrap_or_default();
    line.split_once("calls=").and_then(|(_, rest)| rest.split(',').next()?.parse().ok()).unwrap_or(0)
}

#[tokio::test]
async fn calls_at_the_same_time_need_few_requests() {
    let server = RedisServer::start();
    let backend = client(&server.url()).await;
    let requests: Vec<_> = (0..200).map(|n| request(&format!("k{n}"))).collect();
    let _warm = lease(backend.try_acquire(&request("warm")).await);
    let before = scripts(&mut raw(&server));
    let leases: Vec<_> = at_once(&backend, &requests).await.into_iter().map(lease).collect();
    let answer_by = backend.clock().now() + Duration::from_secs(30);
    for released in join_all(leases.iter().map(|lease| lease.release(answer_by))).await {
        assert_eq!(released.unwrap(), Release::Released);
    }
    // The client sends the first `try_acquire` separately, and combines the other 199 into two requests. It sends the
    // releases in the same way.
    assert_eq!(scripts(&mut raw(&server)) - before, 6);
}

#[tokio::test]
async fn a_lost_lease_does_not_affect_renewals_in_the_same_request() {
    let server = RedisServer::start();
    let backend = client(&server.url()).await;
    let requests: Vec<_> = (0..100).map(|n| request(&format!("k{n}"))).collect();
    let leases: Vec<_> = at_once(&backend, &requests).await.into_iter().map(lease).collect();
    let mut raw = raw(&server);
    let () = raw.set("k7", "stolen").unwrap();
    let () = raw.del("k8").unwrap();
    let () = raw.rpush("k8", "no lock").unwrap();
    for n in 0..100 {
        let () = raw.pexpire(format!("k{n}"), 5_000).unwrap();
    }
    let before = scripts(&mut raw);
    let answer_by = backend.clock().now() + Duration::from_secs(30);
    let renewed = join_all(leases.iter().map(|lease| lease.renew(answer_by))).await;
    assert!(scripts(&mut raw) - before <= 2, "{} requests", scripts(&mut raw) - before);
    for (n, renewed) in renewed.into_iter().enumerate() {
        let key = format!("k{n}");
        if [7, 8].contains(&n) {
            assert_eq!(renewed.unwrap_err().kind(), ErrorKind::LeaseLost, "{key}");
        } else {
            renewed.unwrap();
            assert!(raw.pttl::<_, i64>(&key).unwrap() > 15_000, "{key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "full: takes ten seconds of CPU time"]
async fn ten_thousand_leases_need_few_requests_while_a_tenth_is_broken() {
    let server = RedisServer::start();
    let mut raw = raw(&server);
    let locks = Locks::builder(Arc::new(client(&server.url()).await)).ttl(Duration::from_secs(30)).build().unwrap();
    let mut guards = Vec::new();
    for number in 0..10_000 {
        guards.push(locks.lock(format!("k{number}")).acquire().await.unwrap());
    }
    let (broken, rest): (Vec<_>, Vec<_>) = guards.into_iter().partition(|guard| guard.key().as_str().ends_with('0'));
    let () = raw.del(broken.iter().map(|guard| guard.key().as_str()).collect::<Vec<_>>()).unwrap();
    let before = scripts(&mut raw);
    let begun = Instant::now();
    join_all(rest.iter().map(|guard| guard.renewed(guard.valid_until()))).await;
    for cause in join_all(broken.iter().map(|guard| guard.lost())).await {
        assert_eq!(cause, LostCause::Revoked);
    }
    let per_second = (scripts(&mut raw) - before) / begun.elapsed().as_secs().max(1);
    println!("10,000 leases need {per_second} requests per second");
    assert!(per_second <= 25, "{per_second} requests per second");
    assert!(rest.iter().all(|guard| guard.remaining() > Duration::from_secs(10)), "a lease was not renewed in time");
}

#[tokio::test]
async fn each_call_gets_its_own_answer() {
    let server = RedisServer::start();
    let backend = client(&server.url()).await;
    let other = client(&server.url()).await;
    let held = lease(other.try_acquire(&request("held")).await);
    let mut raw = raw(&server);
    let () = raw.set("foreign", "another client's").unwrap();
    let () = raw.rpush("list", "no lock").unwrap();
    let () = raw.set("{fence}\tfence", "no fence").unwrap();
    let mut requests: Vec<_> =
        ["a", "held", "b", "list", "fence", "foreign", "c"].iter().map(|key| request(key)).collect();
    requests.push(request("shared").with_mode(Mode::Shared));
    let withdrawn = request("withdrawn");
    other.withdraw(&withdrawn).await.unwrap();
    requests.push(withdrawn);

    let mut answers: HashMap<_, _> = HashMap::new();
    for (request, answer) in requests.iter().zip(at_once(&backend, &requests).await) {
        answers.insert(request.key().as_str(), answer);
    }
    let mut answer = |key: &str| answers.remove(key).unwrap();
    let corrupt = |answer: Result<Attempt>| assert_eq!(answer.unwrap_err().kind(), ErrorKind::Corrupt);
    for key in ["list", "fence"] {
        corrupt(answer(key));
    }
    for (key, holder) in [("held", held.holder().as_str().to_owned()), ("foreign", "other-429bd279891d22eb".to_owned())]
    {
        let Attempt::Held(info) = answer(key).unwrap() else { panic!("{key} was free") };
        assert_eq!(info.holders[0].id.as_str(), holder);
    }
    let leases = ["a", "b", "c", "shared", "withdrawn"].map(|key| lease(answer(key)));
    for key in ["list", "{fence}\tfence", "foreign", "held", "a", "b", "c"] {
        assert!(raw.exists::<_, bool>(key).unwrap(), "{key} was removed");
    }
    assert!(!raw.exists::<_, bool>("fence").unwrap(), "the lock was taken although its fence is corrupt");

    // A lost lock does not affect the release of the others.
    let () = raw.set("b", "stolen").unwrap();
    let answer_by = backend.clock().now() + Duration::from_secs(30);
    let released = join_all(leases.iter().map(|lease| lease.release(answer_by))).await;
    let released: Vec<_> = released.into_iter().map(Result::unwrap).collect();
    assert_eq!(
        released,
        [Release::Released, Release::AlreadyLost, Release::Released, Release::Released, Release::Released]
    );
    assert_eq!(raw.get::<_, String>("b").unwrap(), "stolen");
}

#[tokio::test]
async fn a_permission_error_affects_only_its_own_call() {
    let server = RedisServer::start();
    let backend = client(&url_of_user(&server, &["~mine*", "~{mine*", "&dlock:*", "+@all"])).await;
    let requests = ["mine1", "mine2", "others", "mine3"].map(request);
    let mut answers = at_once(&backend, &requests).await;
    assert_eq!(answers.remove(2).unwrap_err().kind(), ErrorKind::Unauthorized);
    let _held: Vec<_> = answers.into_iter().map(lease).collect();
}

#[tokio::test]
async fn a_release_succeeds_even_if_another_call_in_the_request_fails() {
    let server = RedisServer::start();
    // The user may access the key `others`, but not its fence key, which begins with `{others}`.
    let backend = client(&url_of_user(&server, &["~mine*", "~{mine*", "~others*", "&dlock:*", "+@all"])).await;
    let held = lease(backend.try_acquire(&request("mine1")).await);
    let answer_by = backend.clock().now() + Duration::from_secs(30);
    let alone = request("mine0");
    let others = request("others");
    let mine = request("mine2");
    // The client sends the first call separately, and combines the others into one request.
    let (_, released, refused, granted) = tokio::join!(
        backend.try_acquire(&alone),
        held.release(answer_by),
        backend.try_acquire(&others),
        backend.try_acquire(&mine)
    );
    assert_eq!(released.unwrap(), Release::Released);
    assert_eq!(refused.unwrap_err().kind(), ErrorKind::Unauthorized);
    let _held = lease(granted);
}

#[tokio::test]
async fn connecting_fails_without_the_permission_to_publish() {
    let server = RedisServer::start();
    let url = url_of_user(&server, &["~*", "&dlock:*", "+@all", "-publish"]).parse().unwrap();
    assert_eq!(RedisBackend::connect(&url).await.unwrap_err().kind(), ErrorKind::Unauthorized);
}

#[tokio::test]
async fn a_corrupt_queue_is_reported_and_nothing_changes() {
    let server = RedisServer::start();
    let one = client(&server.url()).await;
    let two = client(&server.url()).await;
    let held = lease(one.try_acquire(&request("k")).await);
    let mut raw = raw(&server);
    for (bad, untouched) in [("{k}\twaiters", "{k}\tqueue"), ("{k}\tqueue", "{k}\twaiters")] {
        let () = raw.set(bad, "neither waiters nor a queue").unwrap();
        assert_eq!(two.acquire(&request("k")).await.unwrap_err().kind(), ErrorKind::Corrupt);
        assert!(!raw.exists::<_, bool>(untouched).unwrap(), "{untouched} is left");
        let () = raw.del(bad).unwrap();
    }
    assert_eq!(held.release(one.clock().now() + Duration::from_secs(30)).await.unwrap(), Release::Released);
    lease(two.try_acquire(&request("k")).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_silent_connection_is_replaced_after_the_first_timeout() {
    let server = RedisServer::start();
    let proxy = Proxy::tcp(Framing::Resp, server.url().trim_start_matches("redis://")).await.unwrap();
    let backend = client(&format!("redis://{}", proxy.address())).await;
    let _warm = lease(backend.try_acquire(&request("warm")).await);
    let patient = request("patient").with_op_timeout(Duration::from_secs(60));
    for round in 0..5 {
        let _silent = proxy.on(Requests::with("EVALSHA"), 0, Action::Stall);
        // The client sends calls in batches only if an earlier call is still in flight. The test therefore stalls the
        // first call, which keeps it in flight for the whole round.
        let mut first = backend.try_acquire(&patient);
        assert!(futures_util::poll!(&mut first).is_pending());
        let short = request(&format!("short {round}")).with_op_timeout(Duration::from_millis(500));
        assert_eq!(backend.try_acquire(&short).await.unwrap_err().kind(), ErrorKind::Unavailable);
        let next = request(&format!("next {round}")).with_op_timeout(Duration::from_secs(30));
        let _next = lease(backend.try_acquire(&next).await);
    }
}

#[tokio::test]
async fn scripts_are_loaded_again_after_the_server_forgot_them() {
    let server = RedisServer::start();
    let backend = client(&server.url()).await;
    for round in 0..3 {
        let () = redis::cmd("SCRIPT").arg("FLUSH").query(&mut raw(&server)).unwrap();
        let requests: Vec<_> = (0..10).map(|n| request(&format!("{round} {n}"))).collect();
        let _leases: Vec<_> = at_once(&backend, &requests).await.into_iter().map(lease).collect();
    }
}

#[test]
fn a_callers_runtime_that_stops_does_not_delay_other_callers() {
    let server = RedisServer::start();
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let clients = runtime();
    let callers = runtime();
    let backend = clients.block_on(client(&server.url()));
    let one = request("one");
    let two = request("two");
    callers.block_on(async {
        // The first call is in flight, and the second one waits to be sent.
        let mut first = backend.try_acquire(&one);
        let mut second = backend.try_acquire(&two);
        assert!(futures_util::poll!(&mut first).is_pending());
        assert!(futures_util::poll!(&mut second).is_pending());
    });
    clients.block_on(async {
        for key in ["three", "four"] {
            lease(backend.try_acquire(&request(key).with_op_timeout(Duration::from_secs(30))).await);
        }
    });
}

#[test]
fn a_runtime_can_shut_down_while_many_calls_are_in_flight() {
    let server = RedisServer::start();
    let mut raw = raw(&server);
    for round in 0..20 {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap();
        let backend = runtime.block_on(client(&server.url()));
        for n in 0..64 {
            let backend = backend.clone();
            runtime.spawn(async move {
                while let Ok(Attempt::Acquired(lease)) = backend.try_acquire(&request(&format!("{round} {n}"))).await {
                    let _ = lease.release(backend.clock().now() + Duration::from_secs(30)).await;
                }
            });
        }
        let before = scripts(&mut raw);
        wait_until("the tasks take locks", Duration::from_secs(30), || scripts(&mut raw) > before + 50);
        let (ended, has_ended) = std::sync::mpsc::channel();
        std::thread::spawn(move || {
            drop(runtime);
            let _ = ended.send(());
        });
        has_ended.recv_timeout(Duration::from_secs(30)).expect("the runtime does not shut down");
    }
}
