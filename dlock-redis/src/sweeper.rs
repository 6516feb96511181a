//! Removes the copies of locks whose holders have crashed (rule D13).
//!
//! A copy has no TTL, and no key can list all copies: it would be outside the permissions and the slot of most locks.
//! So each client samples the keys, as Redis does for its own expiry, and hurries only while it finds outdated copies.

use crate::connection::Connection;
use crate::connection::link::Link;
use crate::error::lacks_command;
use crate::listing::scan::escape;
use crate::protocol::call::{Call, Operation};
use crate::protocol::keys::{COPY, lock_of_helper};
use dlock_core::LockKey;
use dlock_core::backend::random_id;
use futures_util::future::join_all;
use redis::{RedisResult, Value};
use std::collections::HashMap;
use std::sync::Weak;
use std::time::Duration;

/// The server needs about a millisecond for a page of this many keys.
const PAGE: usize = 1_000;
/// The pause after a page without an expired copy doubles from the first of these times to the second.
const PAUSES: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(20));

/// Runs until the connection is dropped, or the server forbids `SCAN`. Only the locks under `prefix` are swept, because
/// the user may have no permission for others.
pub(crate) async fn run(connection: Weak<Connection>, prefix: String) -> Option<()> {
    let context = connection.upgrade()?.context.clone();
    let pattern = format!("*{}*\t{COPY}", escape(&prefix));
    let mut cursors = HashMap::new();
    let mut pause = PAUSES.0;
    loop {
        let begun = context.clock.now();
        let mut has_removed = false;
        let links = connection.upgrade()?.open_links();
        for link in links.into_iter().filter(|link| link.keeps_copies() && !link.server.is_replica) {
            // Any number is a valid cursor. With a random one, short-lived clients together reach all keys.
            let cursor = cursors.entry(link.address.clone()).or_insert_with(random_id);
            let locks = match context.clock.timeout_at(context.answer_by(), next_page(&link, &pattern, cursor)).await {
                Some(Ok(locks)) => locks,
                Some(Err(error)) if lacks_command(&error) => {
                    tracing::warn!("the user may not run SCAN, so crashed holders leave keys behind; grant +scan");
                    return None;
                }
                _ => continue,
            };
            let connection = connection.upgrade()?;
            let own = locks.into_iter().filter(|key| key.as_str().starts_with(&prefix));
            has_removed |= join_all(own.map(|key| sweep(&connection, key))).await.contains(&true);
        }
        if has_removed {
            // This leaves the server at least half of its time.
            context.clock.sleep(context.clock.now().since(begun)).await;
            pause = PAUSES.0;
        } else {
            context.clock.sleep(pause).await;
            pause = (pause * 2).min(PAUSES.1);
        }
    }
}

/// Returns the locks that have a copy on the next page.
async fn next_page(link: &Link, pattern: &str, cursor: &mut u64) -> RedisResult<Vec<LockKey>> {
    let mut scan = redis::cmd("SCAN");
    // A service that has cursors of its own refuses a random one, and then gets 0.
    scan.arg(std::mem::take(cursor)).arg("MATCH").arg(pattern).arg("COUNT").arg(PAGE);
    let keys: Vec<Vec<u8>>;
    (*cursor, keys) = scan.query_async(&mut link.connection()).await?;
    let lock = |key: &Vec<u8>| LockKey::new(lock_of_helper(std::str::from_utf8(key).ok()?, COPY)?).ok();
    Ok(keys.iter().filter_map(lock).collect())
}

/// Returns whether the copy was outdated.
async fn sweep(connection: &Connection, key: LockKey) -> bool {
    let reply = connection.call(Call::without_id(&key, Operation::Sweep), connection.context.answer_by()).await;
    reply.is_ok_and(|reply| reply != Value::Nil)
}
