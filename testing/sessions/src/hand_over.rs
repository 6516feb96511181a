//! When a store may prove a hand-over (rule Q2).

use dlock_core::session::SessionStore;
use dlock_core::{LockKey, Request};
use std::time::Duration;
use tokio::time::timeout;

const LIMIT: Duration = Duration::from_secs(30);

#[derive(Clone, Copy, Debug)]
enum BeforeTheRelease {
    Nothing,
    WaiterIsBroken,
    ConnectionIsLost,
}

/// The holder uses `url`. The waiter uses `relayed_url`, which `disconnect` turns off and on.
#[allow(clippy::future_not_send, reason = "a test awaits it")]
pub async fn proofs<S: SessionStore>(url: &str, relayed_url: &str, disconnect: impl Fn(bool)) {
    let holder = S::connect(&url.parse().unwrap()).await.unwrap();
    let waiter = S::connect(&relayed_url.parse().unwrap()).await.unwrap();
    let (of_holder, _) = holder.open(LIMIT).await.unwrap();
    let (of_waiter, _) = waiter.open(LIMIT).await.unwrap();
    let is_proved = async |before: BeforeTheRelease| {
        let key = LockKey::new(format!("k{}", rand::random::<u64>())).unwrap();
        let (held, _) = holder.enqueue(&of_holder, &Request::new(key.clone()), false).await.unwrap();
        let (own, queue) = waiter.enqueue(&of_waiter, &Request::new(key.clone()), false).await.unwrap();
        let (proof, latest) = waiter.watch_hand_over(&of_waiter, &key, &queue, &queue.entries[0], &own).await.unwrap();
        assert_eq!(latest.entries, queue.entries);
        match before {
            BeforeTheRelease::Nothing => {}
            BeforeTheRelease::WaiterIsBroken => {
                assert!(holder.break_lock(Some(&of_holder), &key, &own.id).await.unwrap())
            }
            BeforeTheRelease::ConnectionIsLost => {
                disconnect(true);
                let answers =
                    async || matches!(timeout(Duration::from_secs(1), waiter.queue(&of_waiter, &key)).await, Ok(Ok(_)));
                crate::eventually("the waiter is cut off", async || !answers().await).await;
                disconnect(false);
                // The driver may restore its watches on the new connection.
                crate::eventually("the waiter is back", answers).await;
            }
        }
        assert!(holder.delete(&of_holder, &held).await.unwrap());
        // Both events may have arrived when the waiter's task resumes.
        tokio::time::sleep(Duration::from_millis(20)).await;
        timeout(LIMIT, proof).await.expect("the waiter is woken")
    };
    // A store may do without the proof, for example if its event is late.
    crate::eventually("a hand-over is proved", async || is_proved(BeforeTheRelease::Nothing).await).await;
    for before in [BeforeTheRelease::WaiterIsBroken; 5].into_iter().chain([BeforeTheRelease::ConnectionIsLost]) {
        assert!(!is_proved(before).await, "{before:?}");
    }
}
