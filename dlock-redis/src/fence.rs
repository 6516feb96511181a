//! Fencing for your own data in Redis. The server rejects reads and writes from a holder that has lost its lock.
//!
//! A holder can lose its lock without noticing. [`script`] adds a check to your own Lua script. If a newer holder has
//! already read or written the data, the script fails and changes nothing. Use [`script`] for reads as well as writes:
//!
//! ```no_run
//! # mod dlocks { pub use dlock_redis as redis; }
//! use dlocks::redis::fence;
//! use redis::{RedisResult, Script};
//!
//! # fn work_out(balance: i64) -> i64 { balance }
//! # fn example(connection: &mut redis::Connection, guard: &dlock_core::Held) -> Result<(), Box<dyn std::error::Error>> {
//! let token = guard.token().0;
//! let read = Script::new(&fence::script("return redis.call('GET', KEYS[2])"));
//! let write = Script::new(&fence::script("return redis.call('SET', KEYS[2], ARGV[2])"));
//!
//! let balance = read.key("{account:7}:fence").key("{account:7}").arg(token).invoke(connection)?;
//! let balance = work_out(balance);
//! let written: RedisResult<()> =
//!     write.key("{account:7}:fence").key("{account:7}").arg(token).arg(balance).invoke(connection);
//! if let Err(error) = written {
//!     return Err(match fence::refusal(&error) {
//!         Some(stale) => stale.into(), // a later holder has used the data, and nothing was written
//!         None => error.into(),
//!     });
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Reads need the token as well. Once the server has seen the new holder's token, it rejects all requests from the
//! previous holder. Otherwise, the previous holder could still write after the new holder has read the data. The new
//! holder would then overwrite that change.
//!
//! You can run the script with any Redis client.

use dlock_core::FencingToken;
use dlock_core::fence::StaleToken;
use std::fmt::Display;

/// Returns the source of a Lua script that checks a token and then runs `body`. If the token is stale, the script
/// returns an error instead.
///
/// `KEYS[1]` is the fence key: a separate key without a TTL that stores the largest token so far. `ARGV[1]` is the
/// holder's token in decimal. The keys and arguments for `body` begin at index 2. The script returns the result of
/// `body`. In a cluster, all keys need the same hash tag (`{tag}`).
///
/// If `body` fails, the fence key keeps its new value, which is harmless.
///
/// Keep the fence key for as long as you keep the data. If Redis loses this key, for example by eviction, the script
/// accepts every token.
pub fn script(body: &str) -> String {
    format!("{}{body}\n", include_str!("scripts/fence.lua"))
}

/// Reads the two tokens from a stale-token error of any Redis client. Returns `None` for other errors.
pub fn refusal(error: &impl Display) -> Option<StaleToken> {
    let text = error.to_string();
    let (_, numbers) = text.split_once("STALETOKEN")?;
    let mut numbers = numbers.split(|c: char| !c.is_ascii_digit()).filter_map(|number| number.parse().ok());
    Some(StaleToken { token: FencingToken(numbers.next()?), highest: FencingToken(numbers.next()?) })
}
