//! Tests what a holder is told if its session ends while the release is being repeated (rule K4).

use crate::session::SessionBackend;
use crate::session::fake_store::{FakeStore, Op};
use crate::{Clock, ErrorKind, LockBackend, Locks, LostCause};
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn finished_body_is_not_lost_if_the_client_itself_ends_the_session() {
    let seconds = Duration::from_secs;
    for (ended_by, loss) in [("clean-up", None), ("close", None), ("store", Some(LostCause::SessionEnded))] {
        let clock = Clock::manual();
        let store = FakeStore::new();
        store.fail(&[Op::Delete, Op::Read, Op::Inspect], ErrorKind::Unavailable);
        let backend = SessionBackend::new(store.clone(), clock.clone(), seconds(20));
        let locks = Locks::builder(std::sync::Arc::new(backend.clone())).op_timeout(seconds(20)).build().unwrap();
        let guard = locks.lock("k").ttl(seconds(30)).try_acquire().await.unwrap().unwrap();
        let held = guard.held();
        // The clean-up begins after one TTL, and gives the session up after another one.
        let run = tokio::spawn(guard.run({
            let clock = clock.clone();
            move |_| async move { clock.sleep(seconds(55)).await }
        }));
        for tenth in 0..650 {
            match (tenth, ended_by) {
                (570, "close") => backend.close().await.unwrap(),
                (570, "store") => store.change(|state| state.end_session(state.entries[0].0)),
                _ => {}
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
            clock.advance(seconds(1) / 10);
            assert!(tenth != 560 || (!held.is_valid() && !run.is_finished()), "the release must be in progress");
        }
        assert!(run.is_finished(), "{ended_by}: the session has not ended");
        let finished = run.await.unwrap().unwrap();
        assert_eq!(finished.loss.and_then(|loss| loss.lost_cause()), loss, "{ended_by}");
    }
}
