//! [`LockOptions`]: the key and the settings of a lock, and their checks.

use crate::backend::Parked;
use crate::backend::parked::cannot_park;
use crate::client::Client;
use crate::client::cleanups::Selection;
use crate::client::leaving::Leaving;
use crate::client::metrics::{ClientMetrics, Outcome};
use crate::client::queue::{LocalQueue, QueueSettings, Terms};
use crate::{Capabilities, Error, ErrorKind, Lease, LockBackend, LockGuard, Mode, Moment, Result, Ttl};
use std::sync::Arc;
use std::time::Duration;

/// `Lock` documents each setting.
#[derive(Clone, Debug)]
pub(crate) struct LockOptions {
    pub(crate) client: Arc<Client>,
    pub(crate) key: String,
    /// `None` for a permit lock with a limit of zero, which is not valid.
    pub(crate) mode: Option<Mode>,
    pub(crate) ttl: Option<Duration>,
    pub(crate) label: Option<Arc<str>>,
    pub(crate) group: Option<&'static str>,
    pub(crate) margin: Duration,
    pub(crate) max_hold: Option<Duration>,
    pub(crate) wait_at_most: Option<Duration>,
    pub(crate) at_least: Option<Duration>,
    /// See [`QueueSettings::owner`].
    pub(crate) owner: u64,
    /// See [`QueueSettings::is_open_ended`].
    pub(crate) is_open_ended: bool,
    /// See [`QueueSettings::is_for_adopter`].
    pub(crate) is_for_adopter: bool,
    /// See [`Terms::is_bulk`].
    pub(crate) is_bulk: bool,
    /// Whether the caller itself waits if `try_acquire` finds the lock busy, so that a second request would be wasted.
    pub(crate) waits_if_busy: bool,
    /// See [`Terms::first_answer_by`].
    pub(crate) first_answer_by: Moment,
    /// See [`Terms::is_spawned`].
    pub(crate) is_spawned: bool,
}

/// A lock whose settings have been checked.
#[derive(Clone)]
pub(crate) struct CheckedLock {
    pub(crate) queue: Arc<LocalQueue>,
    pub(crate) terms: Terms,
}

impl CheckedLock {
    pub(crate) fn ttl(&self) -> Duration {
        self.queue.settings.ttl.get()
    }

    /// Takes over a parked lock, and gives up at `latest`. `None` if the lock has ended or was adopted.
    pub(crate) async fn adopt(&self, parked: &Parked, latest: Moment) -> Result<Option<LockGuard>> {
        let asked = self.queue.store.clock.now();
        let Some(mut claim) = self.queue.adopt(parked, &self.terms, latest).await? else { return Ok(None) };
        claim.start(asked, &self.terms).map_err(Error::lost)?;
        Ok(Some(LockGuard::new(claim)))
    }

    /// The guard for a lease that no backend has granted.
    pub(crate) fn guard_apart(&self, lease: Arc<dyn Lease>, asked: Moment) -> Result<LockGuard> {
        let mut claim = self.queue.claim_apart(lease, &self.terms)?;
        let too_late = |_| Error::new(ErrorKind::Unavailable, "the store took longer than the TTL to respond");
        claim.start(asked, &self.terms).map_err(too_late)?;
        Ok(LockGuard::new(claim))
    }
}

impl LockOptions {
    pub(crate) fn new(client: Arc<Client>, key: String) -> Self {
        Self {
            client,
            key,
            mode: Some(Mode::Exclusive),
            ttl: None,
            label: None,
            group: None,
            margin: Duration::ZERO,
            max_hold: None,
            wait_at_most: None,
            at_least: None,
            owner: 0,
            is_open_ended: false,
            is_for_adopter: false,
            is_bulk: false,
            waits_if_busy: false,
            first_answer_by: Moment::MIN,
            is_spawned: false,
        }
    }

    pub(crate) fn label(&self) -> Arc<str> {
        self.label.clone().unwrap_or_else(|| self.client.store.settings.label.clone())
    }

    pub(crate) fn metrics(&self) -> ClientMetrics {
        self.client.store.metrics.of_group(self.group)
    }

    /// Counts an error that no `acquire` or `try_acquire` of this lock has returned, as when `all` can't connect.
    pub(crate) fn count_error(&self, error: &Error) {
        if self.client.store.runtime().is_in_this_process() {
            self.metrics().acquire_ended(Outcome::of_error(error.kind()));
        }
    }

    /// See [`Leaving::of`].
    pub(crate) fn leaving(&self, selection: Selection) -> Option<Leaving> {
        Leaving::of(&self.client.store, &self.client.key(&self.key).ok()?, selection)
    }

    /// Waits until a dropped wait for this lock has left the store's queue (rule T9).
    pub(crate) async fn left_queue(&self, time_up: Option<Moment>) {
        if let Some(leaving) = self.leaving(Selection::ALL) {
            // Boxed to keep the future of an ordinary call small.
            Box::pin(leaving.wait_for_caller(time_up.unwrap_or(Moment::MAX))).await;
        }
    }

    /// The client must be connected.
    pub(crate) fn check(&self) -> Result<CheckedLock> {
        let queue = self.client.queue(self.queue_settings()?)?;
        let Self { max_hold, is_bulk, first_answer_by, is_spawned, .. } = *self;
        Ok(CheckedLock { queue, terms: Terms { label: self.label(), max_hold, is_bulk, first_answer_by, is_spawned } })
    }

    /// Returns the key and the settings to send to the store.
    pub(crate) fn queue_settings(&self) -> Result<QueueSettings> {
        let client = &self.client;
        let key = client.key(&self.key).map_err(|error| error.during("acquire", None))?;
        let checked = self.mode_and_ttl(client.capabilities());
        let (mode, ttl) = checked.map_err(|error| client.store.in_context(error, "acquire", &key))?;
        Ok(QueueSettings {
            key,
            mode,
            ttl,
            margin: self.margin,
            owner: self.owner,
            group: self.group,
            is_open_ended: self.is_open_ended,
            is_for_adopter: self.is_for_adopter,
        })
    }

    /// Returns the mode, and the TTL rounded up to a value that the store supports.
    fn mode_and_ttl(&self, capabilities: &Capabilities) -> Result<(Mode, Ttl)> {
        let invalid = |message: String| Err(Error::invalid_config(message));
        let Some(mode) = self.mode else {
            return invalid("a permit lock with 0 permits can never be acquired; use at least 1 permit".to_owned());
        };
        let is_supported = match mode {
            Mode::Exclusive => true,
            Mode::Shared => capabilities.shared,
            Mode::Permit { .. } => capabilities.permits,
        };
        if !is_supported {
            let message = format!("the store does not support locks in the mode \"{mode}\"; use an exclusive lock");
            return Err(Error::new(ErrorKind::Unsupported, message));
        }
        let ttl = Ttl::new(self.ttl.unwrap_or_else(|| self.client.default_ttl()))?;
        if ttl.get() > capabilities.ttl.max {
            let longest = humantime::format_duration(capabilities.ttl.max);
            return invalid(format!("a TTL of {ttl} is too long for this store; use at most {longest}"));
        }
        let ttl = if ttl.get() < capabilities.ttl.min { Ttl::new(capabilities.ttl.min)? } else { ttl };
        let ttl = ttl.rounded_up_to(capabilities.ttl.step);
        if self.max_hold.is_some_and(|limit| limit.is_zero()) {
            return invalid(
                "a max_hold of 0s would end the lock immediately; use a longer max_hold, or leave it out".to_owned(),
            );
        }
        // A lazy client knows its store only after it has connected.
        if let Some(least) = self.at_least.filter(|least| !least.is_zero() && self.client.is_connected()) {
            check_parking(&*self.client.store.backend, mode, least)?;
        }
        if !self.margin.is_zero() && self.margin > ttl.get() / 3 {
            let margin = humantime::format_duration(self.margin);
            let advice = if ttl.get() < capabilities.ttl.max {
                "use a longer TTL"
            } else {
                "this store allows no longer TTL, so use a shorter margin"
            };
            return invalid(format!("a margin of {margin} is more than a third of the TTL of {ttl}; {advice}"));
        }
        Ok((mode, ttl))
    }
}

/// Fails unless the store can keep a lock of this mode for this time without a process.
pub(crate) fn check_parking(backend: &dyn LockBackend, mode: Mode, time: Duration) -> Result<()> {
    let longest = backend.capabilities().ttl.max;
    if mode != Mode::Exclusive {
        Err(Error::invalid_config(format!("at_least and tickets need an exclusive lock, not the mode \"{mode}\"")))
    } else if !backend.can_park() {
        Err(cannot_park())
    } else if time.is_zero() || time > longest {
        let [time, longest] = [time, longest].map(humantime::format_duration);
        Err(Error::invalid_config(format!(
            "the store can't keep a lock for {time} without its holder; use more than 0s, and at most {longest}"
        )))
    } else {
        Ok(())
    }
}
