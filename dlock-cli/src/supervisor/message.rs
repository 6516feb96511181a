//! The messages between `dlock` and its supervisor.

use super::Escaped;
use super::open_files::FileId;
use rustix::process::{Pid, Signal};
use std::time::Duration;
use tokio::io::{AsyncBufRead, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, Lines};

/// The length of an instruction: one byte for its kind, and a number. An instruction is so short that it never arrives
/// in parts.
pub(super) const LENGTH: usize = 9;

/// A message from `dlock` to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Instruction {
    /// This process is the [witness](super::witness) of the caller's process group.
    Witness(Pid),
    /// Let the launcher execute the command.
    Start,
    /// The lease's deadline, in nanoseconds since boot.
    Deadline(u64),
    /// This signal was sent to `dlock` alone.
    Signal(Signal),
    /// This signal was sent to the process group of `dlock`.
    GroupSignal(Signal),
    /// Send SIGTERM to the job now, and SIGKILL after the grace period.
    End,
}

/// A message from the supervisor to `dlock`. Each report is one line of text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// The process with this id will become the command.
    Starting(Pid),
    /// The leaders of the wrappers' sessions that are in the job. `dlock` needs them to kill the job itself.
    Sessions(Vec<Pid>),
    /// The wrappers' sessions that have left the job, and still have processes at its end.
    Escaped(Escaped),
    /// A message for the user.
    Notice(String),
    /// The supervisor itself has received a termination signal, as when systemd signals every process of a service.
    Signalled,
    /// The command has exited with this status. The rest of the job may still run.
    Exited(u8),
    /// Whether work is left after the command. Until the first such report, there is.
    WorkLeft(bool),
    /// The names of the processes that still run some time after the command has exited.
    Lingering(String),
    /// The supervisor has sent SIGTERM to processes that the command left running.
    EndingLeftovers,
    /// The background work of a command that has succeeded has used up its time.
    WorkUnfinished,
    /// The whole job has ended, and the command had this status.
    Ended(u8),
    /// The command could not be executed, for example because it does not exist. `dlock` exits with this status.
    NotExecuted(u8),
    /// The supervisor has terminated the whole job, because the lock was lost or about to be lost.
    Terminated,
}

impl Instruction {
    pub(super) fn encode(self) -> [u8; LENGTH] {
        let number = |signal: Signal| u64::from(signal.as_raw().unsigned_abs());
        let (kind, value) = match self {
            Instruction::Witness(pid) => (b'W', u64::from(pid.as_raw_pid().unsigned_abs())),
            Instruction::Start => (b'R', 0),
            Instruction::Deadline(at) => (b'D', at),
            Instruction::Signal(signal) => (b'S', number(signal)),
            Instruction::GroupSignal(signal) => (b'G', number(signal)),
            Instruction::End => (b'E', 0),
        };
        let mut bytes = [kind; LENGTH];
        bytes[1..].copy_from_slice(&value.to_le_bytes());
        bytes
    }

    /// Returns `None` if `dlock` has exited.
    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> Option<Self> {
        let mut bytes = [0; LENGTH];
        from.read_exact(&mut bytes).await.ok()?;
        let [kind, value @ ..] = bytes;
        let value = u64::from_le_bytes(value);
        let signal = || Signal::from_named_raw(i32::try_from(value).ok()?);
        match kind {
            b'W' => Pid::from_raw(i32::try_from(value).ok()?).map(Instruction::Witness),
            b'R' => Some(Instruction::Start),
            b'D' => Some(Instruction::Deadline(value)),
            b'S' => signal().map(Instruction::Signal),
            b'G' => signal().map(Instruction::GroupSignal),
            _ => Some(Instruction::End),
        }
    }
}

impl Report {
    pub(super) async fn write(&self, to: &mut (impl AsyncWrite + Unpin)) {
        let words = |pids: &[Pid]| pids.iter().map(Pid::to_string).collect::<Vec<_>>().join(" ");
        let line = match self {
            Report::Starting(pid) => format!("starting {pid}\n"),
            Report::Sessions(leaders) => format!("sessions {}\n", words(leaders)),
            Report::Escaped(Escaped { leaders, outputs }) => {
                let outputs: Vec<_> = outputs.iter().map(FileId::to_string).collect();
                format!("escaped {} {}\n", words(leaders), outputs.join(" "))
            }
            Report::Notice(text) => format!("notice {}\n", crate::text::printable(text)),
            Report::Signalled => "signalled \n".to_owned(),
            Report::Exited(status) => format!("exited {status}\n"),
            Report::WorkLeft(is_left) => format!("work {is_left}\n"),
            Report::Lingering(names) => format!("lingering {}\n", crate::text::printable(names)),
            Report::EndingLeftovers => "leftovers \n".to_owned(),
            Report::WorkUnfinished => "unfinished \n".to_owned(),
            Report::Ended(status) => format!("ended {status}\n"),
            Report::NotExecuted(status) => format!("not-executed {status}\n"),
            Report::Terminated => "terminated \n".to_owned(),
        };
        // Writing fails if `dlock` has exited.
        let _ = to.write_all(line.as_bytes()).await;
    }

    /// Drops a notice if the socket is full, because a suspended `dlock` must not hold up the supervisor.
    pub(super) async fn write_if_possible(&self, to: &mut (impl AsyncWrite + Unpin)) {
        let _ = tokio::time::timeout(Duration::from_millis(10), self.write(to)).await;
    }

    /// Returns `None` if the supervisor has exited. Cancel-safe.
    pub(super) async fn read(from: &mut Lines<impl AsyncBufRead + Unpin>) -> Option<Self> {
        let line = from.next_line().await.ok()??;
        let pids = |words: &str| words.split(' ').filter_map(|pid| Pid::from_raw(pid.parse().ok()?)).collect();
        match line.split_once(' ')? {
            ("starting", pid) => Pid::from_raw(pid.parse().ok()?).map(Report::Starting),
            ("sessions", leaders) => Some(Report::Sessions(pids(leaders))),
            ("escaped", words) => {
                let outputs = words.split(' ').filter_map(FileId::parse).collect();
                Some(Report::Escaped(Escaped { leaders: pids(words), outputs }))
            }
            ("notice", text) => Some(Report::Notice(text.to_owned())),
            ("signalled", _) => Some(Report::Signalled),
            ("exited", status) => status.parse().ok().map(Report::Exited),
            ("work", is_left) => is_left.parse().ok().map(Report::WorkLeft),
            ("lingering", names) => Some(Report::Lingering(names.to_owned())),
            ("leftovers", _) => Some(Report::EndingLeftovers),
            ("unfinished", _) => Some(Report::WorkUnfinished),
            ("ended", status) => status.parse().ok().map(Report::Ended),
            ("not-executed", status) => status.parse().ok().map(Report::NotExecuted),
            _ => Some(Report::Terminated),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::{AsyncBufReadExt, BufReader};

    #[tokio::test]
    async fn messages_are_read_as_they_were_written() {
        let (mut here, mut there) = tokio::io::duplex(64);
        for instruction in [
            Instruction::Witness(Pid::from_raw(42).unwrap()),
            Instruction::Start,
            Instruction::Deadline(u64::MAX),
            Instruction::Signal(Signal::TERM),
            Instruction::GroupSignal(Signal::INT),
            Instruction::End,
        ] {
            here.write_all(&instruction.encode()).await.unwrap();
            assert_eq!(Instruction::read(&mut there).await, Some(instruction));
        }
        let mut here = BufReader::new(here).lines();
        for report in [
            Report::Starting(Pid::from_raw(42).unwrap()),
            Report::Sessions(Vec::new()),
            Report::Sessions([7, 42].into_iter().filter_map(Pid::from_raw).collect()),
            Report::Escaped(Escaped {
                leaders: vec![Pid::from_raw(7).unwrap()],
                outputs: vec![FileId::parse("8:9").unwrap()],
            }),
            Report::Notice("two words".to_owned()),
            Report::Signalled,
            Report::Exited(1),
            Report::WorkLeft(false),
            Report::Lingering("\"sleep\" (pid 7), pid 8".to_owned()),
            Report::EndingLeftovers,
            Report::WorkUnfinished,
            Report::Ended(143),
            Report::NotExecuted(127),
            Report::Terminated,
        ] {
            report.write(&mut there).await;
            assert_eq!(Report::read(&mut here).await, Some(report));
        }
        drop(there);
        assert_eq!(Report::read(&mut here).await, None);
    }
}
