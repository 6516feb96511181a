//! Three replicas spawn the same thousand long jobs, so each replica renews a third of them while it stands by for the
//! others.

use dlock_fixtures::{Relay, Store};
use futures_util::future::join_all;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

const RUN: Duration = Duration::from_secs(45);

macro_rules! on_stores {
    ($($store:ident),*) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "full: takes two minutes"]
        async fn $store() {
            standbys_cost_their_own_replica_no_lock(stringify!($store)).await;
        }
    )*};
}

on_stores!(postgres, mariadb, mongo);

async fn standbys_cost_their_own_replica_no_lock(name: &str) {
    /// Each test needs a whole core.
    static TURN: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let _turn = TURN.lock().await;
    // Without optimizations, MongoDB's driver needs more than a core for the renewals and refreshes of a thousand jobs.
    let jobs = if name == "mongo" && cfg!(debug_assertions) { 400 } else { 1_000 };
    let (server, url) = Store::named(name).unwrap().start();
    let relay = Relay::slow(server.port(), Duration::from_millis(30));
    let url = relay.url(&url);
    let mut replicas = Vec::new();
    for _ in 0..3 {
        replicas.push(dlocks::connect(&url).await.unwrap());
    }
    let counts = Arc::new([AtomicUsize::new(0), AtomicUsize::new(0)]);
    for (number, locks) in (0..jobs).flat_map(|number| replicas.iter().map(move |locks| (number, locks))) {
        let counts = counts.clone();
        let job = locks.job(format!("job/{number}")).once_for("1");
        let spawned = job.spawn(move |_| {
            let counts = counts.clone();
            async move {
                counts[0].fetch_add(1, Ordering::SeqCst);
                tokio::time::sleep(RUN).await;
                counts[1].fetch_add(1, Ordering::SeqCst);
                Ok::<_, Infallible>(())
            }
        });
        drop(spawned.unwrap());
    }
    let began = Instant::now();
    let [started, finished] = &*counts;
    while finished.load(Ordering::SeqCst) < jobs {
        let plain = replicas[0].lock("plain").run(async |_| {}).await;
        plain.unwrap_or_else(|error| panic!("{name}: {}", error.chain()));
        assert!(started.load(Ordering::SeqCst) <= jobs, "{name}: a run was cut short");
        assert!(began.elapsed() < RUN * 4, "{name}: only {finished:?} of {started:?} runs have finished");
    }
    println!("{name}: {started:?} runs in {:.0?}", began.elapsed());
    assert_eq!(started.load(Ordering::SeqCst), jobs, "{name}");
    join_all(replicas.iter().map(dlocks::Locks::close)).await;
}
