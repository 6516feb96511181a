//! The messages between `dlock` and its supervisor: nine bytes each.

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};

pub(super) const LENGTH: usize = 9;

/// A message from `dlock` to the supervisor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Instruction {
    /// The command must end by this time, in nanoseconds since boot.
    Deadline(u64),
    /// Send this signal to the command.
    Signal(u64),
    /// Send SIGTERM to the command now, and SIGKILL after the grace period.
    End,
}

/// A message from the supervisor to `dlock`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Report {
    /// The command is about to start in the process group with this id.
    Starting(u64),
    /// The command ended with this status, and its process group is empty.
    Ended(u64),
    /// The command could not be executed, for example because it does not exist. `dlock` exits with this status.
    NotExecuted(u64),
    /// The supervisor terminated the command because the lock was lost or about to be lost. The command's process group is now empty.
    Terminated,
}

impl Instruction {
    pub(super) fn encode(self) -> [u8; LENGTH] {
        match self {
            Instruction::Deadline(at) => encode(b'D', at),
            Instruction::Signal(number) => encode(b'S', number),
            Instruction::End => encode(b'E', 0),
        }
    }

    /// Returns `None` if `dlock` has exited.
    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> Option<Self> {
        match read(from).await? {
            (b'D', at) => Some(Instruction::Deadline(at)),
            (b'S', number) => Some(Instruction::Signal(number)),
            _ => Some(Instruction::End),
        }
    }
}

impl Report {
    pub(super) async fn write(self, to: &mut (impl AsyncWrite + Unpin)) {
        let bytes = match self {
            Report::Starting(group) => encode(b'P', group),
            Report::Ended(status) => encode(b'X', status),
            Report::NotExecuted(status) => encode(b'N', status),
            Report::Terminated => encode(b'T', 0),
        };
        // Writing fails if `dlock` has exited.
        let _ = to.write_all(&bytes).await;
    }

    /// Returns `None` if the supervisor has exited.
    pub(super) async fn read(from: &mut (impl AsyncRead + Unpin)) -> Option<Self> {
        match read(from).await? {
            (b'P', group) => Some(Report::Starting(group)),
            (b'N', status) => Some(Report::NotExecuted(status)),
            (b'T', _) => Some(Report::Terminated),
            (_, status) => Some(Report::Ended(status)),
        }
    }
}

fn encode(kind: u8, value: u64) -> [u8; LENGTH] {
    let mut bytes = [kind; LENGTH];
    bytes[1..].copy_from_slice(&value.to_le_bytes());
    bytes
}

async fn read(from: &mut (impl AsyncRead + Unpin)) -> Option<(u8, u64)> {
    let mut bytes = [0; LENGTH];
    from.read_exact(&mut bytes).await.ok()?;
    let (kind, value) = bytes.split_first()?;
    Some((*kind, u64::from_le_bytes(value.try_into().ok()?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn messages_are_read_as_they_were_written() {
        let (mut here, mut there) = tokio::io::duplex(64);
        for instruction in [Instruction::Deadline(u64::MAX), Instruction::Signal(15), Instruction::End] {
            here.write_all(&instruction.encode()).await.unwrap();
            assert_eq!(Instruction::read(&mut there).await, Some(instruction));
        }
        for report in [Report::Starting(42), Report::Ended(143), Report::NotExecuted(127), Report::Terminated] {
            report.write(&mut there).await;
            assert_eq!(Report::read(&mut here).await, Some(report));
        }
        drop(there);
        assert_eq!(Report::read(&mut here).await, None);
    }
}
