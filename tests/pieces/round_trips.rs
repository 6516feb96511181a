//! Counts the round trips of a client.

use dlock_fixtures::{Relay, Store};
use std::time::Duration;

#[test]
fn thousand_free_keys_take_a_few_round_trips() {
    for name in ["redis-volatile", "postgres", "mariadb"] {
        let (server, url) = Store::named(name).unwrap().start();
        let relay = Relay::to(server.port());
        let through = relay.url(&url);
        // The keys are new, then in the client's cache, and then used but unknown to the client.
        let first = dlocks::blocking::connect(&through).unwrap();
        for locks in [&first, &first, &dlocks::blocking::connect(&through).unwrap()] {
            let all = locks.all((0..1_000).map(|key| format!("item/{key}"))).ttl(Duration::from_secs(600));
            relay.take_round_trips();
            let guard = all.acquire().unwrap();
            let to_acquire = relay.take_round_trips();
            assert_eq!(dlocks::blocking::connect(&url).unwrap().list("item/").count(), 1_000);
            guard.release().unwrap();
            let to_release = relay.round_trips();
            println!("{name}: {to_acquire} round trips to acquire, {to_release} to release");
            assert!(to_acquire <= 30 && to_release <= 30, "{name}: {to_acquire} and {to_release}");
        }
    }
}

#[test]
fn short_wait_in_a_scope_costs_no_more_than_a_plain_one() {
    let (server, url) = Store::named("redis-volatile").unwrap().start();
    let relay = Relay::to(server.port());
    let through = relay.url(&url);
    let locks = dlocks::blocking::connect(&through).unwrap();
    let scope = locks.scope();
    let _own = scope.acquire("own").unwrap();
    let _other = dlocks::blocking::connect(&url).unwrap().lock("k").acquire().unwrap();
    let lock = locks.lock("k").wait_at_most(Duration::from_millis(300));
    let count = |call: &dyn Fn()| {
        relay.take_round_trips();
        call();
        dlock_fixtures::wait_until("the wait is withdrawn", Duration::from_secs(20), || relay.round_trips() >= 2);
        relay.round_trips()
    };
    assert_eq!(count(&|| drop(lock.acquire().unwrap_err())), 2);
    assert_eq!(count(&|| drop(scope.acquire(&lock).unwrap_err())), 2);
    assert_eq!(count(&|| locks.lock("free").run(|_| ()).unwrap()), 2);
}
