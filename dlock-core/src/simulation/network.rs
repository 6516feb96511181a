//! [`Link`]: carries the requests of one process to one store, and loses or delays some.

use super::chance::{one_in, up_to};
use crate::{Clock, Effect, Error, ErrorKind, Moment, Result, locked};
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// No request arrives later than this.
pub(super) const LATEST_REQUEST_MILLIS: u64 = 4_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Condition {
    #[default]
    Healthy,
    /// One request in five loses its reply, or arrives late.
    Lossy,
    Refusing,
    Silent,
    /// The store answers with an error that does not look temporary.
    Maintenance,
    /// The next write arrives, but the link is silent from then on.
    AboutToBreak,
}

/// Clones refer to the same link.
#[derive(Clone, Debug)]
pub(super) struct Link {
    pub(super) clock: Clock,
    /// The longest time that a healthy link needs in one direction.
    latency_millis: u64,
    /// The link is healthy again from this moment on.
    condition: Arc<Mutex<(Condition, Moment)>>,
}

impl Link {
    pub(super) fn new(clock: Clock, latency_millis: u64) -> Self {
        Self { clock, latency_millis, condition: Arc::new(Mutex::new((Condition::Healthy, Moment::MIN))) }
    }

    /// Has no effect on the link of a dead process, whose condition lasts for ever.
    pub(super) fn set(&self, condition: Condition, until: Moment) {
        let mut present = locked(&self.condition);
        if present.1 != Moment::MAX {
            *present = (condition, until);
        }
    }

    pub(super) async fn read<T: Send + 'static>(&self, request: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        self.send(false, request).await.map_err(|error| error.with_effect(Effect::NotApplied))
    }

    /// Never returns if the reply is lost without a trace.
    pub(super) async fn write<T: Send + 'static>(&self, request: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        self.send(true, request).await
    }

    async fn send<T: Send + 'static>(&self, is_write: bool, request: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let clock = &self.clock;
        let latency = || up_to(self.latency_millis) + Duration::from_micros(50);
        if one_in(4) {
            clock.sleep(latency()).await;
        }
        let (condition, until) = *locked(&self.condition);
        let answer = match if clock.now() < until { condition } else { Condition::Healthy } {
            Condition::Silent => pending().await,
            Condition::Refusing => Err(Error::new(ErrorKind::Unavailable, "the connection was refused")),
            Condition::Maintenance => Err(Error::new(ErrorKind::Unexpected, "the store is closed for maintenance")),
            Condition::AboutToBreak if is_write => {
                self.set(Condition::Silent, until);
                request();
                pending().await
            }
            Condition::Lossy if one_in(5) => {
                self.deliver_without_reply(request);
                if one_in(2) {
                    pending::<()>().await;
                }
                Err(Error::new(ErrorKind::Unavailable, "the connection was reset").with_effect(Effect::Unknown))
            }
            Condition::Healthy | Condition::Lossy | Condition::AboutToBreak => Ok(request()),
        };
        clock.sleep(latency()).await;
        answer
    }

    fn deliver_without_reply<T: Send + 'static>(&self, request: impl FnOnce() -> T + Send + 'static) {
        let clock = self.clock.clone();
        let arrival = clock.now() + if one_in(2) { up_to(LATEST_REQUEST_MILLIS) } else { Duration::ZERO };
        tokio::spawn(async move {
            clock.sleep_until(arrival).await;
            request();
        });
    }
}
