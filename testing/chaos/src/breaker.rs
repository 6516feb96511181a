//! An operator who keeps breaking the holder or the first waiter of one lock.

use crate::history::{NemesisEvent, Recorder, Timed};
use dlocks::{Locks, Result};
use std::time::Duration;

/// Only plain exclusive locks have this key.
const KEY: &str = "b/c";
const PAUSE: Duration = Duration::from_millis(300);

pub(crate) async fn keep_breaking(locks: &Locks, recorder: &Recorder, length: Duration) {
    let end = tokio::time::Instant::now() + length;
    for round in (0_u32..).take_while(|_| tokio::time::Instant::now() < end) {
        // The store may be down.
        let _ = break_one(locks, recorder, round % 4 == 0).await;
        tokio::time::sleep(PAUSE).await;
    }
}

async fn break_one(locks: &Locks, recorder: &Recorder, breaks_holder: bool) -> Result<()> {
    let before = locks.inspect(KEY).await?;
    let (Some(holder), Some(waiter)) = (before.holders.first(), before.waiters.iter().flatten().next()) else {
        return Ok(());
    };
    let victim = if breaks_holder { &holder.id } else { &waiter.id };
    let is_broken = locks.break_lock(KEY, victim).await.unwrap_or(false);
    let has_same_holder =
        locks.inspect(KEY).await.is_ok_and(|after| after.holders.iter().any(|now| now.id == holder.id));
    let may_have_held = breaks_holder || !is_broken || !has_same_holder;
    recorder.record(&Timed::now(NemesisEvent::Broke { holder: victim.to_string(), may_have_held }));
    Ok(())
}
