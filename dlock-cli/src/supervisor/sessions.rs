//! [`Sessions`]: decides how long the session of a [wrapper](super::wrapper) belongs to the job (rule S4).
//!
//! What the wrapper's command leaves behind when it returns is a daemon, as in `su -c 'nohup server &'`. After a
//! terminating signal, the command has not returned by itself, and its session stays.

use super::Escaped;
use super::open_files::{FileId, outputs};
use super::process::Process;
use rustix::process::{Pid, WaitStatus, getpid};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;

/// A session is forgotten when this many looks in a row have found no process in it, because its id may be reused. One
/// look can miss a process whose parent is just exiting.
const EMPTY_LOOKS: u8 = 20;

/// A wrapper exits with 128 plus the number of the signal that has ended its command.
const STATUSES_OF_SIGNALS: RangeInclusive<i32> = 129..=192;

/// Why a process keeps a session in the job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// It exits right after its command, and only its status can show how the command has ended.
    Wrapper,
    Command,
    /// A nested `dlock` that uses the job's lock.
    Nested,
}

#[derive(Debug)]
struct Keeper {
    process: Process,
    role: Role,
}

impl Keeper {
    /// A zombie counts only until this process has reaped it, and knows its status. Other parents may never reap.
    fn is_present(&self) -> bool {
        let Some(now) = Process::read(self.process.pid) else { return false };
        now.started == self.process.started && (!now.is_zombie || now.is_child_of(getpid()))
    }
}

#[derive(Debug, Default)]
struct Session {
    keepers: Vec<Keeper>,
    /// The session in which the wrapper runs.
    outer: Option<i32>,
    /// Whether a signal has ended the command. After a signal to the wrapper, that holds until the command returns.
    was_killed: bool,
    /// Where the wrapper lets its command write. A script may have redirected that.
    outputs: Vec<FileId>,
    empty_looks: u8,
}

/// The sessions by their ids.
#[derive(Debug, Default)]
pub(super) struct Sessions {
    sessions: BTreeMap<i32, Session>,
    /// The sessions that have left the job.
    escaped: BTreeMap<i32, Session>,
    /// Whether the job has got a terminating signal. No session leaves it after that.
    are_kept: bool,
}

impl Sessions {
    /// Adds the session that `leader` has opened for `wrapper`, or is about to open.
    pub(super) fn add(&mut self, wrapper: &Process, leader: &Process, leaders_role: Role) {
        let id = leader.pid.as_raw_pid();
        let new = || Session { outputs: outputs(wrapper.pid), ..Session::default() };
        let session = self.sessions.entry(id).or_insert_with(new);
        session.outer = Some(wrapper.session);
        session.empty_looks = 0;
        self.add_keeper(id, wrapper, Role::Wrapper);
        self.add_keeper(id, leader, leaders_role);
    }

    /// Keeps a wrapper's session in the job while `process` runs.
    pub(super) fn add_keeper(&mut self, session: i32, process: &Process, role: Role) {
        let Some(session) = self.sessions.get_mut(&session) else { return };
        if !session.keepers.iter().any(|keeper| keeper.process.pid == process.pid && keeper.role == role) {
            session.keepers.push(Keeper { process: process.clone(), role });
        }
    }

    /// Whether this process leads a session without being its command, as the copy of `sudo` does.
    pub(super) fn is_monitor(&self, pid: Pid) -> bool {
        let Some(session) = self.sessions.get(&pid.as_raw_pid()) else { return false };
        !session.keepers.iter().any(|keeper| keeper.process.pid == pid && keeper.role == Role::Command)
    }

    /// Returns whether the session is a wrapper's, and notes that it still has a process.
    pub(super) fn confirm(&mut self, session: i32) -> bool {
        self.escaped.entry(session).and_modify(|session| session.empty_looks = 0);
        self.sessions.get_mut(&session).map(|session| session.empty_looks = 0).is_some()
    }

    pub(super) fn keep_all(&mut self) {
        self.are_kept = true;
    }

    /// Notes the status of a child that has ended. A command becomes such a child if its wrapper dies first.
    pub(super) fn reaped(&mut self, pid: Pid, status: WaitStatus) {
        let has_died = status.terminating_signal().is_some();
        // A crash, or Ctrl-C in a wrapper's own terminal, reaches only the command.
        let shows_signal = status.exit_status().is_some_and(|status| STATUSES_OF_SIGNALS.contains(&status));
        for session in self.sessions.values_mut() {
            for keeper in session.keepers.iter().filter(|keeper| keeper.process.pid == pid) {
                match keeper.role {
                    Role::Wrapper => session.was_killed |= has_died || shows_signal,
                    Role::Command => session.was_killed = has_died,
                    Role::Nested => {}
                }
            }
        }
    }

    /// Removes the sessions that have left the job. `is_signalled` is asked after the processes were read, so it knows
    /// each signal that may have ended one.
    pub(super) fn begin_look(&mut self, is_signalled: impl FnOnce() -> bool) {
        for session in self.sessions.values_mut() {
            session.empty_looks += 1;
            session.keepers.retain(Keeper::is_present);
        }
        self.sessions.retain(|_, session| session.empty_looks <= EMPTY_LOOKS);
        self.escaped.values_mut().for_each(|session| session.empty_looks += 1);
        self.escaped.retain(|_, session| session.empty_looks <= EMPTY_LOOKS);
        if self.abandoned().is_some() && is_signalled() {
            self.keep_all();
        }
        while let Some(id) = self.abandoned() {
            let session = self.sessions.remove(&id).unwrap_or_default();
            self.escaped.insert(id, Session { empty_looks: 1, ..session });
            // A wrapper that the command has left behind is a daemon too.
            for inner in self.sessions.values_mut().filter(|session| session.outer == Some(id)) {
                inner.keepers.retain(|keeper| keeper.role == Role::Nested);
            }
        }
    }

    /// A session that nothing keeps in the job.
    fn abandoned(&self) -> Option<i32> {
        if self.are_kept {
            return None;
        }
        self.sessions.iter().find(|(_, session)| session.keepers.is_empty() && !session.was_killed).map(|(id, _)| *id)
    }

    /// The processes whose exit may take a session out of the job.
    pub(super) fn keepers(&self) -> Vec<Pid> {
        if self.are_kept {
            return Vec::new();
        }
        let processes = self.sessions.values().flat_map(|session| &session.keepers).map(|keeper| &keeper.process);
        processes.filter(|process| !process.is_zombie).map(|process| process.pid).collect()
    }

    pub(super) fn leaders(&self) -> Vec<Pid> {
        self.sessions.keys().copied().filter_map(Pid::from_raw).collect()
    }

    /// The sessions that have left the job, and had a process at the last look. Only the supervisor calls this, whose
    /// own output is the command's.
    pub(super) fn escaped(&self) -> Escaped {
        let mut escaped = Escaped::default();
        for (id, session) in self.escaped.iter().filter(|(_, session)| session.empty_looks == 0) {
            escaped.leaders.extend(Pid::from_raw(*id));
            escaped.outputs.extend(&session.outputs);
        }
        if !escaped.leaders.is_empty() {
            escaped.outputs.extend(outputs(getpid()));
        }
        escaped
    }

    /// The sessions of a job that is about to be killed.
    pub(super) fn kept(leaders: &[Pid]) -> Self {
        let sessions = leaders.iter().map(|leader| (leader.as_raw_pid(), Session::default())).collect();
        Self { sessions, are_kept: true, ..Self::default() }
    }
}
