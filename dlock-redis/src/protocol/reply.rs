//! Reads the replies of the `lock.lua` script.

use crate::error::not_understood;
use dlock_core::{FencingToken, HolderId, HolderInfo, LockInfo, LockKey, Mode, Result, WaiterInfo};
use redis::{FromRedisValue, Value};
use std::time::{Duration, SystemTime};

/// The reply to an acquisition.
#[derive(Debug)]
pub(crate) enum Answer {
    Granted {
        token: FencingToken,
        last_token: FencingToken,
    },
    /// The lock is held, and the request was not added to the queue.
    Held(LockInfo),
    /// The request has been queued. The waiter must ask again after the duration, for example because a queue entry in
    /// front of it expires.
    Waiting(LockInfo, Option<Duration>),
    /// This id is no longer a holder or a waiter, because it was removed.
    Gone,
    /// The lock is in use with a mode that can't be mixed with the requested one.
    Disagrees(Mode),
}

/// A holder's mode, id, remaining time, token and label. A non-dlock client has an unknown mode, no token and no label.
type Holder = (String, String, Option<u64>, Option<u64>, Option<String>);
/// A waiter's id, mode, arrival time and label.
type Waiter = (String, String, u64, String);

impl Answer {
    pub(crate) fn read(key: &LockKey, reply: &Value) -> Result<Self> {
        Self::parse(key, reply).ok_or_else(|| not_understood("result of an acquisition"))
    }

    fn parse(key: &LockKey, reply: &Value) -> Option<Self> {
        let Value::Array(parts) = reply else {
            let tokens = match reply {
                Value::BulkString(tokens) => std::str::from_utf8(tokens).ok()?,
                other => &parse::<String>(other)?,
            };
            let mut tokens = tokens.split('|').map(|token| token.parse().ok().map(FencingToken));
            let token = tokens.next()??;
            return Some(Answer::Granted { token, last_token: tokens.next().unwrap_or(Some(token))? });
        };
        let (name, rest) = parts.split_first()?;
        Some(match (parse::<String>(name)?.as_str(), rest) {
            ("held", lock) => Answer::Held(parse_lock(key, lock)?),
            ("waiting", [in_front_expires_in, lock @ ..]) => {
                let in_front_expires_in = parse::<Option<u64>>(in_front_expires_in)?;
                Answer::Waiting(parse_lock(key, lock)?, in_front_expires_in.map(Duration::from_millis))
            }
            ("gone", []) => Answer::Gone,
            ("disagrees", [mode]) => Answer::Disagrees(parse_mode(&parse::<String>(mode)?)?),
            _ => return None,
        })
    }
}

/// Reads the mark of the last step, if the server has refused a transfer because of it.
pub(crate) fn read_step(reply: &Value) -> Option<u64> {
    parse::<(String, u64)>(reply).filter(|(name, _)| name == "step").map(|(_, mark)| mark)
}

/// Reads the reply to `inspect`.
pub(crate) fn read_lock(key: &LockKey, reply: &Value) -> Result<LockInfo> {
    let parse = || {
        let Value::Array(parts) = reply else { return None };
        let (waiters, lock) = parts.split_first()?;
        let mut info = parse_lock(key, lock)?;
        info.waiters = Some(parse::<Vec<Waiter>>(waiters)?.into_iter().map(waiter_info).collect());
        Some(info)
    };
    parse().ok_or_else(|| not_understood("state of a lock"))
}

pub(crate) fn parse<T: FromRedisValue>(value: &Value) -> Option<T> {
    T::from_redis_value_ref(value).ok()
}

pub(crate) fn parse_mode(text: &str) -> Option<Mode> {
    match text {
        "exclusive" => Some(Mode::Exclusive),
        "shared" => Some(Mode::Shared),
        _ => Some(Mode::Permit { limit: text.strip_prefix("permit:")?.parse().ok()? }),
    }
}

fn parse_lock(key: &LockKey, parts: &[Value]) -> Option<LockInfo> {
    let [last_token, holders] = parts else { return None };
    let mut info = LockInfo::free(key.clone());
    info.waiters = None;
    info.last_token = Some(FencingToken(parse(last_token)?)).filter(|token| token.0 > 0);
    info.holders = parse::<Vec<Holder>>(holders)?.into_iter().map(holder_info).collect();
    info.holders.sort_by_key(|holder| holder.token);
    Some(info)
}

pub(crate) fn holder_info((mode, id, left, token, label): Holder) -> HolderInfo {
    let mut holder = HolderInfo::new(HolderId::from_store(id));
    holder.is_foreign_data = token.is_none() && left.is_none();
    holder.mode = parse_mode(&mode);
    holder.remaining = left.map(Duration::from_millis);
    holder.token = token.map(FencingToken);
    // A token is the time at which the lock was granted, unless the server's clock was set back.
    holder.since = token.map(|token| SystemTime::UNIX_EPOCH + Duration::from_micros(token));
    holder.label = label;
    holder
}

pub(crate) fn waiter_info((id, mode, since, label): Waiter) -> WaiterInfo {
    let mut waiter = WaiterInfo::new(HolderId::from_store(id));
    waiter.mode = parse_mode(&mode);
    waiter.since = Some(SystemTime::UNIX_EPOCH + Duration::from_millis(since));
    waiter.label = Some(label);
    waiter
}
