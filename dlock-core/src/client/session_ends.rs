//! Tests what a holder is told if its session ends while the release is being repeated (rule K4).

use crate::session::{EntryMetadata, Queue, QueueEntry, SessionBackend, SessionStore, TryEnqueue};
use crate::{
    Capabilities, Clock, Error, ErrorKind, HolderId, Lifetime, LockBackend, LockInfo, LockKey, Locks, LostCause,
    Request, Result, StoreUrl,
};
use async_trait::async_trait;
use futures_core::future::BoxFuture;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// Grants every lock and answers keep-alives, but fails all other requests about entries.
#[derive(Clone, Debug, Default)]
struct HalfDown {
    session_ended: CancellationToken,
}

fn down<T>() -> Result<T> {
    Err(Error::new(ErrorKind::Unavailable, "the store has no leader"))
}

#[async_trait]
impl SessionStore for HalfDown {
    type Session = ();

    const NAME: &'static str = "half-down";

    const CAPABILITIES: Capabilities =
        Capabilities { lifetime: Lifetime::Session, ..crate::memory::Memory::CAPABILITIES };

    async fn connect(_: &StoreUrl) -> Result<Self> {
        down()
    }

    async fn open(&self, ttl: Duration) -> Result<((), Duration)> {
        Ok(((), ttl))
    }

    async fn keep_alive(&self, (): &()) -> Result<()> {
        Ok(())
    }

    async fn ended(&self, (): &()) {
        self.session_ended.cancelled().await;
    }

    async fn end(&self, (): &()) -> Result<()> {
        Ok(())
    }

    async fn try_enqueue(&self, (): &(), request: &Request, _: bool) -> Result<TryEnqueue> {
        let metadata = EntryMetadata::read(&EntryMetadata::write(request));
        let name = request.holder().to_string();
        Ok(TryEnqueue::Holds(QueueEntry {
            name,
            id: request.holder(),
            mode: request.mode(),
            revision: Some(1),
            metadata,
        }))
    }

    async fn entries(&self, (): &()) -> Result<Vec<QueueEntry>> {
        down()
    }

    async fn enqueue(&self, (): &(), _: &Request, _: bool) -> Result<(QueueEntry, Queue)> {
        down()
    }

    async fn queue(&self, (): &(), _: &LockKey) -> Result<Queue> {
        down()
    }

    async fn watch(
        &self,
        (): &(),
        _: &LockKey,
        _: &Queue,
        _: &[QueueEntry],
    ) -> Result<(BoxFuture<'static, ()>, Option<Queue>)> {
        down()
    }

    async fn delete(&self, (): &(), _: &QueueEntry) -> Result<bool> {
        down()
    }

    async fn withdraw(&self, (): &(), _: &Request) -> Result<()> {
        down()
    }

    async fn inspect(&self, _: Option<&()>, _: &LockKey) -> Result<LockInfo> {
        down()
    }

    async fn keys(&self, _: Option<&()>, _: &str) -> Result<Vec<LockKey>> {
        down()
    }

    async fn break_lock(&self, _: Option<&()>, _: &LockKey, _: &HolderId) -> Result<bool> {
        down()
    }
}

#[tokio::test(start_paused = true)]
async fn finished_body_is_not_lost_if_the_client_itself_ends_the_session() {
    let seconds = Duration::from_secs;
    for (ended_by, loss) in [("clean-up", None), ("close", None), ("store", Some(LostCause::SessionEnded))] {
        let clock = Clock::manual();
        let store = HalfDown::default();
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
                (570, "store") => store.session_ended.cancel(),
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
