//! [`Call`]: one operation on a lock or a note.

use super::keys;
use crate::connection::context::Context;
use crate::connection::link::Link;
use dlock_core::backend::Request;
use dlock_core::{HolderId, LockKey, Mode, Moment};
use redis::{Cmd, RedisWrite};
use std::borrow::Cow;
use std::sync::OnceLock;
use std::time::Duration;

/// The top of `lock.lua` describes the operations and their arguments.
#[derive(Debug)]
pub(crate) struct Call {
    pub(crate) key: LockKey,
    /// The holder or waiter that the call applies to.
    pub(crate) id: HolderId,
    pub(crate) operation: Operation,
    /// Set if the call had to wait for the end of a pause before it was sent.
    pub(crate) resumed_at: OnceLock<Moment>,
}

#[derive(Debug)]
pub(crate) enum Operation {
    Acquire {
        request: Request,
        if_held: IfHeld,
    },
    Renew {
        ttl: Duration,
        by: Renewer,
    },
    /// Removes a holder or a waiter. Until `ignore_for` has passed, the server refuses late acquire requests with the
    /// same id.
    Remove {
        ignore_for: Duration,
    },
    /// Gives an exclusive lock from one holder to the call's id. Until `ignore_for` has passed, the server refuses late
    /// acquire requests of that holder. That time is zero for an adoption, and only then.
    Transfer {
        request: Request,
        from: HolderId,
        ignore_for: Duration,
        /// The mark of the last step under the ticket `from`, as the server has reported it. Zero at first.
        step: u64,
    },
    Inspect,
    /// Removes the copy of a lock that is no longer held.
    Sweep,
    ReadNote,
    /// The arguments of `note.lua`.
    SwapNote {
        expected: String,
        value: String,
    },
}

/// Who gives a lease a new time.
#[derive(Debug)]
pub(crate) enum Renewer {
    Holder,
    /// A call of `prolong`. Only the first request with this id can shorten the time.
    Request(HolderId),
    /// A step under a ticket, which never shortens the time.
    Step,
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

/// How the client sends a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    Usual,
    /// For a cluster with several shards, which needs all keys of a lock in one slot.
    Sharded,
    /// A call that uses only one key, because the slot is moving.
    OwnKey,
    /// The same, sent to the server to which the slot is moving.
    Asking,
}

impl Form {
    pub(crate) fn is_for_moving_slot(self) -> bool {
        matches!(self, Self::OwnKey | Self::Asking)
    }
}

impl Call {
    pub(crate) fn new(key: &LockKey, id: HolderId, operation: Operation) -> Self {
        Self { key: key.clone(), id, operation, resumed_at: OnceLock::new() }
    }

    pub(crate) fn without_id(key: &LockKey, operation: Operation) -> Self {
        Self::new(key, HolderId::from_store(""), operation)
    }

    /// Whether the caller may become a holder.
    pub(crate) fn may_grant(&self) -> bool {
        matches!(self.operation, Operation::Acquire { .. } | Operation::Transfer { ignore_for: Duration::ZERO, .. })
    }

    /// Whether the caller waits if others hold the lock.
    pub(crate) fn may_queue(&self) -> bool {
        matches!(self.operation, Operation::Acquire { if_held: IfHeld::Queue | IfHeld::Stay, .. })
    }

    /// Whether a second request, after the reply to the first, has the same result.
    pub(crate) fn is_repeatable(&self) -> bool {
        !matches!(self.operation, Operation::SwapNote { .. } | Operation::Remove { .. })
    }

    /// Whether a reply may count only if the replicas have it (rule D5). A caller reads a note to learn whether its
    /// write has succeeded, so that read must wait too.
    pub(crate) fn may_need_replicas(&self) -> bool {
        !matches!(self.operation, Operation::Remove { .. } | Operation::Inspect | Operation::Sweep)
    }

    fn is_for_note(&self) -> bool {
        matches!(self.operation, Operation::ReadNote | Operation::SwapNote { .. })
    }

    /// Only such a call can run while its slot moves.
    pub(crate) fn needs_one_key(&self) -> bool {
        self.is_for_note() || matches!(self.operation, Operation::Renew { .. })
    }

    pub(crate) fn renews_lease(&self) -> bool {
        matches!(self.operation, Operation::Renew { by: Renewer::Holder, .. })
    }

    fn own_key(&self) -> Cow<'_, str> {
        if self.is_for_note() { format!("{}{}", self.key, keys::NOTE).into() } else { self.key.as_str().into() }
    }

    pub(crate) fn slot(&self) -> u16 {
        keys::slot(&self.own_key())
    }

    /// If `false`, the call needs a request of its own, which declares only the lock's own key. A cluster refuses to
    /// declare keys of several slots, but with one shard it lets the script use them.
    pub(crate) fn declares_all_keys(&self, is_cluster: bool, form: Form) -> bool {
        let has_one_slot = || !is_cluster || keys::has_one_slot(self.key.as_str());
        !self.is_for_note() && (form == Form::Sharded || form == Form::Usual && has_one_slot())
    }
}

/// Builds the command that runs the script for these calls.
pub(crate) fn command<'a>(link: &Link, form: Form, calls: impl ExactSizeIterator<Item = &'a Call> + Clone) -> Cmd {
    const BYTES_PER_CALL: usize = 384;
    let context = &*link.context;
    let is_cluster = link.is_cluster();
    let keeps_copies = link.keeps_copies();
    let helpers = keys::helpers(keeps_copies);
    let keys_per_call = 1 + helpers.len();
    if let Some(call) = calls.clone().next().filter(|call| call.is_for_note()) {
        return note_command(context, call);
    }
    let channel = context.channel.as_str();
    let mut command = Cmd::with_capacity(4 + (keys_per_call + 2) * calls.len(), 64 + BYTES_PER_CALL * calls.len());
    command.arg("EVALSHA").arg(context.script(keeps_copies).get_hash());
    match calls.clone().next() {
        Some(first) if first.declares_all_keys(is_cluster, form) => {
            command.arg(keys_per_call * calls.len() + usize::from(is_cluster));
            for call in calls.clone() {
                command.arg(call.key.as_str());
                keys::write_helpers(&mut command, call.key.as_str(), helpers, form == Form::Sharded);
            }
            if is_cluster {
                keys::write_helpers(&mut command, first.key.as_str(), &[keys::ABSENT], form == Form::Sharded);
            }
        }
        first => {
            command.arg(1).arg(first.map(|call| call.key.as_str()));
        }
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
            Operation::Renew { ttl, by } => {
                let name = if form.is_for_moving_slot() { "keep" } else { "renew" };
                let ttl = millis(*ttl);
                match by {
                    Renewer::Holder => command.write_arg_fmt(format_args!("{name}|{ttl}")),
                    Renewer::Request(id) => command.write_arg_fmt(format_args!("{name}|{ttl}|{id}")),
                    Renewer::Step => command.write_arg_fmt(format_args!("{name}|{ttl}|step")),
                }
            }
            Operation::Remove { ignore_for: Duration::ZERO } => command.write_arg(b"remove|0"),
            Operation::Remove { ignore_for } => command.write_arg_fmt(format_args!("remove|{}", millis(*ignore_for))),
            Operation::Transfer { request, from, ignore_for, step } => {
                let ttl = request.ttl().as_millis();
                let label = request.label();
                command.write_arg_fmt(format_args!("transfer|{ttl}|{}|{from}|{step}|{label}", millis(*ignore_for)));
            }
            Operation::Inspect => command.write_arg(b"inspect|0"),
            Operation::Sweep => command.write_arg(b"sweep|0"),
            Operation::ReadNote | Operation::SwapNote { .. } => unreachable!("a note has a request of its own"),
        }
    }
    command
}

fn note_command(context: &Context, call: &Call) -> Cmd {
    let key = &*call.own_key();
    match &call.operation {
        Operation::SwapNote { expected, value } => {
            redis::cmd("EVALSHA").arg(&[context.note_script.get_hash(), "1", key, expected, value]).take()
        }
        _ => redis::cmd("GET").arg(key).take(),
    }
}
