//! [`Handoff`]: passes the command's file descriptors from one `dlock` process to the next.

use super::message::{Instruction, LENGTH};
use dlocks::Moment;
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;

/// The first message that `dlock` sends to the supervisor. The supervisor forwards it to the launcher.
pub(super) struct Handoff {
    /// The command must end by this time.
    pub(super) deadline: Moment,
    /// The command's standard input.
    pub(super) stdin: OwnedFd,
    /// With a local store, the lock remains held as long as any process has this file open.
    pub(super) lock_keeper: Option<File>,
}

impl Handoff {
    pub(super) fn send(&self, socket: &UnixStream) -> io::Result<()> {
        let mut descriptors = vec![self.stdin.as_fd()];
        descriptors.extend(self.lock_keeper.as_ref().map(AsFd::as_fd));
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        if !ancillary.push(SendAncillaryMessage::ScmRights(&descriptors)) {
            return Err(io::Error::other("no room for two descriptors"));
        }
        let message = Instruction::Deadline(self.deadline.as_nanos()).encode();
        sendmsg(socket, &[IoSlice::new(&message)], &mut ancillary, SendFlags::empty())?;
        Ok(())
    }

    /// Waits for the message on this process's standard input, which must be a socket. Also returns that socket.
    pub(super) fn receive() -> io::Result<(Self, UnixStream)> {
        let socket = UnixStream::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut bytes = [0; LENGTH];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let received = recvmsg(&socket, &mut [IoSliceMut::new(&mut bytes)], &mut ancillary, RecvFlags::WAITALL)?;
        let mut descriptors = ancillary
            .drain()
            .filter_map(
                |message| if let RecvAncillaryMessage::ScmRights(rights) = message { Some(rights) } else { None },
            )
            .flatten();
        let (LENGTH, Some(stdin), lock_keeper) = (received.bytes, descriptors.next(), descriptors.next()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "only dlock starts this command; use `dlock run`"));
        };
        // Keep the launcher and the command from inheriting these file descriptors by accident.
        for descriptor in std::iter::once(&stdin).chain(&lock_keeper) {
            fcntl_setfd(descriptor, FdFlags::CLOEXEC)?;
        }
        let deadline = Moment::from_nanos(bytes[1..].try_into().map_or(0, u64::from_le_bytes));
        Ok((Self { deadline, stdin, lock_keeper: lock_keeper.map(File::from) }, socket))
    }
}
