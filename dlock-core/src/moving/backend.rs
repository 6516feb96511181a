//! [`MovingBackend`]: holds each lock in two stores.

use super::acquisition::{Halfway, PairAcquisition};
use super::adopted::AdoptedLease;
use super::half::Half;
use super::pair::{Pair, Side, both, both_changed};
use super::permissions::Access;
use super::view::merge;
use crate::backend::{InspectFields, NoteStore, Parked, TokenSurvives, TtlRange, Wake};
use crate::types::note::MOVE_KEYS;
use crate::{
    Attempt, Capabilities, Clock, Diagnosis, Error, HolderId, Lease, Lifetime, LockBackend, LockInfo, LockKey, Mode,
    Request, Result,
};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// The backend of a `move:` URL.
#[derive(Debug)]
pub(crate) struct MovingBackend(pub(super) Arc<Pair>);

pub(crate) const NAME: &str = "move";

impl MovingBackend {
    /// The store that has a parked lock.
    fn side_of(&self, parked: &Parked) -> &Side {
        if parked.token.0 >= self.0.boundary { &self.0.new } else { &self.0.old }
    }

    /// A ticket that the check before the last step has taken for expired must not come back in the old store (rule
    /// M5).
    fn request_for(&self, parked: &Parked, request: &Request) -> Request {
        let mut request = request.clone();
        request.refuses_late_ticket = parked.token.0 < self.0.boundary;
        request
    }
}

/// Fails if two URLs that look different lead to the same locks. A client would then wait for itself.
pub(super) async fn check_different(old: &Side, new: &Side, op_timeout: Duration) -> Result<()> {
    if old.backend.name() != new.backend.name() {
        return Ok(());
    }
    let clock = old.backend.clock();
    let mode = if old.backend.capabilities().shared { Mode::Shared } else { Mode::Exclusive };
    let request = own_request(LockKey::new(format!("{MOVE_KEYS}probe"))?, op_timeout).with_mode(mode);
    let request = request.with_ttl(crate::Ttl::new(crate::Ttl::DEFAULT.get().min(old.backend.capabilities().ttl.max))?);
    // A user who may only read takes no locks, and needs no check.
    let Ok(Attempt::Acquired(lease)) = old.backend.try_acquire(&request).await else { return Ok(()) };
    let seen = new.on_own_keys(Access::Read, new.backend.inspect(request.key()));
    let seen = new.read(clock.now() + op_timeout, seen).await;
    let _ = lease.release(clock.now() + op_timeout).await;
    if seen?.holders.iter().any(|holder| holder.id == lease.holder()) {
        return Err(Error::invalid_config("both URLs of the move lead to the same locks; name two different stores"));
    }
    Ok(())
}

/// A request for a lock that the move uses for itself.
pub(super) fn own_request(key: LockKey, op_timeout: Duration) -> Request {
    Request::new(key).with_label("dlock move").with_op_timeout(op_timeout)
}

#[async_trait]
#[deny(clippy::missing_trait_methods)]
impl LockBackend for MovingBackend {
    fn name(&self) -> &'static str {
        NAME
    }

    fn capabilities(&self) -> Capabilities {
        common(&self.0.old.backend.capabilities(), &self.0.new.backend.capabilities())
    }

    fn clock(&self) -> Clock {
        self.0.clock.clone()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        PairAcquisition::new(&self.0, request).try_once().await
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        PairAcquisition::new(&self.0, request).wait().await
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        let Pair { old, new, .. } = &*self.0;
        drop(request.take_carried::<Halfway>());
        let (old, new) = join(old.call(old.backend.withdraw(request)), new.call(new.backend.withdraw(request))).await;
        both_changed(old, new).map(drop)
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        let pair = &self.0;
        let by = pair.read_by();
        let (old, new, is_switched) =
            tokio::join!(pair.old.inspect(key, by), pair.new.inspect(key, by), pair.is_switched(by));
        let (old, new) = both(old, new)?;
        is_switched.map(|_| merge(old, new, pair.seen_switch()))
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        stream::once(list_both(self.0.clone(), prefix.to_owned())).try_flatten().boxed()
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        let Pair { old, new, .. } = &*self.0;
        let in_old = old.call(old.backend.break_lock(key, holder));
        let (old, new) = join(in_old, new.call(new.backend.break_lock(key, holder))).await;
        both_changed(old, new).map(|(old, new)| old || new)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.old.backend.notes().and(self.0.new.backend.notes()).map(|_| &*self.0 as _)
    }

    fn longest_parking(&self) -> Duration {
        self.0.old.backend.longest_parking().min(self.0.new.backend.longest_parking())
    }

    fn can_park(&self) -> bool {
        self.0.old.backend.can_park() && self.0.new.backend.can_park()
    }

    /// The adopter holds the lock in one store only. In the other, a waiter may already hold it (rule M4).
    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        let side = self.side_of(parked);
        let adopted = side.call(side.backend.adopt(&self.request_for(parked, request), parked)).await?;
        let half = adopted.map(|lease| Half { side: side.clone(), lease });
        let has_session = self.capabilities().lifetime == Lifetime::Session;
        Ok(half.map(|half| Arc::new(AdoptedLease::new(half, request, has_session)) as _))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let side = self.side_of(parked);
        side.call(side.backend.prolong(&self.request_for(parked, request), parked)).await
    }

    async fn prolong_at_least(&self, request: &Request, parked: &Parked) -> Result<bool> {
        let side = self.side_of(parked);
        side.call(side.backend.prolong_at_least(&self.request_for(parked, request), parked)).await
    }

    async fn diagnose(&self) -> Result<Diagnosis> {
        let pair = &self.0;
        let by = pair.read_by();
        let old = pair.old.read(by, pair.old.backend.diagnose());
        let (old, new, is_switched) =
            tokio::join!(old, pair.new.read(by, pair.new.backend.diagnose()), pair.is_switched(by));
        let (old, new) = both(old, new)?;
        let version =
            |diagnosis: &Diagnosis, side: &Side| diagnosis.version.clone().unwrap_or(side.backend.name().to_owned());
        let mut diagnosis = Diagnosis::new(format!("{} and {}", version(&old, &pair.old), version(&new, &pair.new)));
        let state = if is_switched? {
            "has been made, so tokens come from the new"
        } else {
            "is not made yet, so tokens come from the old"
        };
        diagnosis.ok("move", format!("the switch {state} store"));
        for (role, findings) in [("old", old.findings), ("new", new.findings)] {
            for mut finding in findings {
                finding.message = format!("the {role} store: {}", finding.message);
                diagnosis.findings.push(finding);
            }
        }
        Ok(diagnosis)
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }

    #[cfg(unix)]
    fn liveness_fd(&self) -> Option<std::os::fd::OwnedFd> {
        self.0.old.backend.liveness_fd().or_else(|| self.0.new.backend.liveness_fd())
    }
}

async fn list_both(pair: Arc<Pair>, prefix: String) -> Result<BoxStream<'static, Result<LockInfo>>> {
    pair.is_switched(pair.read_by()).await?;
    let (old, new) = join(list(&pair, &pair.old, &prefix), list(&pair, &pair.new, &prefix)).await;
    let ((mut old, old_errors), (mut new, new_errors)) = both(old, new)?;
    let keys: BTreeSet<_> = old.keys().chain(new.keys()).cloned().collect();
    let locks = keys.into_iter().map(move |key| {
        let take = |locks: &mut Listed| locks.remove(&key).unwrap_or_else(|| LockInfo::free(key.clone()));
        Ok(merge(take(&mut old), take(&mut new), pair.seen_switch()))
    });
    Ok(stream::iter(locks.chain(old_errors.into_iter().chain(new_errors).map(Err))).boxed())
}

pub(super) type Listed = BTreeMap<LockKey, LockInfo>;

/// Returns the locks of one store, without the move's own, and an error for each lock that can't be read.
pub(super) async fn list(pair: &Pair, side: &Side, prefix: &str) -> Result<(Listed, Vec<Error>)> {
    let mut found = Listed::new();
    let mut unreadable = Vec::new();
    let mut locks = side.backend.list(prefix);
    loop {
        match side.read(pair.read_by(), async { locks.next().await.transpose() }).await {
            Ok(None) => return Ok((found, unreadable)),
            Ok(Some(info)) if info.key.as_str().starts_with(MOVE_KEYS) => {}
            Ok(Some(info)) => drop(found.insert(info.key.clone(), info)),
            Err(error) if error.concerns_one_lock() => unreadable.push(error),
            Err(error) => return Err(error),
        }
    }
}

/// What both stores support.
fn common(old: &Capabilities, new: &Capabilities) -> Capabilities {
    let wake = match (old.wake, new.wake) {
        (Wake::Poll(old), Wake::Poll(new)) => Wake::Poll(old + new),
        (Wake::Event, wake) | (wake, Wake::Event) => wake,
    };
    let has_session = old.lifetime == Lifetime::Session || new.lifetime == Lifetime::Session;
    Capabilities {
        shared: old.shared && new.shared,
        permits: old.permits && new.permits,
        fifo: old.fifo && new.fifo,
        wake,
        ttl: TtlRange {
            min: old.ttl.min.max(new.ttl.min),
            step: old.ttl.step.max(new.ttl.step),
            max: old.ttl.max.min(new.ttl.max),
        },
        lifetime: if has_session { Lifetime::Session } else { Lifetime::Lease },
        expires_after_ttls: old.expires_after_ttls.max(new.expires_after_ttls),
        lateness: old.lateness.max(new.lateness),
        death_seen_within: old.death_seen_within.zip(new.death_seen_within).map(|(old, new)| old.max(new)),
        token_survives: TokenSurvives {
            restart: old.token_survives.restart && new.token_survives.restart,
            data_loss: old.token_survives.data_loss && new.token_survives.data_loss,
        },
        leases_survive_restart: old.leases_survive_restart && new.leases_survive_restart,
        fence_floor: old.fence_floor && new.fence_floor,
        shows: InspectFields {
            label: old.shows.label && new.shows.label,
            remaining: old.shows.remaining && new.shows.remaining,
            since: old.shows.since && new.shows.since,
            waiters: old.shows.waiters && new.shows.waiters,
        },
    }
}
