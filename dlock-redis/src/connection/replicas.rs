//! [`Replicas`]: without `wait_replicas`, a write counts if all replicas have it, or if no failover is coming (rule
//! D11).
//!
//! A primary can't tell whether a replica hangs, or whether it is cut off itself. Those that would replace it can.

use super::link::Link;
use crate::error::{cut_off, cut_off_because};
use crate::protocol::server_info::Info;
use crate::topology::address::Address;
use async_trait::async_trait;
use dlock_core::Moment;
use dlock_core::backend::locked;
use redis::RedisResult;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// A witness must have heard the primary at most this long before a write. Sentinels ping once a second, and the client
/// asks them once a second.
const HEARD: Duration = Duration::from_secs(3);
/// How long the client ignores `INFO` after a `WAIT` has failed, because a replica that lags still seems to follow.
const AFTER_SHORTFALL: Duration = Duration::from_secs(10);

/// The Sentinels, or the other primaries of a cluster.
#[async_trait]
pub(crate) trait Witness: Send + Sync {
    /// How many replicas they could promote instead of this primary, which has listed up to `listed`.
    fn candidates(&self, primary: &Address, listed: u16) -> u16;

    /// How many of those they report as down. Such a replica still counts, because it may come back.
    fn down(&self) -> u16 {
        0
    }

    /// Names the servers that count although they are down, and says what to do.
    fn dead_entries(&self) -> Option<String> {
        None
    }

    /// Resolves when so many have heard the primary after `since` that the others are no majority. Returns that time,
    /// or `None` if the primary has been replaced.
    async fn heard(self: Arc<Self>, primary: &Link, since: Moment) -> Option<Moment>;

    /// Whether a planned failover has begun by now. It replaces a primary that all of them hear, and may promote the
    /// replica that the client does not wait for. In a cluster, such a primary stops writing by itself.
    async fn knows_of_failover(&self, _primary: &Address) -> bool {
        false
    }
}

/// What a write needs before it counts.
#[derive(Clone, Copy)]
pub(super) struct Needs {
    /// The argument of `WAIT`.
    pub(super) replicas: u16,
    pub(super) witness: bool,
}

/// What one connection has seen of its server's replicas.
pub(crate) struct Replicas {
    state: Mutex<State>,
    first_seen: Moment,
    /// Locked while a call asks the witness, so that the others share its answer.
    heard_at: tokio::sync::Mutex<Option<Moment>>,
}

#[derive(Clone, Copy)]
struct State {
    /// How many replicas confirm writes. Without `INFO`, this is unknown until a `WAIT` has failed.
    followers: Option<u16>,
    most_listed: u16,
    /// When the client last noticed that it has fewer followers than before.
    lost_one_at: Moment,
    ignores_info_until: Moment,
}

impl Replicas {
    pub(super) fn new(info: Option<&Info>, now: Moment) -> Self {
        let state = State {
            followers: info.map(Info::online_replicas),
            most_listed: info.map_or(0, listed),
            lost_one_at: Moment::MIN,
            ignores_info_until: Moment::MIN,
        };
        Self { state: Mutex::new(state), first_seen: now, heard_at: tokio::sync::Mutex::default() }
    }

    /// Adds the replicas that have joined or come back. Only a `WAIT` makes the client give one up, because a replica's
    /// confirmation is worth more than a witness.
    pub(super) fn read(&self, info: &Info, now: Moment) {
        let mut state = locked(&self.state);
        state.most_listed = state.most_listed.max(listed(info));
        if state.ignores_info_until <= now {
            state.followers = state.followers.map(|followers| followers.max(info.proven_replicas()));
        }
    }

    /// Only `followers` replicas have confirmed a write that was sent at `sent`.
    pub(super) fn report_shortfall(&self, followers: u16, sent: Moment) {
        let mut state = locked(&self.state);
        state.followers = Some(followers);
        state.lost_one_at = state.lost_one_at.max(sent);
        state.ignores_info_until = sent + AFTER_SHORTFALL;
    }

    /// The server refuses `WAIT`, so each write needs a witness.
    pub(super) fn do_without_wait(&self) {
        let mut state = locked(&self.state);
        state.followers = Some(0);
        state.ignores_info_until = Moment::MAX;
    }
}

fn listed(info: &Info) -> u16 {
    info.get("connected_slaves").unwrap_or(0)
}

impl Link {
    fn witness(&self) -> Option<Arc<dyn Witness>> {
        self.context.witness.get()?.upgrade()
    }

    pub(super) fn needs(&self) -> Needs {
        let Some(witness) = self.witness() else {
            return Needs { replicas: self.context.protections.wait_replicas.unwrap_or(0), witness: false };
        };
        let State { followers, most_listed, .. } = *locked(&self.replicas.state);
        let candidates = witness.candidates(&self.address, most_listed);
        let followers = followers.unwrap_or_else(|| candidates.saturating_sub(witness.down()));
        Needs { replicas: followers.min(candidates), witness: followers < candidates }
    }

    /// The time after which the witness must have heard the primary, because a lost replica may be the first sign of a
    /// partition. A replica that did not follow when the connection was opened may have been lost just then, unless the
    /// witness already reports it as down.
    fn last_loss(&self, witness: &dyn Witness) -> Moment {
        let State { followers, most_listed, lost_one_at, .. } = *locked(&self.replicas.state);
        let living = witness.candidates(&self.address, most_listed).saturating_sub(witness.down());
        if followers.is_some_and(|followers| followers < living) {
            lost_one_at.max(self.replicas.first_seen)
        } else {
            lost_one_at
        }
    }

    /// Decides whether a write counts that a replica may lack. The write has just got its reply.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(super) async fn ask_witness(&self) -> RedisResult<()> {
        let context = &self.context;
        let witness = self.witness().ok_or_else(cut_off)?;
        let now = context.clock.now();
        let since = self.last_loss(&*witness).max(now - HEARD);
        let is_heard = async {
            let is_failing_over = witness.knows_of_failover(&self.address).await;
            let mut heard_at = self.replicas.heard_at.lock().await;
            if is_failing_over || *heard_at < Some(since) {
                *heard_at = witness.clone().heard(self, since).await;
            }
            heard_at.is_some()
        };
        // The rest of the time is for `WAIT`, and for undoing a grant.
        let limit = now + context.op_timeout / 5 * 2;
        if context.clock.timeout_at(limit, is_heard).await == Some(true) {
            return Ok(());
        }
        Err(witness.dead_entries().map_or_else(cut_off, |dead| cut_off_because(&dead)))
    }
}
