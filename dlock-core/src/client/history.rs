//! [`History`]: how long each kind of lock is usually held.
//!
//! Every release comes here, so the history is a fixed table of atomic numbers. Threads may overwrite each other's updates, which only
//! loses a sample.

use crate::LockKey;
use crate::types::key::parts_of;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The number of kinds that a client can remember.
const SLOTS: usize = 1024;
/// A kind has no usual time before this many holds have ended.
const LEAST_SAMPLES: u8 = 8;
/// How many holds of rare kinds it takes to displace a frequent one.
const MOST_SAMPLES: u8 = 64;
/// A hold is stuck if it lasts this many times longer than usual.
const FACTOR: u32 = 10;
/// Shorter holds count as this long, so that no hold is stuck within a second. Short holds then change nothing in the table.
const SHORTEST_MILLIS: u32 = 100;

pub(crate) struct History(Box<[AtomicU64; SLOTS]>);

/// The hash of a group's name, or of a key without its ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Kind(u64);

impl Kind {
    pub(crate) fn of(key: &LockKey, group: Option<&str>) -> Self {
        // FNV-1a, because the parts are short.
        let add = |hash: u64, part: &str| {
            part.bytes().fold(hash, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3))
        };
        let hash = group.map_or_else(|| parts_of(key.as_str()).fold(0xcbf2_9ce4_8422_2325, add), |group| add(1, group));
        Self((hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn tag(self) -> [u8; 3] {
        let [_, _, _, a, b, c, ..] = self.0.to_le_bytes();
        [a, b, c]
    }

    /// A kind is in one of two slots.
    fn slots(self) -> [usize; 2] {
        let [.., a, b] = self.0.to_le_bytes();
        let first = usize::from(u16::from_le_bytes([a, b])) % SLOTS;
        [first, first ^ 1]
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
struct Slot {
    tag: [u8; 3],
    samples: u8,
    usual_millis: u32,
}

impl History {
    pub(crate) fn new() -> Self {
        Self(Box::new([const { AtomicU64::new(0) }; SLOTS]))
    }

    fn load(&self, index: usize) -> Slot {
        let [a, b, c, samples, millis @ ..] = self.0[index].load(Ordering::Relaxed).to_le_bytes();
        Slot { tag: [a, b, c], samples, usual_millis: u32::from_le_bytes(millis) }
    }

    fn store(&self, index: usize, slot: Slot) {
        let [a, b, c] = slot.tag;
        let bits = u64::from(u32::from_le_bytes([a, b, c, slot.samples])) | u64::from(slot.usual_millis) << 32;
        self.0[index].store(bits, Ordering::Relaxed);
    }

    fn find(&self, kind: Kind) -> Option<(usize, Slot)> {
        let mut slots = kind.slots().into_iter().map(|index| (index, self.load(index)));
        slots.find(|(_, slot)| slot.tag == kind.tag() && slot.samples > 0)
    }

    /// Learns from a hold that has ended.
    pub(crate) fn record(&self, kind: Kind, held: Duration) {
        let millis = u32::try_from(held.as_millis()).unwrap_or(u32::MAX).max(SHORTEST_MILLIS);
        let Some((index, slot)) = self.find(kind) else { return self.admit(kind, millis) };
        let usual = slot.usual_millis;
        // The usual time rises quickly and falls slowly, so that it stays near the longer holds. One stuck hold raises it only a little.
        let usual_millis = match millis > usual {
            _ if slot.samples < LEAST_SAMPLES => usual.max(millis),
            true => usual + (millis.min(usual.saturating_mul(FACTOR)) - usual).div_ceil(4),
            false => usual - (usual - millis).div_ceil(256),
        };
        let next = Slot { usual_millis, samples: (slot.samples + 1).min(MOST_SAMPLES), ..slot };
        if next != slot {
            self.store(index, next);
        }
    }

    /// A new kind weakens the kind with fewer samples, and takes its slot when none are left.
    fn admit(&self, kind: Kind, usual_millis: u32) {
        let [first, second] = kind.slots().map(|index| (index, self.load(index)));
        let (index, weaker) = if second.1.samples < first.1.samples { second } else { first };
        let next = match weaker.samples {
            0 | 1 => Slot { tag: kind.tag(), samples: 1, usual_millis },
            samples => Slot { samples: samples - 1, ..weaker },
        };
        self.store(index, next);
    }

    /// How long a hold of this kind usually lasts at most, and after how long it is stuck. `None` if too few holds have ended.
    pub(crate) fn usual_and_limit(&self, kind: Kind) -> Option<(Duration, Duration)> {
        let (_, slot) = self.find(kind).filter(|(_, slot)| slot.samples >= LEAST_SAMPLES)?;
        let usual = Duration::from_millis(slot.usual_millis.into());
        Some((usual, usual * FACTOR))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn kind(key: &str) -> Kind {
        Kind::of(&LockKey::new(key).unwrap(), None)
    }

    fn limit(history: &History, key: &str) -> Option<Duration> {
        history.usual_and_limit(kind(key)).map(|(_, limit)| limit)
    }

    #[test]
    fn limit_is_known_after_eight_holds_and_follows_the_longer_ones() {
        let history = History::new();
        for number in 0..8 {
            assert_eq!(limit(&history, "invoices/1"), None);
            history.record(kind(&format!("invoices/{number}")), Duration::from_millis(3));
        }
        assert_eq!((limit(&history, "invoices/77"), limit(&history, "reports/77")), (Some(SECOND), None));
        history.record(kind("invoices/1"), SECOND * 3600);
        assert!(limit(&history, "invoices/1").unwrap() < SECOND * 4, "one stuck hold hides the next");
        for number in 0..400 {
            history.record(kind("invoices/1"), if number % 20 == 0 { SECOND * 5 } else { Duration::ZERO });
        }
        assert!(limit(&history, "invoices/1").unwrap() > SECOND * 10, "every twentieth hold counts as stuck");
    }

    #[test]
    fn frequent_kind_survives_keys_that_never_repeat() {
        let history = History::new();
        for number in 0..200_000_u32 {
            let name: String = number.to_string().bytes().map(|digit| char::from(digit - b'0' + b'g')).collect();
            history.record(kind(&format!("users/{name}")), SECOND * 60);
            if number % 100 == 0 {
                history.record(kind("report"), SECOND);
            }
        }
        assert_eq!(limit(&history, "report"), Some(SECOND * 10));
    }
}
