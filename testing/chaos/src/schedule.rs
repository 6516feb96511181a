//! [`schedule()`]: decides when each [`Fault`] begins.

use crate::history::millis;
use rand::{Rng, SeedableRng};
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// A fault that lasts for `ms` milliseconds.
///
/// Network faults affect the connections of one worker, or of all workers if `worker` is `None`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(tag = "fault", rename_all = "snake_case")]
pub enum Fault {
    /// Kills a worker's process (SIGKILL) and starts a new one.
    KillWorker {
        /// The number of the affected worker.
        worker: u32,
    },
    /// Pauses a worker's process (SIGSTOP, then SIGCONT).
    PauseWorker {
        /// The number of the affected worker.
        worker: u32,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Kills a server (SIGKILL), and later starts it with the same data.
    KillServer {
        /// The index of the affected server.
        member: u32,
        /// The time in milliseconds until the server is restarted.
        ms: u64,
    },
    /// Pauses a server (SIGSTOP, then SIGCONT), or locks the file of a local store.
    PauseServer {
        /// The index of the affected server.
        member: u32,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Blocks connections from the other cluster members to this server. In a network of the run's own, it blocks both
    /// directions.
    IsolateMember {
        /// The index of the affected server.
        member: u32,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Delays the traffic between this server and the other cluster members.
    LagMember {
        /// The index of the affected server.
        member: u32,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Resets connections and refuses new ones.
    Disconnect {
        /// The number of the affected worker.
        worker: Option<u32>,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Holds back requests, replies or both, and delivers them when the fault ends.
    Stall {
        /// The number of the affected worker.
        worker: Option<u32>,
        /// Whether requests are held back.
        requests: bool,
        /// Whether replies are held back.
        replies: bool,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Delays all requests and replies.
    Delay {
        /// The number of the affected worker.
        worker: Option<u32>,
        /// The delay in each direction, in milliseconds.
        by_ms: u64,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
    /// Drops replies and resets their connections.
    LoseReplies {
        /// The number of the affected worker.
        worker: Option<u32>,
        /// The duration of the fault in milliseconds.
        ms: u64,
    },
}

impl Fault {
    /// The name of the fault in reports.
    pub fn name(&self) -> &'static str {
        match self {
            Fault::KillWorker { .. } => "kill_worker",
            Fault::PauseWorker { .. } => "pause_worker",
            Fault::KillServer { .. } => "kill_server",
            Fault::PauseServer { .. } => "pause_server",
            Fault::IsolateMember { .. } => "isolate_member",
            Fault::LagMember { .. } => "lag_member",
            Fault::Disconnect { .. } => "disconnect",
            Fault::Stall { requests: true, replies: true, .. } => "stall_both",
            Fault::Stall { requests: true, .. } => "stall_requests",
            Fault::Stall { .. } => "stall_replies",
            Fault::Delay { .. } => "delay",
            Fault::LoseReplies { .. } => "lose_replies",
        }
    }

    /// How long the fault lasts.
    pub fn duration(&self) -> Duration {
        Duration::from_millis(match *self {
            Fault::KillWorker { .. } => 0,
            Fault::PauseWorker { ms, .. }
            | Fault::KillServer { ms, .. }
            | Fault::PauseServer { ms, .. }
            | Fault::IsolateMember { ms, .. }
            | Fault::LagMember { ms, .. }
            | Fault::Disconnect { ms, .. }
            | Fault::Stall { ms, .. }
            | Fault::Delay { ms, .. }
            | Fault::LoseReplies { ms, .. } => ms,
        })
    }
}

/// A fault, and the time at which it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ScheduledFault {
    /// The start of the fault, in milliseconds since the start of the run.
    pub at_ms: u64,
    /// The fault, with its targets.
    pub fault: Fault,
}

/// The processes and connections that faults can affect.
#[derive(Clone, Copy, Debug)]
pub struct Targets {
    /// The number of workers.
    pub workers: u32,
    /// The number of servers.
    pub members: u32,
    /// Whether [`Fault::IsolateMember`] is possible.
    pub can_isolate: bool,
    /// Whether the servers run in a network of their own. More of the faults then make a member sick, and for longer.
    pub has_network: bool,
    /// The TTL of most test locks. This TTL also determines how long the injected faults last.
    pub ttl: Duration,
}

/// When each target becomes available for another fault, in milliseconds since the start of the run. Faults on
/// different targets can overlap, so a cluster sometimes loses quorum.
#[derive(Debug)]
struct BusyUntil {
    members: Vec<u64>,
    workers: Vec<u64>,
    connections: Vec<u64>,
}

/// How long a restarted server may take to become ready, in milliseconds.
const RESTART_MS: u64 = 2_500;
/// The minimum time between two faults that affect the same target, in milliseconds.
const PAUSE_MS: u64 = 100;

/// Returns the faults to inject during a run. The same arguments always produce the same faults.
pub fn schedule(seed: u64, length: Duration, targets: Targets) -> Vec<ScheduledFault> {
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    let workers = index(targets.workers);
    let mut busy = BusyUntil {
        members: vec![0; index(targets.members.max(1))],
        workers: vec![0; workers],
        connections: vec![0; workers],
    };
    let mut scheduled = Vec::new();
    let mut at_ms = 0;
    loop {
        at_ms += rng.random_range(150..1_500);
        let fault = random_fault(&mut rng, targets);
        let end = at_ms + millis(fault.duration());
        if end > millis(length) {
            return scheduled;
        }
        if busy.reserve(&fault, at_ms, end) {
            scheduled.push(ScheduledFault { at_ms, fault });
        }
    }
}

pub(crate) fn index(number: u32) -> usize {
    usize::try_from(number).expect("a usize has at least 32 bits")
}

fn random_fault(rng: &mut ChaCha8Rng, targets: Targets) -> Fault {
    let worker = rng.random_range(0..targets.workers);
    let connections_of = rng.random_bool(0.6).then_some(worker);
    let member = if targets.members > 1 { rng.random_range(0..targets.members) } else { 0 };
    // A random duration between 0.1 and 3 TTLs. Short durations are more likely.
    let ttl = f64::from(u32::try_from(targets.ttl.as_millis()).expect("a TTL of seconds"));
    #[allow(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "a few seconds in milliseconds")]
    let ms = (ttl * 0.1 * 30_f64.powf(rng.random_range(0.0..1.0))) as u64;
    let choices = match targets.members {
        0 => 8,
        1 => 19,
        _ if targets.has_network => 28,
        _ if targets.can_isolate => 24,
        _ => 22,
    };
    match rng.random_range(0..choices) {
        0..2 => Fault::KillWorker { worker },
        2..6 => Fault::PauseWorker { worker, ms },
        6..8 => Fault::PauseServer { member, ms },
        8 => Fault::KillServer { member, ms },
        9..11 => Fault::Disconnect { worker: connections_of, ms },
        11 => Fault::Stall { worker: connections_of, requests: true, replies: true, ms },
        12..14 => Fault::Stall { worker: connections_of, requests: true, replies: false, ms },
        14..16 => Fault::Stall { worker: connections_of, requests: false, replies: true, ms },
        16 => Fault::Delay { worker: connections_of, by_ms: rng.random_range(5..200), ms },
        17..19 => Fault::LoseReplies { worker: connections_of, ms: ms / 4 + 1 },
        19..21 => Fault::PauseServer { member, ms },
        21 => Fault::KillServer { member, ms },
        22..24 => Fault::IsolateMember { member, ms },
        // These last long enough for a failover.
        24..26 => Fault::IsolateMember { member, ms: ms + 3 * millis(targets.ttl) },
        _ => Fault::LagMember { member, ms: ms + millis(targets.ttl) },
    }
}

impl BusyUntil {
    /// Reserves the processes or connections that a fault affects, so that no other fault hits them at the same time.
    /// Returns `false` if another fault has already reserved one of these processes or connections.
    fn reserve(&mut self, fault: &Fault, from: u64, end: u64) -> bool {
        let targets: Vec<&mut u64> = match fault {
            Fault::KillWorker { worker } | Fault::PauseWorker { worker, .. } => vec![&mut self.workers[index(*worker)]],
            Fault::KillServer { member, .. }
            | Fault::PauseServer { member, .. }
            | Fault::IsolateMember { member, .. }
            | Fault::LagMember { member, .. } => vec![&mut self.members[index(*member)]],
            Fault::Disconnect { worker, .. }
            | Fault::Stall { worker, .. }
            | Fault::Delay { worker, .. }
            | Fault::LoseReplies { worker, .. } => match worker {
                Some(worker) => vec![&mut self.connections[index(*worker)]],
                None => self.connections.iter_mut().collect(),
            },
        };
        let all_free = targets.iter().all(|until| **until <= from);
        if all_free {
            let end = if matches!(fault, Fault::KillServer { .. }) { end + RESTART_MS } else { end };
            targets.into_iter().for_each(|until| *until = end + PAUSE_MS);
        }
        all_free
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TARGETS: Targets =
        Targets { workers: 6, members: 1, can_isolate: true, has_network: false, ttl: Duration::from_secs(1) };

    #[test]
    fn the_same_seed_gives_the_same_schedule() {
        let minute = Duration::from_secs(60);
        assert_eq!(schedule(7, minute, TARGETS), schedule(7, minute, TARGETS));
        assert_ne!(schedule(7, minute, TARGETS), schedule(8, minute, TARGETS));
        let longer = schedule(7, minute * 2, TARGETS);
        assert!(longer.len() > 60 && longer.windows(2).all(|two| two[0].at_ms < two[1].at_ms));
    }

    #[test]
    fn every_kind_of_fault_occurs_and_ends_within_the_run() {
        let names = |members| {
            let scheduled = schedule(1, Duration::from_secs(300), Targets { members, ..TARGETS });
            assert!(scheduled.iter().all(|one| one.at_ms + millis(one.fault.duration()) <= 300_000));
            scheduled.iter().map(|one| one.fault.name()).collect::<std::collections::BTreeSet<_>>()
        };
        assert_eq!(names(0).into_iter().collect::<Vec<_>>(), ["kill_worker", "pause_server", "pause_worker"]);
        assert_eq!(names(1).len(), 10, "{:?}", names(1));
        assert_eq!(names(3).len(), 11, "{:?}", names(3));
        let sick = schedule(1, Duration::from_secs(300), Targets { members: 3, has_network: true, ..TARGETS });
        assert!(sick.iter().any(|one| matches!(one.fault, Fault::LagMember { .. })));
    }
}
