//! Counts the round trips of a client.

use dlock_fixtures::{PATIENT, Relay, Store, with_parameters};
use std::time::{Duration, Instant};

/// Returns the result of a call and its round trips, without those that only the passing of time may cause, such as
/// checks of connections.
fn round_trips_of<T>(relay: &Relay, call: impl FnOnce() -> T) -> (T, usize) {
    relay.take_round_trips();
    let began = Instant::now();
    let result = call();
    let pings = usize::try_from(began.elapsed().as_millis() / 100).unwrap();
    (result, relay.round_trips().saturating_sub(pings))
}

/// Returns the most round trips that one acquire or release of a thousand free keys has taken.
fn most_for_thousand_keys(name: &str, parameters: &str) -> usize {
    let (server, url) = Store::named(name).unwrap().start();
    let relay = Relay::to(server.port());
    let url = with_parameters(&url, PATIENT);
    let through = with_parameters(&relay.url(&url), parameters);
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let connect = || runtime.block_on(async { dlocks::connect(&through).await }).unwrap();
    // The keys are new, then in the client's cache, and then used but unknown to the client.
    let first = connect();
    let counts = [&first, &first, &connect()].map(|locks| {
        let all = locks.all((0..1_000).map(|key| format!("item/{key}"))).ttl(Duration::from_secs(600));
        let (guard, to_acquire) = round_trips_of(&relay, || runtime.block_on(async { all.acquire().await }).unwrap());
        assert_eq!(dlocks::blocking::connect(&url).unwrap().list("item/").count(), 1_000);
        let ((), to_release) = round_trips_of(&relay, || runtime.block_on(async { guard.release().await }).unwrap());
        println!("{name}?{parameters}: {to_acquire} round trips to acquire, {to_release} to release");
        to_acquire.max(to_release)
    });
    counts.into_iter().max().unwrap()
}

/// The relay adds up the requests and logins of all connections. A client's own thread sends what has gathered while
/// the caller still adds to it, so the scheduler decides how many parallel requests one round trip has. On one thread
/// and with the smallest pool, it decides less. A delay only adds requests, so the best of a few runs is the count.
fn check_few_round_trips(name: &str, parameters: &str) {
    assert!((0..4).any(|_| most_for_thousand_keys(name, parameters) <= 30), "{name}");
}

#[test]
fn thousand_free_keys_take_a_few_round_trips_on_redis() {
    check_few_round_trips("redis-volatile", "own_thread=false");
}

/// The short level has this count on simulated time, in the tests of dlock-core.
#[test]
#[ignore = "full: on a machine that stays busy, late replies split the batches of every run"]
fn thousand_free_keys_take_a_few_round_trips_in_sql() {
    for name in ["postgres", "mariadb"] {
        check_few_round_trips(name, "own_thread=false&pool=2");
    }
}

#[test]
fn thousand_free_keys_share_their_requests_on_the_clients_own_thread() {
    for name in ["redis-volatile", "postgres", "mariadb"] {
        assert!(most_for_thousand_keys(name, "own_thread=true") <= 200, "{name}");
    }
}

/// Counts only the runs of the script, because the client's other requests depend on time.
#[test]
fn short_wait_in_a_scope_costs_no_more_than_a_plain_one() {
    let (server, url) = Store::named("redis-volatile").unwrap().start();
    let relay = Relay::recording(server.port());
    let locks = dlocks::blocking::connect(&format!("{}?ttl=10m", relay.url(&url))).unwrap();
    let scope = locks.scope();
    let _own = scope.acquire("own").unwrap();
    let _other = dlocks::blocking::connect(&url).unwrap().lock("k").acquire().unwrap();
    let lock = locks.lock("k").wait_at_most(Duration::from_millis(300));
    let scripts = || String::from_utf8_lossy(&relay.sent()).matches("EVALSHA").count();
    let count = |call: &dyn Fn()| {
        let before = scripts();
        call();
        dlock_fixtures::wait_until("the wait is withdrawn", Duration::from_secs(30), || scripts() >= before + 2);
        scripts() - before
    };
    assert_eq!(count(&|| drop(lock.acquire().unwrap_err())), 2);
    assert_eq!(count(&|| drop(scope.acquire(&lock).unwrap_err())), 2);
    assert_eq!(count(&|| locks.lock("free").run(|_| ()).unwrap()), 2);
}
