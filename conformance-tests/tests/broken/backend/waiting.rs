//! Wrong ways to wait for a lock.

use super::{Backend, Flaw};
use dlock_core::backend::record::RecordBackend;
use dlock_core::backend::{Attempt, LockBackend, Request};
use dlock_core::{Error, ErrorKind, LockInfo, Mode, Result};
use futures_util::FutureExt;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Waker};
use std::time::Duration;

impl Backend {
    /// Tries to acquire the lock every three seconds, without a queue entry.
    async fn poll(&self, request: &Request) -> Result<Attempt> {
        let is_reported = !self.has(Flaw::WaitNotReported);
        let pause = Duration::from_millis(if is_reported { 3_000 } else { 20 });
        let clock = self.clock();
        loop {
            let attempt = self.inner.try_acquire(&self.request(request)).await?;
            if matches!(attempt, Attempt::Acquired(_)) || request.cancel().is_fired() {
                return Ok(attempt);
            }
            if is_reported {
                request.report_queued(None);
            }
            tokio::select! {
                () = request.cancel().fired() => {}
                () = clock.sleep(pause) => {}
            }
        }
    }

    /// Waits in a separate task that ignores cancellation.
    async fn wait_without_cancel(&self, request: &Request) -> Result<Attempt> {
        let inner = self.inner.clone();
        let deaf = self.request(request).without_cancel();
        let mut waiting = tokio::spawn(async move { inner.acquire(&deaf).await });
        tokio::select! {
            attempt = &mut waiting => attempt.unwrap(),
            () = request.cancel().fired() => {
                if self.has(Flaw::WaiterLeftBehind) {
                    waiting.abort();
                }
                Ok(Attempt::Held(LockInfo::free(request.key().clone())))
            }
        }
    }

    /// Waits for the lock, but keeps the waker from the first poll and ignores later ones.
    async fn wait_for_first_poller(&self, request: &Request) -> Result<Attempt> {
        let inner = self.inner.clone();
        let request = self.request(request);
        let mut waiting = tokio::spawn(async move { inner.acquire(&request).await });
        let mut first: Option<Waker> = None;
        let waited = poll_fn(move |context| {
            let first = first.get_or_insert_with(|| context.waker().clone());
            Pin::new(&mut waiting).poll(&mut Context::from_waker(first))
        });
        waited.await.unwrap()
    }

    pub(super) async fn wait_at_most(&self, limit: Duration, request: &Request) -> Result<Attempt> {
        let timed_out = || Err(Error::new(ErrorKind::Unavailable, "the read timed out"));
        tokio::time::timeout(limit, self.inner.acquire(&self.request(request))).await.unwrap_or_else(|_| timed_out())
    }

    pub(super) async fn wait(&self, request: &Request) -> Result<Attempt> {
        let sent = self.request(request);
        match self.flaw {
            Some(Flaw::NeverWoken | Flaw::WaitNotReported) => self.poll(request).await,
            Some(Flaw::PermitWakeLost) if matches!(request.mode(), Mode::Permit { .. }) => self.poll(request).await,
            Some(Flaw::WaiterLeftBehind | Flaw::LockLeftWhenCancelled) => self.wait_without_cancel(request).await,
            Some(Flaw::WakesFirstPoller) => self.wait_for_first_poller(request).await,
            Some(Flaw::WaitEndsWithOpTimeout) => self.wait_at_most(request.op_timeout(), request).await,
            Some(Flaw::WaitEndsAfterTenSeconds) => self.wait_at_most(Duration::from_secs(10), request).await,
            Some(Flaw::BlocksTheThread) => {
                for _ in 0..1_200 {
                    let attempt = self.inner.try_acquire(&sent).await?;
                    if matches!(attempt, Attempt::Acquired(_)) {
                        return Ok(attempt);
                    }
                    std::thread::sleep(Duration::from_millis(10));
                }
                Err(Error::new(ErrorKind::Unavailable, "the lock is held"))
            }
            Some(Flaw::CancelClosesTheConnection) => {
                let mut closed = std::pin::pin!(self.connection_closed.notified());
                closed.as_mut().enable();
                tokio::select! {
                    biased;
                    () = request.cancel().fired() => {
                        self.connection_closed.notify_waiters();
                        self.inner.acquire(&sent).await
                    }
                    () = closed => Err(Error::new(ErrorKind::Unavailable, "the connection was closed")),
                    attempt = self.inner.acquire(&sent) => attempt,
                }
            }
            Some(Flaw::WaitsUseUpConnections | Flaw::WaiterKeepsOneOfTenConnections) => {
                let _connection = self.connections.take(self.clock().now() + request.op_timeout()).await?;
                self.inner.acquire(&sent).await
            }
            Some(Flaw::AcquireHidesOutages) => loop {
                match self.inner.acquire(&sent).await {
                    Err(_) if !request.cancel().is_fired() => self.clock().sleep(Duration::from_millis(20)).await,
                    answer => return answer,
                }
            },
            Some(Flaw::RetryMovesToTheEnd) => {
                let answer = self.inner.acquire(&sent).await;
                if answer.is_err() {
                    RecordBackend::with_store(self.store.connect()).withdraw(&sent).await?;
                }
                answer
            }
            Some(Flaw::PermitNoticedLate) => {
                let answer = self.inner.acquire(&sent).await;
                self.clock().sleep(Duration::from_secs(3)).await;
                answer
            }
            Some(Flaw::SleepsAfterARestart) => {
                let answer = self.inner.acquire(&sent).await;
                if self.was_restarted() {
                    self.clock().sleep(Duration::from_secs(8)).await;
                }
                answer
            }
            Some(Flaw::OutageIsPermanent) => {
                if self.has_failed.load(Ordering::SeqCst) {
                    return Err(Error::new(ErrorKind::Unexpected, "the client could not connect again"));
                }
                let answer = self.inner.acquire(&sent).await;
                self.has_failed.fetch_or(answer.is_err(), Ordering::SeqCst);
                answer
            }
            Some(Flaw::SleepsAfterAnOutage) => {
                if self.has_failed.load(Ordering::SeqCst) {
                    self.clock().sleep(Duration::from_secs(8)).await;
                }
                let answer = self.inner.acquire(&sent).await;
                self.has_failed.fetch_or(answer.is_err(), Ordering::SeqCst);
                answer
            }
            Some(Flaw::FailureEndsNotifications) if self.has_failed.load(Ordering::SeqCst) => {
                let answer = self.inner.acquire(&sent).await;
                self.clock().sleep(Duration::from_secs(3)).await;
                answer
            }
            Some(Flaw::CancelledWaitEndsNotifications) => {
                if self.has_failed.load(Ordering::SeqCst) {
                    return self.poll(request).await;
                }
                let answer = self.inner.acquire(&sent).await;
                self.has_failed.fetch_or(matches!(answer, Ok(Attempt::Held(_))), Ordering::SeqCst);
                answer
            }
            Some(Flaw::QueuedReportedOnce) => {
                let answer = if self.has_failed.load(Ordering::SeqCst) {
                    // Use a new `Request`, so that dlock-core never learns that the store has confirmed the queue
                    // entry.
                    let unknown = Request::new(sent.key().clone()).with_ttl(sent.ttl());
                    self.inner.acquire(&unknown.with_op_timeout(sent.op_timeout())).await
                } else {
                    self.inner.acquire(&sent).await
                };
                self.has_failed.fetch_or(answer.is_err(), Ordering::SeqCst);
                answer
            }
            Some(Flaw::SecondErrorHidesTheFirst) => {
                let answer = self.inner.acquire(&sent).await;
                if !answer.as_ref().is_err_and(Error::is_retryable) {
                    return answer;
                }
                self.clock().sleep(Duration::from_millis(20)).await;
                self.inner.acquire(&sent).await
            }
            Some(Flaw::LateGrantBelieved) => {
                self.push_grants(request);
                tokio::select! {
                    biased;
                    () = self.pushed.notified() => Ok(self.pretend(request).await),
                    attempt = self.inner.acquire(&sent) => attempt,
                }
            }
            _ => self.inner.acquire(&sent).await,
        }
    }

    /// Sends a notification through the proxy when the waiter has acquired the lock.
    fn push_grants(&self, request: &Request) {
        let direct = RecordBackend::with_store(self.store.connect());
        let key = request.key().clone();
        let holder = request.holder();
        if !self.own.lock().unwrap().insert(holder.clone()) {
            return;
        }
        let proxy = self.proxy.clone();
        let pushed = self.pushed.clone();
        let clock = self.clock();
        tokio::spawn(async move {
            while !direct.inspect(&key).await.unwrap().holders.iter().any(|other| other.id == holder) {
                clock.sleep(Duration::from_millis(5)).await;
            }
            let limit = Duration::from_secs(30);
            let message = async { proxy?.carry(b"message", limit, || async { Ok(()) }.boxed()).await.ok() };
            if message.await.is_some() {
                pushed.notify_one();
            }
        });
    }
}
