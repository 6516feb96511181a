//! [`Load`]: what the clients do in a run, and for how long.

use std::time::Duration;

pub(crate) const HOLD: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keys {
    One,
    New,
    /// Of a hundred calls, one locks the same key, nine lock one of a hundred keys, and the others a new key.
    Mixed,
    /// Each call locks one of a thousand keys.
    Reused,
    /// Of ten calls, one locks one of ten keys, which another client then usually holds. The others lock a new key.
    Contended,
}

impl Keys {
    /// Whether tasks meet on some of many keys. The programs in other languages have no such load.
    pub(crate) fn is_mix(self) -> bool {
        !matches!(self, Self::One | Self::New)
    }
}

#[derive(Clone)]
pub(crate) struct Load {
    pub(crate) name: String,
    pub(crate) clients: u32,
    /// The tasks of each client.
    pub(crate) tasks: u32,
    pub(crate) keys: Keys,
    pub(crate) hold: Duration,
    /// What the relay adds to a round trip, if this load needs a line of its own.
    pub(crate) delay: Option<Duration>,
    /// The shortest time before the measured part.
    pub(crate) warm_up: Duration,
    /// The shortest measured time.
    pub(crate) measured: Duration,
    /// The fewest measured grants per client, on average.
    pub(crate) turns: u32,
    /// What earlier holds have left in etcd's index.
    pub(crate) deleted_entries: u32,
}

impl Load {
    pub(crate) fn new_keys() -> Self {
        Self {
            name: "50 tasks on new keys".to_owned(),
            clients: 1,
            tasks: 50,
            keys: Keys::New,
            hold: HOLD,
            delay: None,
            warm_up: Duration::from_millis(1_500),
            measured: Duration::from_secs(3),
            turns: 0,
            deleted_entries: 0,
        }
    }

    pub(crate) fn one_key(clients: u32, hold: Duration) -> Self {
        let mut name = format!("one key, {clients} clients");
        if hold != HOLD {
            name += &format!(", holds of {} ms", hold.as_millis());
        }
        let warm_up = Duration::from_secs(1);
        Self { name, clients, tasks: 1, keys: Keys::One, hold, warm_up, turns: 3, ..Self::new_keys() }
    }

    /// With many tasks and holds of a millisecond, a lock's design and its CPU time limit the rate.
    pub(crate) fn short_holds() -> [Self; 2] {
        let hold = Duration::from_millis(1);
        [
            Self { name: "one key, 4 clients with 8 tasks".to_owned(), tasks: 8, ..Self::one_key(4, hold) },
            Self { name: "300 tasks on new keys".to_owned(), tasks: 300, hold, ..Self::new_keys() },
        ]
    }

    /// Like the short holds on new keys, but with keys that spoil a store's shortcuts for new ones.
    pub(crate) fn old_keys() -> [Self; 2] {
        let [_, new] = Self::short_holds();
        [
            Self { name: "300 tasks on 1,000 keys".to_owned(), keys: Keys::Reused, ..new.clone() },
            Self { name: "a tenth on busy keys".to_owned(), clients: 2, tasks: 150, keys: Keys::Contended, ..new },
        ]
    }

    /// One client holds the lock throughout. The measured time is the default TTL, a multiple of the intervals of
    /// renewals and polls.
    pub(crate) fn standbys(clients: u32) -> Self {
        Self {
            name: format!("one holder, {} standbys", clients - 1),
            warm_up: Duration::from_secs(10),
            measured: Duration::from_secs(30),
            turns: 0,
            ..Self::one_key(clients, Duration::from_secs(3_600))
        }
    }

    pub(crate) fn is_standby(&self) -> bool {
        self.keys == Keys::One && self.turns == 0
    }
}
