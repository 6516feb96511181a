//! Reads a lock with plain commands, for a client that only looks. `lock.lua` describes the keys, but a script needs
//! the right to write them.

use crate::error::{CORRUPT, NEWER, from_redis};
use crate::protocol::call::Form;
use crate::protocol::keys;
use crate::protocol::reply::{holder_info, parse, waiter_info};
use dlock_core::{Error, FencingToken, LockInfo, LockKey, Result};
use redis::{Pipeline, Value};
use serde::Deserialize;
use std::collections::HashMap;
use std::time::{Duration, SystemTime};

/// Times are in milliseconds since 1970. Some servers write them with a fraction or an exponent.
#[derive(Deserialize)]
struct Lease {
    expiry: f64,
    token: String,
    last: String,
    label: String,
    /// Only a permit has it, if its limit is above the one in force.
    mode: Option<String>,
}

#[derive(Deserialize)]
struct Entry {
    expiry: f64,
    since: f64,
    mode: String,
    label: String,
}

/// The server runs a pipeline of this size without a break, unless the network splits it. `TIME` comes last, and may be
/// refused.
pub(crate) fn request(key: &LockKey, form: Form) -> Pipeline {
    let mut pipeline = redis::pipe();
    pipeline.cmd("GET").arg(key.as_str()).cmd("PTTL").arg(key.as_str());
    for (name, helper, rest) in [
        ("GET", keys::FENCE, &[][..]),
        ("GET", keys::COPY, &[]),
        ("LRANGE", "queue", &["0", "-1"]),
        ("HGETALL", "waiters", &[]),
    ] {
        let mut command = redis::cmd(name);
        keys::write_helpers(&mut command, key.as_str(), &[helper], form == Form::Sharded);
        pipeline.add_command(command).arg(rest);
    }
    pipeline.cmd("TIME");
    pipeline
}

/// Reads the replies to [`request`].
pub(crate) fn read(key: &LockKey, replies: &Value) -> Result<LockInfo> {
    let Some([value, Value::Int(left), fence, copy, queue, entries, time]) = replies.as_sequence() else {
        return Err(refusal(CORRUPT, "the replies are incomplete"));
    };
    let [value, fence, copy] = [value, fence, copy].map(|reply| parse::<Option<Vec<u8>>>(reply).flatten());
    if value.iter().chain(&fence).any(|value| is_newer(value)) {
        return Err(refusal(NEWER, "the lock has a later format"));
    }
    let now = server_time(time).or_else(|| SystemTime::UNIX_EPOCH.elapsed().ok()).unwrap_or_default();
    let now = now.as_secs_f64() * 1e3;
    let mut info = LockInfo::free(key.clone());
    if let Some(fence) = &fence {
        let token = String::from_utf8_lossy(fence.strip_suffix(b"|").unwrap_or(fence)).parse();
        info.last_token = Some(FencingToken(token.map_err(|_| refusal(CORRUPT, "the fence is not a token"))?));
    }
    // -2 means that the key has just expired, and -1 that it has no expiry.
    if let Some(value) = value.filter(|_| *left != -2) {
        add_holders(&mut info, &value, u64::try_from(*left).ok(), now);
    } else if let Some(copy) = copy
        && matches!(fence.as_deref(), Some([b'0', b'0'..=b'9', ..]))
    {
        add_holders_of_copy(&mut info, &String::from_utf8_lossy(&copy), now);
    }
    let entries: HashMap<String, Vec<u8>> = parse(entries).unwrap_or_default();
    for id in parse::<Vec<String>>(queue).unwrap_or_default() {
        let Some(json) = entries.get(&id) else { continue };
        let entry: Entry =
            serde_json::from_slice(json).map_err(|_| refusal(CORRUPT, "an entry of the queue is not JSON"))?;
        if entry.expiry > now {
            info.waiters.get_or_insert_default().push(waiter_info((id, entry.mode, whole(entry.since), entry.label)));
        }
    }
    Ok(info)
}

/// The server may have evicted the lock's own key.
fn add_holders_of_copy(info: &mut LockInfo, copy: &str, now: f64) {
    if let [micros, duration, value] = copy.splitn(3, '|').collect::<Vec<_>>()[..]
        && let (Ok(micros), Ok(duration)) = (micros.parse::<f64>(), duration.parse::<f64>())
    {
        add_holders(info, value.as_bytes(), Some(whole(micros / 1e3 + duration - now)), now);
    }
}

fn add_holders(info: &mut LockInfo, value: &[u8], left: Option<u64>, now: f64) {
    let text = String::from_utf8_lossy(value);
    let mut add = |mode: &str, id: &str, left, token: &str, last: &str, label: &str| {
        info.last_token = info.last_token.max(last.parse().ok().map(FencingToken));
        if left != Some(0) {
            info.holders.push(holder_info((
                mode.to_owned(),
                id.to_owned(),
                left,
                token.parse().ok(),
                Some(label.to_owned()),
            )));
        }
    };
    if let Some([id, token, last, label]) = split_exclusive(&text).filter(|[id, ..]| left.is_some() || id.len() == 32) {
        add("exclusive", id, left, token, last, label);
    } else if let Some((mode, json)) = split_shared(&text)
        && let Ok(leases) = serde_json::from_str::<HashMap<String, Lease>>(json)
    {
        for (id, lease) in leases {
            add(
                lease.mode.as_deref().unwrap_or(mode),
                &id,
                Some(whole(lease.expiry - now)),
                &lease.token,
                &lease.last,
                &lease.label,
            );
        }
    } else {
        let id = format!("other-{}", &sha1_smol::Sha1::from(value).digest().to_string()[..16]);
        info.holders.push(holder_info((String::new(), id, left, None, None)));
    }
    info.holders.sort_by_key(|holder| holder.token);
}

/// Reads the reply to `TIME`.
pub(crate) fn server_time(reply: &Value) -> Option<Duration> {
    let (seconds, micros) = parse(reply)?;
    Duration::from_secs(seconds).checked_add(Duration::from_micros(micros))
}

/// Whether a value begins as the values of `lock.lua` do.
pub(crate) fn is_lock(start: &[u8]) -> bool {
    let text = String::from_utf8_lossy(start);
    split_exclusive(&text).is_some() || split_shared(&text).is_some() || is_newer(start)
}

/// Splits `id|token|last token|label`.
fn split_exclusive(value: &str) -> Option<[&str; 4]> {
    let mut parts = value.splitn(4, '|');
    let mut number = |radix| parts.next().filter(|part| !part.is_empty() && part.chars().all(|c| c.is_digit(radix)));
    Some([number(16)?, number(10)?, number(10)?, parts.next()?])
}

/// Splits `~mode{…}`.
fn split_shared(value: &str) -> Option<(&str, &str)> {
    let rest = value.strip_prefix('~')?;
    let (mode, json) = rest.split_at(rest.find('{')?);
    (!mode.is_empty() && mode.chars().all(|c| c.is_ascii_alphanumeric() || c == ':')).then_some((mode, json))
}

/// Whether a value begins as `~v3|` does.
fn is_newer(value: &[u8]) -> bool {
    let Some(rest) = value.strip_prefix(b"~v") else { return false };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    digits > 0 && rest.get(digits) == Some(&b'|')
}

/// A negative number becomes zero.
#[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "the cast saturates")]
fn whole(millis: f64) -> u64 {
    millis as u64
}

/// The error that the script would return.
fn refusal(code: &str, detail: &str) -> Error {
    from_redis(redis::make_extension_error(code.to_owned(), Some(detail.to_owned())))
}
