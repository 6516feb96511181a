//! A service with a counter, a leader and a job. Only the URL in its configuration depends on the store.

use dlocks::{Config, Error, Held, Locks};
use futures_util::future::{join_all, try_join_all};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering::SeqCst};
use std::time::Duration;

const REPLICAS: u32 = 3;
/// Longer than the shortest TTL, so that its leader must renew.
const TERM: Duration = Duration::from_millis(1_200);

#[derive(Default)]
struct Shared {
    counter: AtomicU32,
    terms: AtomicU32,
    runs: AtomicU32,
}

/// Without a lock, replicas would overwrite each other's sums.
async fn add_one(number: &AtomicU32, pause: Duration) {
    let before = number.load(SeqCst);
    tokio::time::sleep(pause).await;
    number.store(before + 1, SeqCst);
}

async fn replica(locks: Locks, shared: Arc<Shared>) -> Result<(), Error> {
    let short = Duration::from_millis(50);
    for _ in 0..2 {
        locks.lock("counter").run(|_| add_one(&shared.counter, short)).await?;
    }
    let migrate = async |_: Held| {
        add_one(&shared.runs, short).await;
        Ok::<_, Error>(())
    };
    let _outcome = locks.job("migration").once_for("v1").run(migrate).await?;

    let (has_led, mut led) = tokio::sync::mpsc::unbounded_channel();
    let candidate = locks.election("leader").spawn("here", move |_| {
        let shared = shared.clone();
        let has_led = has_led.clone();
        async move {
            add_one(&shared.terms, TERM).await;
            has_led.send(()).unwrap();
        }
    });
    led.recv().await.expect("the candidate leads");
    candidate.resign().await?;
    locks.close().await
}

#[tokio::main]
pub(crate) async fn works_with_any_ttl(url: &str) {
    let run = async |ttl: &str| {
        let config = serde_json::json!({ "url": url, "ttl": ttl, "prefix": format!("service-{ttl}") });
        let config: Config = serde_json::from_value(config).unwrap();
        let shared = Arc::new(Shared::default());
        let start = async |_| replica(dlocks::registry().connect_with(&config).await?, shared.clone()).await;
        try_join_all((0..REPLICAS).map(start)).await.unwrap_or_else(|error| panic!("{ttl}: {}", error.chain()));
        let counts = [&shared.counter, &shared.terms, &shared.runs].map(|count| count.load(SeqCst));
        assert_eq!(counts, [2 * REPLICAS, REPLICAS, 1], "with a TTL of {ttl}");
    };
    let all = join_all(["1s", "30s", "5m"].map(run));
    tokio::time::timeout(Duration::from_secs(180), all).await.expect("the replicas finish");
}
