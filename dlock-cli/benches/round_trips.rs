//! Measures how many round trips the usual cases take: the time through a slow relay, divided by the relay's delay.
//!
//! Run it with `cargo bench -p dlock-cli --features full --bench round_trips`, and name stores after `--` to measure
//! only those.
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{Relay, Store};
use dlocks::blocking::{Locks, connect};
use std::thread::sleep;
use std::time::{Duration, Instant};

const DELAY: Duration = Duration::from_millis(40);
const SILENCE: Duration = Duration::from_millis(1_300);
const ROUNDS: usize = 5;

fn timed<T>(call: impl FnOnce() -> T) -> (T, Duration) {
    let began = Instant::now();
    (call(), began.elapsed())
}

fn median(round: impl FnMut(usize) -> Duration) -> String {
    let mut times: Vec<_> = (0..ROUNDS).map(round).collect();
    times.sort();
    format!("{:.1}", times[ROUNDS / 2].div_duration_f64(DELAY))
}

/// The time to acquire and release, with a pause before each that does not count.
fn pair(locks: &Locks, key: &str, pause: Duration) -> Duration {
    sleep(pause);
    let (guard, to_acquire) = timed(|| locks.lock(key).acquire().unwrap());
    sleep(pause);
    to_acquire + timed(|| guard.release().unwrap()).1
}

/// The time from the beginning of a release until a waiting client has the lock.
fn hand_over(holder: &Locks, waiter: &Locks) -> Duration {
    let guard = holder.lock("turns").acquire().unwrap();
    let lock = waiter.lock("turns");
    let next = std::thread::spawn(move || lock.run(|_| Instant::now()).unwrap());
    sleep(DELAY * 20);
    let released = Instant::now();
    guard.release().unwrap();
    next.join().unwrap() - released
}

fn measure(store: &Store) -> [String; 5] {
    let (server, url) = store.start();
    // This creates the table, so that the measured clients need not look for it.
    connect(&url).unwrap().close().unwrap();
    let relay = Relay::slow(server.port(), DELAY);
    // Kubernetes has another port for TLS.
    let url = if store.name == "kube" { store.url_at(&[relay.port()]) } else { relay.url(&url) };
    let url = url.replace("create=true", "create=false");
    let clients = [(); 2].map(|()| connect(&url).unwrap());
    let [one, other] = &clients;
    for client in &clients {
        pair(client, "shared", Duration::ZERO);
    }
    [
        median(|_| pair(one, "loop", Duration::ZERO)),
        median(|round| pair(one, &format!("new-{round}"), Duration::ZERO)),
        median(|round| pair(&clients[round % 2], "shared", Duration::ZERO)),
        median(|round| pair(one, &format!("quiet-{round}"), SILENCE)),
        median(|round| if round % 2 == 0 { hand_over(one, other) } else { hand_over(other, one) }),
    ]
}

fn main() -> Result<(), String> {
    let names = std::env::args().skip(1).filter(|name| !name.starts_with('-'));
    let named = names.map(|name| Store::named(&name)).collect::<Result<Vec<_>, _>>()?;
    println!(
        "| store | one key in a loop | a new key | used last by another client | after silence | idle in a hand-over |"
    );
    println!("|---|---:|---:|---:|---:|---:|");
    for store in if named.is_empty() { Store::each().collect() } else { named } {
        println!("| {} | {} |", store.name, measure(store).join(" | "));
    }
    Ok(())
}
