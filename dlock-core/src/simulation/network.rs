//! [`Link`]: carries the requests of one process to one store, and loses or delays some.

use super::chance::{one_in, pick, up_to};
use super::hosts::Host;
use crate::{Clock, Effect, Error, ErrorKind, Moment, Result, locked};
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// How much trouble one lost request counts as. The rules add the time until its sender gives up.
const ONE_LOSS: Duration = Duration::from_millis(1);

pub(super) const LONGEST_DENIAL: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Condition {
    #[default]
    Healthy,
    /// One request in five loses its reply, or arrives late.
    Lossy,
    /// The next request is lost without a trace.
    LosesOne,
    /// Requests and replies take up to some seconds.
    Slow,
    /// Each reply takes this long.
    Lagging(Duration),
    /// The store serves one request after another from all such links, and needs this long for each.
    Overloaded(Duration),
    Refusing,
    /// The store carries out each request, but the connection is reset before the reply.
    Resetting,
    Silent,
    /// The store answers with an error that no backend knows.
    Maintenance,
    /// The store answers with an error that looks final, for [`LONGEST_DENIAL`] at most.
    Denying,
    /// One of the next writes is sent, but the link is silent from then on.
    AboutToBreak,
    /// The process is paused just before or after one of its next writes.
    AboutToPause,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Delays {
    /// The longest time that a healthy link needs in one direction.
    pub(super) latency_millis: u64,
    /// No request arrives later than this.
    pub(super) latest_millis: u64,
}

/// Clones refer to the same link.
#[derive(Clone, Debug)]
pub(super) struct Link {
    process: Arc<Host>,
    /// Delivers the late requests, even if their process is paused or gone.
    network: Arc<Host>,
    delays: Delays,
    /// The link is healthy again from this moment on.
    condition: Arc<Mutex<(Condition, Moment)>>,
}

impl Link {
    pub(super) fn new(process: Arc<Host>, network: Arc<Host>, delays: Delays) -> Self {
        Self { process, network, delays, condition: Arc::new(Mutex::new((Condition::Healthy, Moment::MIN))) }
    }

    pub(super) fn clock(&self) -> &Clock {
        &self.process.clock
    }

    pub(super) fn network(&self) -> &Arc<Host> {
        &self.network
    }

    /// Has no effect on the link of a dead process, whose condition lasts for ever.
    pub(super) fn set(&self, condition: Condition, until: Moment) {
        let mut present = locked(&self.condition);
        if present.1 != Moment::MAX {
            let until =
                if condition == Condition::Denying { until.min(self.clock().now() + LONGEST_DENIAL) } else { until };
            *present = (condition, until);
            if ![Condition::LosesOne, Condition::AboutToBreak, Condition::AboutToPause].contains(&condition) {
                self.process.add_trouble(self.clock().now()..until);
            }
        }
    }

    pub(super) fn is_healthy(&self) -> bool {
        self.clock().now() >= locked(&self.condition).1
    }

    pub(super) async fn read<T: Send + 'static>(&self, request: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        self.send(false, request).await.map_err(|error| error.with_effect(Effect::NotApplied))
    }

    /// Never returns if the reply is lost without a trace.
    pub(super) async fn write<T: Send + 'static>(&self, request: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        self.send(true, request).await
    }

    async fn send<T: Send + 'static>(&self, is_write: bool, request: impl FnOnce() -> T + Send + 'static) -> Result<T> {
        let clock = self.clock();
        let latency = || up_to(self.delays.latency_millis) + Duration::from_micros(50);
        if one_in(4) {
            clock.sleep(latency()).await;
        }
        let (condition, until) = *locked(&self.condition);
        let answer = match if clock.now() < until { condition } else { Condition::Healthy } {
            Condition::Silent => pending().await,
            Condition::LosesOne => {
                self.process.add_trouble(clock.now()..clock.now() + ONE_LOSS);
                *locked(&self.condition) = (Condition::Healthy, Moment::MIN);
                pending().await
            }
            Condition::Refusing => Err(Error::new(ErrorKind::Unavailable, "the connection was refused")),
            Condition::Maintenance => Err(Error::new(ErrorKind::Unexpected, "the store is closed for maintenance")),
            Condition::Denying => Err(Error::new(ErrorKind::Unauthorized, "the user lacks a right")),
            Condition::AboutToBreak if is_write && one_in(2) => {
                self.set(Condition::Silent, until);
                self.deliver(self.lateness(), request);
                pending().await
            }
            Condition::AboutToPause if is_write && one_in(2) => {
                self.process.pause(clock.now()..until);
                if one_in(3) {
                    clock.sleep(latency()).await;
                }
                Ok(request())
            }
            Condition::Lossy if one_in(5) => {
                self.deliver(self.lateness(), request);
                if one_in(2) {
                    pending::<()>().await;
                }
                Err(reset())
            }
            Condition::Resetting => {
                request();
                Err(reset())
            }
            Condition::Lagging(delay) => {
                let answer = request();
                clock.sleep(delay).await;
                Ok(answer)
            }
            Condition::Overloaded(each) => {
                let served = {
                    let mut busy_until = locked(&self.network.busy_until);
                    *busy_until = clock.now().max(*busy_until) + each;
                    *busy_until
                };
                Ok(self.answer_after(served.since(clock.now()), request).await)
            }
            Condition::Slow => {
                let slowness = || up_to(pick(&[1, 400, 1_000, 3_000]));
                let answer = self.answer_after(slowness() / 2, request).await;
                clock.sleep(slowness()).await;
                Ok(answer)
            }
            Condition::Healthy | Condition::Lossy | Condition::AboutToBreak | Condition::AboutToPause => Ok(request()),
        };
        clock.sleep(latency()).await;
        answer
    }

    async fn answer_after<T: Send + 'static>(&self, time: Duration, request: impl FnOnce() -> T + Send + 'static) -> T {
        let (sender, reply) = tokio::sync::oneshot::channel();
        self.deliver(time, move || drop(sender.send(request())));
        let Ok(answer) = reply.await else { pending().await };
        answer
    }

    fn lateness(&self) -> Duration {
        if one_in(2) { up_to(self.delays.latest_millis) } else { Duration::ZERO }
    }

    /// The request arrives whether or not its sender still waits.
    pub(super) fn deliver<T: Send + 'static>(&self, after: Duration, request: impl FnOnce() -> T + Send + 'static) {
        let clock = self.network.clock.clone();
        let arrival = clock.now() + after;
        self.network.runtime.spawn(async move {
            clock.sleep_until(arrival).await;
            request();
        });
    }
}

fn reset() -> Error {
    Error::new(ErrorKind::Unavailable, "the connection was reset").with_effect(Effect::Unknown)
}
