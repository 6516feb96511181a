//! Distant clients of a busy key, on the stores that have inboxes.

use dlock_fixtures::{Relay, Store};
use dlocks::Lock;
use std::time::Duration;
use tokio::time::sleep;

const TIME: Duration = Duration::from_secs(120);

async fn permit(url: &str) -> Lock {
    dlocks::connect(url).await.unwrap().lock("busy").permits(50).wait_at_most(Duration::from_secs(10))
}

/// Makes a call after each pause, for [`TIME`].
async fn call_often(lock: Lock, pause: Duration) {
    let calls = async {
        loop {
            lock.run(async |_| sleep(Duration::from_millis(50)).await).await.unwrap();
            sleep(pause.mul_f64(rand::random_range(0.5..1.5))).await;
        }
    };
    let _: Result<(), _> = tokio::time::timeout(TIME, calls).await;
}

fn distant_clients_get_and_keep_permits(store: &str) {
    let (server, url) = Store::named(store).unwrap().start();
    let [near, distant, remote] = [4, 70, 150].map(|millis| Relay::slow(server.port(), Duration::from_millis(millis)));
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let mut callers = tokio::task::JoinSet::new();
        for _ in 0..4 {
            callers.spawn(call_often(permit(&near.url(&url)).await, Duration::from_millis(30)));
        }
        let mut guards = Vec::new();
        for relay in [distant, remote] {
            guards.push(permit(&relay.url(&url)).await.acquire().await.unwrap());
            callers.spawn(call_often(permit(&relay.url(&url)).await, Duration::from_secs(1)));
        }
        callers.join_all().await;
        for guard in guards {
            guard.release().await.unwrap();
        }
    });
}

#[test]
#[ignore = "full: the clients keep their permits for two minutes"]
fn on_dynamodb() {
    distant_clients_get_and_keep_permits("dynamo");
}

#[test]
#[ignore = "full: the clients keep their permits for two minutes"]
fn on_postgres() {
    distant_clients_get_and_keep_permits("postgres");
}

#[test]
#[ignore = "full: the clients keep their permits for two minutes"]
fn on_mariadb() {
    distant_clients_get_and_keep_permits("mariadb");
}
