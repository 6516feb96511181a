//! Tests that a fenced script rejects reads and writes from a holder that has lost its lock.
#![allow(clippy::unwrap_used)]

use dlock_core::{FencingToken, Locks};
use dlock_fixtures::{PausedHolder, RedisServer};
use dlock_redis::{RedisBackend, fence};
use redis::Commands;
use std::time::Duration;

const READ: &str = "return redis.call('GET', KEYS[2])";
const WRITE: &str = "return redis.call('SET', KEYS[2], ARGV[2])";

fn write(connection: &mut redis::Connection, token: FencingToken, balance: u64) -> redis::RedisResult<()> {
    let script = redis::Script::new(&fence::script(WRITE));
    script.key("{account}:fence").key("{account}").arg(token.0).arg(balance).invoke(connection)
}

fn read(connection: &mut redis::Connection, token: FencingToken) -> redis::RedisResult<u64> {
    redis::Script::new(&fence::script(READ)).key("{account}:fence").key("{account}").arg(token.0).invoke(connection)
}

async fn locks(url: &str) -> Locks {
    let locks = Locks::new(RedisBackend::connect(&url.parse().unwrap()).await.unwrap());
    locks.unwrap()
}

/// Acquires a lock, pauses until the lease has expired, and then tries to write.
async fn holder(url: &str, fenced: bool) {
    let guard = locks(url).await.lock("account/7").ttl(Duration::from_secs(1)).acquire().await.unwrap();
    PausedHolder::pause_here();
    let mut connection = redis::Client::open(url).unwrap().get_connection().unwrap();
    if !fenced {
        let () = connection.set("{account}", 101).unwrap();
        return PausedHolder::report("written");
    }
    let error = write(&mut connection, guard.token(), 101).unwrap_err();
    assert_eq!(fence::refusal(&error).unwrap().token, guard.token(), "{error}");
    PausedHolder::report("refused");
}

async fn overtaken(fenced: bool) {
    let server = RedisServer::start();
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    let first = PausedHolder::start(&server.url(), fenced);
    let guard = locks(&server.url()).await.lock("account/7").acquire().await.unwrap();
    write(&mut raw, guard.token(), 250).unwrap();
    let (said, balance) = if fenced { ("refused", 250) } else { ("written", 101) };
    assert_eq!(first.resume(), said);
    assert_eq!(raw.get::<_, u64>("{account}").unwrap(), balance);
    write(&mut raw, guard.token(), 300).unwrap();
    guard.release().await.unwrap();
}

async fn only_the_fence_refuses_a_late_write() {
    overtaken(true).await;
    overtaken(false).await;
}

fn malformed_tokens_and_fences_are_errors() {
    let server = RedisServer::start();
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    for (token, highest) in [(u64::MAX, u64::MAX), (u64::MAX, 9_007_199_254_740_993)] {
        let () = raw.set("{account}:fence", highest).unwrap();
        write(&mut raw, FencingToken(token), 1).unwrap();
        let stale = write(&mut raw, FencingToken(token - 1), 2).unwrap_err();
        assert_eq!(fence::refusal(&stale).unwrap().highest, FencingToken(u64::MAX));
        assert_eq!(raw.get::<_, u64>("{account}").unwrap(), 1);
    }
    let error = write(&mut raw, FencingToken(0), 3).unwrap_err();
    assert!(error.to_string().contains("BADTOKEN") && fence::refusal(&error).is_none(), "{error}");
    let () = raw.set("{account}:fence", "what").unwrap();
    let error = write(&mut raw, FencingToken(7), 3).unwrap_err();
    assert!(error.to_string().contains("BADFENCE"), "{error}");
    assert_eq!(raw.get::<_, u64>("{account}").unwrap(), 1);
}

/// Two lock holders each add 1 to an account balance. Both read the balance before either one writes it. Returns the
/// final balance and the number of accepted writes.
fn add_twice(raw: &mut redis::Connection, with_fenced_reads: bool) -> (u64, usize) {
    let () = raw.del("{account}:fence").unwrap();
    let () = raw.set("{account}", 0).unwrap();
    let holders = [FencingToken(1), FencingToken(2)];
    let seen = holders.map(|token| if with_fenced_reads { read(raw, token) } else { raw.get("{account}") }.unwrap());
    let written = [0, 1].map(|index| write(raw, holders[index], seen[index] + 1));
    (raw.get("{account}").unwrap(), written.iter().filter(|written| written.is_ok()).count())
}

fn only_fenced_reads_prevent_lost_updates() {
    let server = RedisServer::start();
    let mut raw = redis::Client::open(server.url()).unwrap().get_connection().unwrap();
    assert_eq!(add_twice(&mut raw, false), (1, 2), "two writes were accepted, and one was lost");
    assert_eq!(add_twice(&mut raw, true), (1, 1));
}

#[tokio::main]
async fn main() {
    match PausedHolder::arguments() {
        Some((url, fenced)) => holder(&url, fenced).await,
        None => {
            only_the_fence_refuses_a_late_write().await;
            only_fenced_reads_prevent_lost_updates();
            malformed_tokens_and_fences_are_errors();
            println!("fence: a stale token is refused, no update is lost, and a malformed token is an error");
        }
    }
}
