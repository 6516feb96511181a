//! A paused holder loses its lock, and its late write to a bank account is rejected: `cargo run --example fenced_write`

use dlocks::fence::{Gate, StaleToken};
use dlocks::{Clock, FencingToken, Locks, memory::Memory};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// A bank account that remembers the largest fencing token that it has seen. `docs/guides/protect-data.md` shows how a
/// database can do the same.
#[derive(Default)]
struct Account {
    gate: Gate,
    balance: Mutex<i64>,
}

impl Account {
    /// Reads the balance. The account records the token on reads too, so that it can reject late writes from earlier
    /// holders.
    fn read(&self, token: FencingToken) -> Result<i64, StaleToken> {
        let balance = self.balance.lock().unwrap_or_else(PoisonError::into_inner);
        self.gate.admit(token)?; // `balance` stays locked between this check and the read
        Ok(*balance)
    }

    fn write(&self, new: i64, token: FencingToken) -> Result<(), StaleToken> {
        let mut balance = self.balance.lock().unwrap_or_else(PoisonError::into_inner);
        self.gate.admit(token)?; // `balance` stays locked between this check and the write
        *balance = new;
        Ok(())
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let account = Account::default();
    let clock = Clock::manual();
    let locks = Locks::new(Memory::with_clock(clock.clone()))?;

    // The first holder reads, and is then paused for longer than its TTL.
    let first = locks.lock("account/7").acquire().await?;
    let seen_by_first = account.read(first.token())?;
    clock.advance(Duration::from_secs(31));

    // The lock goes to the second holder, which also reads the balance.
    let second = locks.lock("account/7").acquire().await?;
    let seen_by_second = account.read(second.token())?;

    // The first holder resumes without noticing the pause, and writes. The bank account rejects this write, because it
    // has already seen the second holder's larger token.
    let refused = account.write(seen_by_first + 10, first.token()).expect_err("the token is stale");
    println!("the late write was refused: {refused}");
    println!("is_valid() is {}, lost_cause() is {:?}", first.is_valid(), first.lost_cause());

    account.write(seen_by_second + 100, second.token())?;
    assert_eq!(account.read(second.token())?, 100);
    Ok(())
}
