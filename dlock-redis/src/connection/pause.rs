//! [`Pause`]: a server that has just started or taken over grants no lock, because it may lack leases whose holders
//! don't know that yet (rule D12).
//!
//! A server does not report when it was promoted, when it finished loading its data, or when its address began to lead
//! to it. So the pause begins with the first client's arrival, and [`Marks`] tell later clients of that.

use super::link::Link;
use super::marks::{Marks, Progress};
use crate::error::{is_cluster_down, is_passing_refusal};
use crate::protocol::server_info::Info;
use dlock_core::__private::Risk;
use dlock_core::{Effect, Error, ErrorKind, Moment};
use redis::{RedisError, RedisResult};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// How long a holder needs to learn that a server which serves again has lost its lease (rule D9).
pub(super) const NOTICE: Duration = Duration::from_secs(2);
/// Even a slow server loads its data and passes its readiness probe within this time, plus a second per [`MEGABYTE`].
const SLOWEST_START: Duration = Duration::from_secs(60);
const MEGABYTE: u64 = 1_000_000;
/// A primary of a cluster refuses all requests for at least this long after its start.
pub(super) const CLUSTER_DELAY: Duration = Duration::from_secs(2);

/// One period in which one process is a primary. Without `INFO`, all fields are `None`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Term {
    run_id: Option<String>,
    /// The replication id that the server has chosen at its last promotion.
    promotion: Option<String>,
    /// The least time for which the process has been running.
    uptime: Option<Duration>,
    /// The most of that time in which it may not have served its holders yet.
    starting: Duration,
}

impl Term {
    /// For a client that accepts failovers, a promotion begins no new term.
    pub(super) fn of(info: &Info, accepts_failover: bool) -> Self {
        let is_promoted = info.get::<i64>("second_repl_offset").is_some_and(|offset| offset >= 0);
        let size = info.get::<u64>("used_memory").max(info.get("aof_current_size")).unwrap_or(0);
        let is_loading = info.get::<u8>("loading") == Some(1);
        Self {
            run_id: info.get("run_id"),
            promotion: if is_promoted && !accepts_failover { info.get("master_replid") } else { None },
            // The server subtracts whole seconds, so it may report almost one too many.
            uptime: info.get("uptime_in_seconds").map(|seconds: u64| Duration::from_secs(seconds.saturating_sub(1))),
            starting: if is_loading { Duration::MAX } else { SLOWEST_START + Duration::from_secs(size / MEGABYTE) },
        }
    }

    fn has_same_process(&self, other: &Self) -> bool {
        self.run_id.is_some() && self.run_id == other.run_id
    }

    fn marks(&self) -> Marks {
        let [run_id, promotion] = [&self.run_id, &self.promotion].map(|id| id.as_deref().unwrap_or_default());
        Marks::new(run_id, promotion)
    }
}

#[derive(Clone, Debug)]
pub(crate) enum Pause {
    None,
    /// The risk is the pause's cause.
    Until(Moment, Risk),
    /// The server was loading or blocked, or its cluster was down, so only a new connection can tell.
    Unknown(RedisError),
}

impl Pause {
    /// `last` belongs to the node's previous connection.
    pub(super) async fn find(link: &Link, last: Option<(Term, Self)>) -> Self {
        let Link { context, term, .. } = link;
        if context.is_read_only || link.server.is_replica {
            return Self::None;
        }
        let is_other_process = last.as_ref().is_some_and(|(last, _)| !last.has_same_process(term));
        if let Some((last, pause @ (Self::None | Self::Until(..)))) = last
            && !is_other_process
            && last.promotion == term.promotion
        {
            return pause;
        }
        let left_after = |served| if is_other_process { NOTICE } else { NOTICE.saturating_sub(served) };
        let (cause, left) = if term.promotion.is_some() {
            (Risk::Failover, NOTICE)
        } else if context.protections.accepts_restart {
            return Self::None;
        } else {
            (Risk::Restart, left_after(term.uptime.unwrap_or_default().saturating_sub(term.starting)))
        };
        if left.is_zero() {
            return Self::None;
        }
        let marks = term.marks();
        let has_begun = match marks.read(link.connection()).await {
            Ok(Progress::Over) => return Self::None,
            Ok(progress) => progress == Progress::Begun,
            Err(error) if is_passing_refusal(&error) => return Self::Unknown(error),
            // No client of this user will ever see a mark, so it waits only for what it can tell by itself.
            Err(_) => {
                let left = left_after(term.uptime.unwrap_or(NOTICE));
                return if left.is_zero() { Self::None } else { Self::Until(context.clock.now() + left, cause) };
            }
        };
        let serves_in = match probe(link).await {
            Err(error) if is_cluster_down(&error) => return Self::Unknown(error),
            Err(error) if error.code() == Some("NOPERM") && cause == Risk::Restart => {
                CLUSTER_DELAY.saturating_sub(term.uptime.unwrap_or_default())
            }
            _ => Duration::ZERO,
        };
        let own_end = context.clock.now() + serves_in + left;
        let shared_end = if has_begun {
            marks.find_end(link.connection(), &context.clock).await
        } else {
            marks.begin(link.connection(), serves_in).await.map(|()| own_end)
        };
        let shared_end = shared_end.inspect_err(|error| tracing::debug!(%error, "could not share the pause"));
        Self::Until(own_end.min(shared_end.unwrap_or(own_end)), cause)
    }

    /// Whether a grant can be requested at this moment.
    pub(super) fn is_over(&self, now: Moment) -> bool {
        match self {
            Self::None => true,
            Self::Until(end, _) => *end <= now,
            Self::Unknown(_) => false,
        }
    }

    /// Starts a task that marks the end of the pause, which saves later clients two round trips.
    pub(super) fn mark_later(&self, link: &Link) -> Option<AbortOnDropHandle<()>> {
        let Self::Until(end, _) = *self else { return None };
        let clock = link.context.clock.clone();
        let marks = link.term.marks();
        let connection = link.connection();
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            clock.sleep_until(end).await;
            if let Err(error) = marks.end(connection).await {
                tracing::debug!(%error, "could not mark the end of the pause");
            }
        })))
    }
}

/// Sends a cluster's node a write for a key that never exists. A node that refuses it also refuses the holders'
/// renewals.
async fn probe(link: &Link) -> RedisResult<()> {
    if !link.is_cluster() {
        return Ok(());
    }
    redis::cmd("DEL").arg(&link.context.channel).exec_async(&mut link.connection()).await
}

impl Link {
    /// Waits until the server may grant locks. Fails at once if the pause outlasts `answer_by`.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(super) async fn wait_out_pause(&self, answer_by: Moment) -> Result<(), Error> {
        let clock = &self.context.clock;
        let Pause::Until(end, cause) = self.pause else { return Ok(()) };
        if end <= clock.now() {
            return Ok(());
        }
        let event = if cause == Risk::Restart { "started" } else { "taken over" };
        let message = format!(
            "the Redis server may have just {event}, so it grants no lock for about 2 s, in which earlier holders \
             learn of their loss; wait, or accept that risk with {}",
            cause.setting()
        );
        if !self.has_reported_pause.swap(true, Ordering::Relaxed) {
            tracing::warn!("{message}");
        }
        if end >= answer_by {
            return Err(Error::new(ErrorKind::Unavailable, message)
                .with_effect(Effect::NotApplied)
                .with_pause_until(end));
        }
        clock.sleep_until(end).await;
        Ok(())
    }
}
