//! [`Call`]: one call to the `lock.lua` script.

use dlock_core::{HolderId, LockKey, Mode, Request};
use redis::{Cmd, RedisWrite, Script};
use std::borrow::Cow;
use std::time::Duration;

/// The top of `lock.lua` describes the operations and their arguments.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) key: LockKey,
    /// The holder or waiter that the call applies to.
    pub(crate) id: HolderId,
    pub(crate) operation: Operation,
}

#[derive(Debug)]
pub(crate) enum Operation {
    Acquire {
        request: Request,
        if_held: IfHeld,
    },
    Renew {
        ttl: Duration,
    },
    /// Removes a holder or a waiter. Until `ignore_for` has passed, the server refuses late acquire requests with the same id.
    Remove {
        ignore_for: Duration,
    },
    Inspect,
}

/// What an acquisition does if the lock is already held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfHeld {
    /// Returns at once.
    Return,
    /// Enters the queue.
    Queue,
    /// Renews the waiter's queue entry, but does not create a new one.
    Stay,
}

/// Builds the command that runs the script for these calls.
pub(crate) fn command<'a>(
    script: &Script,
    channel: &str,
    calls: impl ExactSizeIterator<Item = &'a Call> + Clone,
) -> Cmd {
    const BYTES_PER_CALL: usize = 256;
    let mut command = Cmd::with_capacity(3 + 3 * calls.len(), 64 + BYTES_PER_CALL * calls.len());
    command.arg("EVALSHA").arg(script.get_hash()).arg(calls.len());
    for call in calls.clone() {
        command.arg(call.key.as_str());
    }
    for call in calls {
        command.arg(call.id.as_str());
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        match &call.operation {
            Operation::Acquire { request, if_held } => {
                let name = if *if_held == IfHeld::Stay { "stay" } else { "acquire" };
                let ttl = request.ttl().as_millis();
                let mode: Cow<'_, str> = match request.mode() {
                    Mode::Exclusive => "exclusive".into(),
                    Mode::Shared => "shared".into(),
                    Mode::Permit { limit } => format!("permit:{limit}").into(),
                };
                let tokens = request.tokens();
                let channel = if *if_held == IfHeld::Return { "" } else { channel };
                let label = request.label();
                command.write_arg_fmt(format_args!("{name}|{ttl}|{mode}|{tokens}|{channel}|{label}"));
            }
            Operation::Renew { ttl } => command.write_arg_fmt(format_args!("renew|{}", millis(*ttl))),
            Operation::Remove { ignore_for } => command.write_arg_fmt(format_args!("remove|{}", millis(*ignore_for))),
            Operation::Inspect => command.write_arg(b"inspect|0"),
        }
    }
    command
}
