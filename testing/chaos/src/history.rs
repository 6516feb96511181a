//! The history of a run: each process appends its events to its own file, as one JSON object per line.

use dlocks::{Clock, LostCause};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

/// A `CLOCK_BOOTTIME` timestamp in nanoseconds. All processes on a machine share this clock.
pub type Nanos = u64;

/// Returns the current time.
pub fn now() -> Nanos {
    Clock::system().now().as_nanos()
}

/// Identifies one attempt by a worker's task to acquire a lock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AcquisitionId {
    /// The worker's index.
    pub worker: u32,
    /// How many times the worker was restarted before the attempt.
    pub restarts: u32,
    /// The task's number within its process.
    pub task: u32,
    /// The number of the attempt within the task.
    pub number: u32,
}

/// An event and its time.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Timed<E> {
    /// The approximate time of the event. For some events, the documentation says whether the time is taken just
    /// before or just after the event.
    pub at: Nanos,
    /// What happened.
    #[serde(flatten)]
    pub event: E,
}

/// The mode in which a worker requests a lock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Mode {
    /// An exclusive lock, which has a single holder.
    Exclusive,
    /// A shared lock, which can have any number of readers.
    Shared,
    /// A permit for a lock with at most this many holders.
    Permit(u32),
}

/// Something that is built on a lock, and that one task of each worker uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Piece {
    /// A job with `at_least`.
    Job,
    /// A job with `at_least`, whose client is closed.
    Close,
    /// Making a ticket.
    Ticket,
    /// Renewing and adopting a ticket of any worker.
    Adoption,
    /// Several locks at once.
    All,
    /// Two locks in a scope.
    Scope,
    /// A term as the leader.
    Election,
    /// Any free one of several locks.
    Any,
    /// A job that runs once per period, or once for an id.
    Once,
    /// A job that runs itself, with a limit on its attempts.
    Spawn,
    /// A replica of shards.
    Shards,
}

impl Piece {
    /// Every piece.
    pub const ALL: [Self; 11] = [
        Self::Job,
        Self::Close,
        Self::Ticket,
        Self::Adoption,
        Self::All,
        Self::Scope,
        Self::Election,
        Self::Any,
        Self::Once,
        Self::Spawn,
        Self::Shards,
    ];
}

/// An event in the history of a worker process.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum WorkerEvent {
    /// A task requests a lock. `at` is the time just before the request.
    AcquireStarted {
        /// The key of the lock.
        key: String,
        /// The mode in which the task requests the lock.
        mode: Mode,
        /// The TTL in milliseconds.
        ttl_ms: u64,
        /// The time limit of the wait in milliseconds, if there is one.
        limit_ms: Option<u64>,
    },
    /// The task has acquired the lock. `at` is a time after the grant and before the task's first validity check.
    Acquired {
        /// The fencing token of the lease.
        token: u64,
        /// The token of the last exclusive holder, if the store reports it.
        floor: Option<u64>,
        /// The holder id in the store.
        holder: String,
        /// The lease's deadline, which later renewals may extend.
        until: Nanos,
    },
    /// The task did not get the lock. `at` is the time just after the end of the attempt.
    NotAcquired {
        /// `held`, `cancelled`, `deadlock` where a scope may be in a cycle, or the name of the error's `ErrorKind`.
        why: String,
        /// The error message.
        error: Option<String>,
    },
    /// The task checked whether its lock was still valid. `at` is the time just before the check.
    ValidityChecked {
        /// Whether the lock was valid.
        valid: bool,
        /// The lease's deadline just after the check.
        until: Nanos,
    },
    /// The lease was renewed.
    Renewed {
        /// The lease's new deadline.
        until: Nanos,
    },
    /// The task sends a request to the resource. `at` is the time just before the request.
    RequestSent,
    /// The resource responded. `at` is the time just after the response arrived.
    ResponseReceived {
        /// Whether the fence accepted the token.
        accepted: bool,
    },
    /// The lock was lost. `at` is the time just after `lost()` returned.
    Lost {
        /// The reported cause.
        cause: String,
        /// The lease's deadline when the lock was lost.
        until: Nanos,
    },
    /// The task releases or drops the lock. `at` is the time just before the release.
    ReleaseStarted,
    /// The call to release the lock returned. `at` is the time just after the call.
    ReleaseFinished {
        /// `released` if the call succeeded. Otherwise, the name of the error's `ErrorKind`.
        how: String,
        /// The error message.
        error: Option<String>,
    },
    /// The lock that the task has just acquired has `at_least`.
    KeptAtLeast {
        /// The time of `at_least` in milliseconds.
        ms: u64,
    },
    /// The task has turned its lock into a ticket. `at` is the time just before the call.
    TicketMade {
        /// The ticket's text.
        ticket: String,
        /// The ticket's fencing token.
        token: u64,
        /// The time of the ticket, and of each of its renewals, in milliseconds.
        ms: u64,
    },
    /// A task renews a ticket. `at` is the time just before the call, which has an id of its own.
    TicketRenewalStarted {
        /// The ticket's text.
        ticket: String,
    },
    /// The renewal has succeeded. `at` is the time just after the call.
    TicketRenewed,
    /// The attempt that has just started is the adoption of a ticket.
    Adopts {
        /// The ticket's text.
        ticket: String,
    },
    /// A call such as `run` has started its body. The call has an id of its own.
    BodyStarted,
    /// The body returns. `at` is the time just before it checks its locks for the last time.
    BodyReturned {
        /// The earliest deadline of its locks, or 0 if one is lost.
        until: Nanos,
    },
    /// The call that has run a body has returned.
    RunFinished {
        /// `output`, `skipped`, or the name of the error's `ErrorKind`.
        how: String,
        /// The error message.
        error: Option<String>,
    },
    /// The attempt that has just started is the call of a job. If it gets the lock, it runs the job.
    JobCalled {
        /// The number of the period, or the id.
        turn: u64,
        /// Whether `turn` is a period.
        is_period: bool,
    },
    /// The task is about to record the success of its run.
    JobSucceeds,
    /// The task has recorded its success, or has found that of another run.
    JobDone {
        /// The fencing token of the run.
        token: u64,
    },
    /// A task has got the locks of a piece, and has finished with them.
    PieceUsed {
        /// Which piece.
        piece: Piece,
    },
    /// A call was still waiting long after the last fault.
    NotServed {
        /// The key or the piece.
        what: String,
    },
    /// dlock has logged a warning.
    Warned {
        /// The message and all other fields.
        text: String,
    },
    /// The process was stopped or got no CPU time. `at` is the time at which the process resumed.
    Suspended {
        /// The last time that the process ran before the suspension.
        from: Nanos,
    },
    /// All tasks have ended, and the process holds no lock.
    Idle,
    /// The client could not be created or closed, or a task panicked.
    Failed {
        /// The error message.
        error: String,
    },
}

/// A line of a worker's history.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct WorkerRecord {
    /// The acquisition that the event belongs to. For events that concern the whole process, only `worker` and
    /// `restarts` are set.
    pub id: AcquisitionId,
    /// What happened.
    #[serde(flatten)]
    pub event: WorkerEvent,
}

/// A request that the resource accepted or refused. `at` is the time at which the resource handled the request.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ResourceRecord {
    /// The id of the attempt in which the sender acquired the lock.
    pub id: AcquisitionId,
    /// The key of the lock.
    pub key: String,
    /// The mode in which the sender holds the lock.
    pub mode: Mode,
    /// The sender's token.
    pub token: u64,
    /// The sender's `fence_floor`. For shared locks and permits, the fence checks this value instead of `token`.
    pub floor: Option<u64>,
    /// For a write, the value that the sender read immediately before writing. `None` for a read.
    pub base: Option<u64>,
    /// The value before the request was handled.
    pub value: u64,
    /// Whether the fence accepted the request.
    pub accepted: bool,
}

/// An event recorded by the nemesis, which is the part of the program that injects the faults.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum NemesisEvent {
    /// A fault begins. `at` is the time just before the fault.
    Started {
        /// The fault, with its targets.
        fault: crate::schedule::Fault,
        /// How many times the worker was restarted before the fault. Set only if the fault kills or pauses a worker.
        restarts: Option<u32>,
    },
    /// A fault is over. `at` is the time just after the fault.
    Ended {
        /// The fault, with its targets.
        fault: crate::schedule::Fault,
    },
    /// An operator has tried to break a holder or a waiter.
    Broke {
        /// Its id in the store.
        holder: String,
        /// `false` if it was certainly still waiting. It must then not take the lock beside the next waiter.
        may_have_held: bool,
    },
    /// The switch of a move has been made.
    Switched,
    /// No lock lives only in the old store, so workers that start from now on may use only the new one.
    OldStoreLeft,
    /// All faults are over, and all servers are ready again.
    AllEnded,
}

/// What a new client observed after the last fault.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum ProbeEvent {
    /// The client acquired a key.
    Acquired {
        /// The key of the lock.
        key: String,
        /// How long the client waited for the key, in milliseconds.
        took_ms: u64,
        /// How long the client may wait for the key, in milliseconds.
        limit_ms: u64,
    },
    /// The client could not acquire a key.
    NotAcquired {
        /// The key of the lock.
        key: String,
        /// The error message.
        error: String,
    },
    /// A worker did not carry out a command within the time limit.
    WorkerStuck {
        /// The number of the worker.
        worker: u32,
        /// The command that the worker did not carry out.
        what: String,
    },
}

/// Whether a crash or a pause can make the store's server lose leases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LosesLeases {
    /// The server never loses leases.
    Never,
    /// The server loses leases when it is killed and restarted.
    WhenKilled,
    /// Shortly after a paused server resumes, it may lose leases. When a paused etcd leader resumes, it can revoke
    /// leases that the new leader has renewed (etcd-io/etcd#15247).
    WhenResumed,
}

/// The parameters of a run, including the guarantees that the store provides.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RunInfo {
    /// The name of the tested store.
    pub store: String,
    /// The seed that determines the faults.
    pub seed: u64,
    /// The length of the fault schedule, in seconds.
    pub seconds: u64,
    /// `false` for a control run, in which workers keep using lost locks and the resource accepts stale tokens.
    pub checks: bool,
    /// Whether a crash or a pause can make the store's server lose leases.
    pub loses_leases: LosesLeases,
    /// Whether each lease has its own TTL, instead of ending with its client's session.
    pub own_ttl: bool,
}

impl<E: Serialize> Timed<E> {
    /// Creates an event with the current time.
    pub fn now(event: E) -> Self {
        Self { at: now(), event }
    }
}

/// Writes events to a history file. A killed process loses at most the line that it was writing.
#[derive(Debug)]
pub struct Recorder(File);

impl Recorder {
    /// Opens the file for appending, and creates it if it is missing.
    ///
    /// # Errors
    /// Fails if the file can't be written.
    pub fn open(path: &Path) -> std::io::Result<Self> {
        OpenOptions::new().create(true).append(true).open(path).map(Self)
    }

    /// Appends a line with a single `write(2)`, so that lines from different threads don't mix.
    ///
    /// # Panics
    /// Panics if the disk is full, because an incomplete history proves nothing.
    pub fn record<E: Serialize>(&self, event: &Timed<E>) {
        let mut text = serde_json::to_vec(event).expect("an event is JSON");
        text.push(b'\n');
        (&self.0).write_all(&text).expect("the history can be written");
    }
}

/// Reads all events from a file. The last line may be incomplete if the process that wrote it was killed.
///
/// # Errors
/// Fails if the file can't be read, or if a complete line is not a valid event.
pub fn read<E: DeserializeOwned>(path: &Path) -> Result<Vec<Timed<E>>, String> {
    let text = std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))?;
    let mut events = Vec::new();
    for (index, line) in text.split_inclusive('\n').enumerate() {
        match serde_json::from_str(line) {
            Ok(event) => events.push(event),
            Err(_) if !line.ends_with('\n') => {}
            Err(error) => return Err(format!("{}:{}: {error}", path.display(), index + 1)),
        }
    }
    Ok(events)
}

pub(crate) fn cause_name(cause: LostCause) -> String {
    cause.as_str().to_owned()
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
