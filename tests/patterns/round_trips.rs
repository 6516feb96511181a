//! Counts the round trips of a client.

use dlock_fixtures::{MeteredRelay, PATIENT, Relay, Store, with_parameters};
use std::time::Duration;

/// Much longer than a client needs for a batch, so that a busy machine hardly changes the count.
const ROUND_TRIP: Duration = Duration::from_millis(200);

fn check_thousand_free_keys(name: &str) {
    let (server, url) = Store::named(name).unwrap().start();
    let url = with_parameters(&url, PATIENT);
    let observer = dlocks::blocking::connect(&url).unwrap();
    let relay = MeteredRelay::new(ROUND_TRIP);
    let through = relay.url(&url, server.port());
    let connect = || dlocks::blocking::connect(&through).unwrap();
    let check = |locks: &dlocks::blocking::Locks| {
        let all = locks.all((0..1_000).map(|key| format!("item/{key}"))).ttl(Duration::from_secs(600));
        let mut guard = None;
        let to_acquire = relay.measure(|| guard = Some(all.acquire().unwrap())).round_trips;
        assert_eq!(observer.list("item/").count(), 1_000);
        let to_release = relay.measure(|| guard.unwrap().release().unwrap()).round_trips;
        println!("{name}: {to_acquire} round trips to acquire, {to_release} to release");
        assert!(to_acquire.max(to_release) <= 30, "{name}: {to_acquire} to acquire, {to_release} to release");
    };
    // The keys are new, then in the client's cache, and then used but unknown to the client.
    let first = connect();
    check(&first);
    check(&first);
    check(&connect());
}

#[test]
fn thousand_free_keys_take_a_few_round_trips_on_redis() {
    check_thousand_free_keys("redis-volatile");
}

/// The short level has this count on simulated time, in the tests of dlock-core.
#[test]
#[ignore = "full: takes 20 seconds for each database"]
fn thousand_free_keys_take_a_few_round_trips_in_sql() {
    check_thousand_free_keys("postgres");
    check_thousand_free_keys("mariadb");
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
