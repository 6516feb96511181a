//! [`Pause`]: a server that has just started or taken over grants no lock, because it may lack leases whose holders
//! don't know that yet (rule D12).
//!
//! A server does not report when it was promoted, or when it finished loading its data. So the first client waits for
//! the whole pause, and then leaves a mark for later clients. The mark is a script that does nothing. Unlike a key, it
//! needs no further permission, counts for all databases and slots, and ends with the server's process.

use super::link::Link;
use crate::error::{is_cluster_down, is_passing_refusal};
use crate::protocol::server_info::Info;
use dlock_core::__private::Risk;
use dlock_core::{Effect, Error, ErrorKind, Moment};
use redis::{RedisError, RedisResult, Script};
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio_util::task::AbortOnDropHandle;

/// How long a holder needs to learn that a server which serves again has lost its lease (rule D9).
pub(super) const NOTICE: Duration = Duration::from_secs(2);
/// Even a slow server loads its data within this time, plus a second per [`MEGABYTE`].
const SLOWEST_LOAD: Duration = Duration::from_secs(60);
const MEGABYTE: u64 = 1_000_000;
/// A primary of a cluster refuses all requests for at least this long after its start.
const CLUSTER_DELAY: Duration = Duration::from_secs(2);

/// One period in which one process is a primary. Without `INFO`, all fields are `None`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Term {
    run_id: Option<String>,
    /// The replication id that the server has chosen at its last promotion.
    promotion: Option<String>,
    /// The least time for which the process has been running.
    uptime: Option<Duration>,
    /// The most of that time in which it may have been loading, or waiting for the rest of its cluster.
    loading: Duration,
}

impl Term {
    pub(super) fn of(info: &Info) -> Self {
        let is_promoted = info.get::<i64>("second_repl_offset").is_some_and(|offset| offset >= 0);
        let log = info.get::<u64>("aof_current_size").unwrap_or(0);
        let has_loaded = info.get::<u64>("rdb_last_load_keys_loaded") != Some(0) || log > MEGABYTE;
        let is_in_cluster = info.get::<u8>("cluster_enabled") == Some(1);
        let size = info.get("used_memory").unwrap_or(0).max(log);
        let loading = match info.get("loading") {
            Some(1_u8) => Duration::MAX,
            _ if has_loaded || is_in_cluster => SLOWEST_LOAD + Duration::from_secs(size / MEGABYTE),
            _ => Duration::ZERO,
        };
        Self {
            run_id: info.get("run_id"),
            promotion: if is_promoted { info.get("master_replid") } else { None },
            // The server subtracts whole seconds, so it may report almost one too many.
            uptime: info.get("uptime_in_seconds").map(|seconds: u64| Duration::from_secs(seconds.saturating_sub(1))),
            loading,
        }
    }

    fn has_same_process(&self, other: &Self) -> bool {
        self.run_id.is_some() && self.run_id == other.run_id
    }

    /// This text is part of the stored format.
    fn mark(&self) -> String {
        let [run_id, promotion] = [&self.run_id, &self.promotion].map(|id| id.as_deref().unwrap_or_default());
        format!("return 'dlock grants {run_id} {promotion}'")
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
        let (cause, left) = if term.promotion.is_some() && !context.protections.accepts_failover {
            (Risk::Failover, NOTICE)
        } else if context.protections.accepts_restart {
            return Self::None;
        } else {
            (Risk::Restart, left_after(term.uptime.unwrap_or_default().saturating_sub(term.loading)))
        };
        if left.is_zero() {
            return Self::None;
        }
        let mut exists = redis::cmd("SCRIPT");
        exists.arg("EXISTS").arg(Script::new(&term.mark()).get_hash());
        let left = match exists.query_async(&mut link.connection()).await {
            Ok((true,)) => Duration::ZERO,
            Ok((false,)) if link.is_cluster() => match probe(link).await {
                Err(error) if is_cluster_down(&error) => return Self::Unknown(error),
                Err(error) if error.code() == Some("NOPERM") && cause == Risk::Restart => {
                    left + CLUSTER_DELAY.saturating_sub(term.uptime.unwrap_or_default())
                }
                _ => left,
            },
            Ok((false,)) => left,
            Err(error) if is_passing_refusal(&error) => return Self::Unknown(error),
            // No client of this user will ever see a mark, so it waits only for what it can tell by itself.
            Err(_) => left_after(term.uptime.unwrap_or(NOTICE)),
        };
        if left.is_zero() { Self::None } else { Self::Until(context.clock.now() + left, cause) }
    }

    /// Whether a grant can be requested at this moment.
    pub(super) fn is_over(&self, now: Moment) -> bool {
        match self {
            Self::None => true,
            Self::Until(end, _) => *end <= now,
            Self::Unknown(_) => false,
        }
    }

    /// Starts a task that leaves the mark when the pause ends.
    pub(super) fn mark_later(&self, link: &Link) -> Option<AbortOnDropHandle<()>> {
        let Self::Until(end, cause) = *self else { return None };
        // This client has not waited for the promotion, which other clients may want to do.
        if cause == Risk::Restart && link.term.promotion.is_some() {
            return None;
        }
        let clock = link.context.clock.clone();
        let mark = Script::new(&link.term.mark());
        let mut connection = link.connection();
        Some(AbortOnDropHandle::new(tokio::spawn(async move {
            clock.sleep_until(end).await;
            if let Err(error) = mark.load_async(&mut connection).await {
                tracing::debug!(%error, "could not mark the end of the pause, so the next client waits too");
            }
        })))
    }
}

/// Sends a write for a key that never exists. A node that refuses it also refuses the holders' renewals.
async fn probe(link: &Link) -> RedisResult<()> {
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
            return Err(Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied));
        }
        clock.sleep_until(end).await;
        Ok(())
    }
}
