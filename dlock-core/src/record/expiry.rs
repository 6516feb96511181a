//! [`ExpiryTracker`]: decides which entries of a record have expired.

use super::{ClockReading, Holder, Snapshot, StoreClock, StoreNow, StoreTime};
use crate::types::label;
use crate::{HolderId, LockKey, Moment, drift, valid_until};
use std::collections::BTreeMap;
use std::time::Duration;

/// A record's expired entries, along with the store's current time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct ExpiryView {
    /// The time on the store's clock.
    pub now: StoreNow,
    // Rule C4.
    /// How long other clients wait after a lease's expiry time before they take over the lock.
    pub margin: Duration,
    /// Entries that count as expired regardless of their expiry time. Their owners have exited, or have not renewed
    /// them for a full TTL.
    pub expired: Vec<HolderId>,
    /// Entries that count as alive because their expiry time can't be compared with the store's clock.
    pub alive: Vec<HolderId>,
}

impl ExpiryView {
    pub(super) fn is_expired(&self, id: &HolderId, end: StoreTime) -> bool {
        self.expired.contains(id) || (self.now.earliest > end && !self.alive.contains(id))
    }
}

/// Decides which entries of a record have expired. The tracker does no I/O and reads no clock, so that the model
/// checker can simulate time.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ExpiryTracker {
    clock: StoreClock,
    /// When the store's clock was last read.
    last_reading: Moment,
    /// Whether the store's replies to writes contain the time.
    replies_have_time: bool,
    margin: Duration,
    /// Entries whose expiry time can't be compared with the store's clock. Each value holds an expiry time and the
    /// moment when this client first saw that time.
    unchanged: BTreeMap<(LockKey, HolderId), (StoreTime, Moment)>,
}

/// Before writing a lease, the client reads the store's clock again if the last reading is older than this. Otherwise,
/// the estimated time could be so inaccurate that the new lease would last minutes too long.
const MAX_READING_AGE: Duration = Duration::from_secs(3_600);
/// The maximum number of entries in [`ExpiryTracker::unchanged`].
const MAX_UNCHANGED: usize = 4096;

impl ExpiryTracker {
    // Rule C4.
    /// Creates a tracker. `margin` is the maximum difference between the clocks of the store's servers.
    pub fn new(margin: Duration) -> Self {
        Self {
            clock: StoreClock::default(),
            last_reading: Moment::MIN,
            replies_have_time: false,
            margin,
            unchanged: BTreeMap::new(),
        }
    }

    /// Records a reading of the store's clock.
    pub fn observe(&mut self, reading: &ClockReading) {
        self.last_reading = self.last_reading.max(reading.received);
        self.clock.observe(reading);
    }

    /// Records the store's time from the reply to a write. `reading` is `None` if the reply contains no time.
    pub fn observe_write(&mut self, reading: Option<&ClockReading>) {
        self.replies_have_time = reading.is_some();
        reading.into_iter().for_each(|reading| self.observe(reading));
    }

    // Rule C3.
    /// Whether the client may now write a lease with this TTL. If not, the client must first read the store's clock.
    ///
    /// If the store's clock has jumped, a new lease could get a wrong expiry time. The client therefore needs a recent
    /// clock reading. If the store does not report its time after each write, the last clock reading must be less than
    /// one TTL old.
    pub fn can_write_lease(&self, ttl: Duration, now: Moment) -> bool {
        let max_age = if self.replies_have_time { MAX_READING_AGE } else { ttl };
        self.clock.now(now).is_some() && now.since(self.last_reading) < max_age
    }

    /// Decides which entries of a record have expired. `None` if the store's clock has never been read.
    pub fn view<V>(&mut self, key: &LockKey, snapshot: &Snapshot<V>, now: Moment) -> Option<ExpiryView> {
        snapshot.reading.iter().for_each(|reading| self.observe(reading));
        let store_now = self.clock.now(now)?;
        let uncertainty = store_now.latest.since(store_now.earliest) + self.margin + Duration::from_millis(1);
        let mut view =
            ExpiryView { now: store_now, margin: self.margin, expired: snapshot.dead.clone(), alive: Vec::new() };
        for (entry, end) in snapshot.record.entries() {
            // An expiry time that is more than one TTL in the future can't have come from the store's clock.
            let is_other_clock =
                end > store_now.latest + entry.ttl() + uncertainty || snapshot.other_clock.contains(&entry.id);
            let leap = self.clock.leap_within(entry.ttl() * 2, now);
            if is_other_clock || leap.is_some() {
                // Nobody renews a finished job, so it ends at its time as the clock would show it without the jump
                // (rule P3).
                let is_job = !is_other_clock && entry.label.starts_with(label::FINISHED);
                let has_ended = is_job && store_now.earliest > end + self.margin + leap.unwrap_or_default();
                let list = match has_ended || self.record_end(key, &entry.id, end, entry.ttl(), now) {
                    true => &mut view.expired,
                    false => &mut view.alive,
                };
                list.push(entry.id.clone());
            }
        }
        Some(view)
    }

    /// Records an entry's expiry time, and returns whether the entry has expired. An entry counts as expired after a
    /// full TTL without a renewal (rule C2).
    fn record_end(&mut self, key: &LockKey, id: &HolderId, end: StoreTime, ttl: Duration, now: Moment) -> bool {
        let name = (key.clone(), id.clone());
        if let Some((seen, since)) = self.unchanged.get(&name)
            && *seen == end
        {
            return now.since(*since) > ttl + drift(ttl) + self.margin;
        }
        self.unchanged.insert(name, (end, now));
        if self.unchanged.len() > MAX_UNCHANGED {
            let oldest = self.unchanged.iter().min_by_key(|(_, (_, since))| *since).map(|(name, _)| name.clone());
            oldest.and_then(|name| self.unchanged.remove(&name));
        }
        false
    }

    // Rules V1, C3.
    /// The time at which a holder must treat its lease as expired. `sent` is the moment when the holder sent its last
    /// successful request.
    ///
    /// The result is `sent + ttl - drift`, capped at the lease's expiry time on the store's clock.
    pub fn valid_until(&self, holder: &Holder, sent: Moment, ttl: Duration, now: Moment) -> Moment {
        let left = self.clock.now(now).map_or(Duration::ZERO, |store| holder.expires.since(store.latest));
        valid_until(sent, ttl).min(now + left)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(seconds: u64) -> ClockReading {
        let at = StoreTime(seconds * 1_000_000);
        let local = Moment::from_nanos(seconds * 1_000_000_000);
        ClockReading { at, granularity: Duration::ZERO, unix_micros: at.0, sent: local, received: local }
    }

    #[test]
    fn store_whose_replies_have_no_time_must_be_read_once_per_ttl() {
        let ttl = Duration::from_secs(10);
        let mut tracker = ExpiryTracker::new(Duration::ZERO);
        assert!(!tracker.can_write_lease(ttl, reading(100).received));
        tracker.observe(&reading(100));
        tracker.observe_write(None);
        assert!(tracker.can_write_lease(ttl, reading(109).received));
        assert!(!tracker.can_write_lease(ttl, reading(110).received));
        tracker.observe_write(Some(&reading(111)));
        assert!(tracker.can_write_lease(ttl, reading(1_000).received));
        assert!(!tracker.can_write_lease(ttl, reading(4_000).received), "the estimate is too old");
    }
}
