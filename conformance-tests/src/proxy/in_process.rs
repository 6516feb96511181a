//! [`Proxy::carry`]: makes calls through an in-process proxy, which can inject faults.

use super::gateway::REFUSAL;
use super::link::Direction;
use super::{Action, Proxy};
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result};
use futures_util::future::BoxFuture;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;

impl Proxy {
    /// Makes a call, and injects the proxy's faults into it. The proxy's rules are matched against the bytes in
    /// `request`. If no reply arrives in time, the call fails with [`Unavailable`](ErrorKind::Unavailable).
    ///
    /// The future that `call` returns must do nothing until it is polled, because the proxy may start it late.
    ///
    /// The proxy never drops, holds back or repeats an empty `request`. Use an empty request to wait for a
    /// notification. The call then still fails if the proxy cuts its connections.
    ///
    /// # Cancel safety
    /// This method is as cancel-safe as `call`.
    ///
    /// # Errors
    /// Fails if `call` returns an error, or if an injected fault loses the request or the reply.
    pub async fn carry<T: Send + 'static>(
        &self,
        request: &[u8],
        within: Duration,
        call: impl Fn() -> BoxFuture<'static, Result<T>> + Send + Sync,
    ) -> Result<T> {
        let clock = Clock::system();
        let answer_by = clock.now() + within;
        let state = self.link.state();
        if state.cut {
            return Err(refused());
        }
        if state.is_failing_gateway {
            return Err(Error::new(ErrorKind::Unexpected, REFUSAL));
        }
        if clock.timeout_at(answer_by, self.link.passes(Direction::Up, Instant::now())).await.is_none() {
            return Err(no_answer());
        }
        let rule = if request.is_empty() { None } else { self.link.rule_for(request) };
        let Some(rule) = rule else { return self.answered(&clock, answer_by, call()).await };
        match rule.action() {
            Action::Pass => self.answered(&clock, answer_by, call()).await,
            Action::Refuse => {
                rule.trigger();
                Err(refused())
            }
            Action::LoseRequest | Action::CutRequest => {
                rule.trigger();
                Err(reset())
            }
            Action::LoseReply | Action::CutReply => {
                let _lost = call().await;
                rule.trigger();
                Err(reset())
            }
            Action::Stall => {
                let _lost = call().await;
                rule.trigger();
                clock.sleep_until(answer_by).await;
                Err(no_answer())
            }
            Action::Hold => {
                rule.trigger();
                let late = call();
                let (answer, answered) = oneshot::channel();
                tokio::spawn(async move {
                    rule.resumed().await;
                    let output = late.await;
                    rule.answer();
                    // Sending the result fails if the client has given up.
                    let _ = answer.send(output);
                });
                let answered = clock.timeout_at(answer_by, answered).await;
                answered.and_then(std::result::Result::ok).unwrap_or_else(|| Err(no_answer()))
            }
            Action::Twice => {
                let first = call().await;
                let _second = call().await;
                rule.trigger();
                first
            }
        }
    }

    /// Returns the result of the call. Fails if the proxy resets its connections, or holds back the reply for too long.
    async fn answered<T>(&self, clock: &Clock, answer_by: Moment, call: BoxFuture<'static, Result<T>>) -> Result<T> {
        let broken = async {
            loop {
                let state = self.link.until(|state| state.cut || state.is_frozen(Direction::Down)).await;
                if state.cut {
                    return reset();
                }
                let healed = self.link.until(|state| state.cut || !state.is_frozen(Direction::Down));
                match clock.timeout_at(answer_by, healed).await {
                    None => return no_answer(),
                    Some(state) if state.cut => return reset(),
                    Some(_) => {}
                }
            }
        };
        let answer = async {
            let answer = call.await;
            self.link.passes(Direction::Down, Instant::now()).await;
            answer
        };
        let answer = clock.timeout_at(answer_by, answer);
        tokio::select! {
            biased;
            error = broken => Err(error),
            answer = answer => answer.unwrap_or_else(|| Err(no_answer())),
        }
    }
}

fn no_answer() -> Error {
    Error::new(ErrorKind::Unavailable, "no answer in time").with_effect(Effect::Unknown)
}

fn refused() -> Error {
    Error::new(ErrorKind::Unavailable, "the server does not accept connections")
}

fn reset() -> Error {
    Error::new(ErrorKind::Unavailable, "the connection was reset").with_effect(Effect::Unknown)
}
