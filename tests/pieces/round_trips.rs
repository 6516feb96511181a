//! Counts the round trips of a client.

use dlock_fixtures::Store;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

/// Starts a proxy that counts how often a client sends something after it has received a reply, and returns the URL through it.
fn counted(url: &str) -> (String, Arc<AtomicUsize>) {
    let server = url.parse::<dlocks::StoreUrl>().unwrap().hosts()[0].to_string();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let through = url.replace(&server, &listener.local_addr().unwrap().to_string());
    let count = Arc::new(AtomicUsize::new(0));
    let trips = count.clone();
    std::thread::spawn(move || {
        for client in listener.incoming().map_while(Result::ok) {
            let server = TcpStream::connect(&server).unwrap();
            let has_reply = Arc::new(AtomicBool::new(true));
            let (replied, trips) = (has_reply.clone(), trips.clone());
            forward(&server, &client, move || replied.store(true, Ordering::SeqCst));
            forward(&client, &server, move || {
                trips.fetch_add(usize::from(has_reply.swap(false, Ordering::SeqCst)), Ordering::SeqCst);
            });
        }
    });
    (through, count)
}

fn forward(from: &TcpStream, to: &TcpStream, on_data: impl Fn() + Send + 'static) {
    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
    to.set_nodelay(true).unwrap();
    std::thread::spawn(move || {
        let mut buffer = vec![0; 1 << 20];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            on_data();
            if to.write_all(&buffer[..length]).is_err() {
                break;
            }
        }
        let _ = to.shutdown(Shutdown::Both);
    });
}

#[test]
fn thousand_free_keys_take_a_few_round_trips() {
    for name in ["redis-volatile", "postgres", "mariadb"] {
        let (_server, url) = Store::named(name).unwrap().start();
        let (through, trips) = counted(&url);
        // The keys are new, then in the client's cache, and then used but unknown to the client.
        let first = dlocks::blocking::connect(&through).unwrap();
        for locks in [&first, &first, &dlocks::blocking::connect(&through).unwrap()] {
            let all = locks.all((0..1_000).map(|key| format!("item/{key}"))).ttl(Duration::from_secs(600));
            trips.store(0, Ordering::SeqCst);
            let guard = all.acquire().unwrap();
            let to_acquire = trips.swap(0, Ordering::SeqCst);
            assert_eq!(dlocks::blocking::connect(&url).unwrap().list("item/").count(), 1_000);
            guard.release().unwrap();
            let to_release = trips.load(Ordering::SeqCst);
            println!("{name}: {to_acquire} round trips to acquire, {to_release} to release");
            assert!(to_acquire <= 30 && to_release <= 30, "{name}: {to_acquire} and {to_release}");
        }
    }
}

#[test]
fn short_wait_in_a_scope_costs_no_more_than_a_plain_one() {
    let (_server, url) = Store::named("redis-volatile").unwrap().start();
    let (through, trips) = counted(&url);
    let locks = dlocks::blocking::connect(&through).unwrap();
    let scope = locks.scope();
    let _own = scope.acquire("own").unwrap();
    let _other = dlocks::blocking::connect(&url).unwrap().lock("k").acquire().unwrap();
    let lock = locks.lock("k").wait_at_most(Duration::from_millis(300));
    let count = |call: &dyn Fn()| {
        trips.store(0, Ordering::SeqCst);
        call();
        dlock_fixtures::wait_until("the wait is withdrawn", Duration::from_secs(20), || {
            trips.load(Ordering::SeqCst) >= 2
        });
        trips.load(Ordering::SeqCst)
    };
    assert_eq!(count(&|| drop(lock.acquire().unwrap_err())), 2);
    assert_eq!(count(&|| drop(scope.acquire(&lock).unwrap_err())), 2);
    assert_eq!(count(&|| locks.lock("free").run(|_| ()).unwrap()), 2);
}
