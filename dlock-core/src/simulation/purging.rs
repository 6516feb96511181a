//! Purges the record store while the programs use it: after the night, or through a server whose clock is hours ahead.

use super::chance::{one_in, pick, up_to};
use super::network::Condition;
use super::world::World;
use crate::record::Purger;
use std::sync::Arc;
use std::time::Duration;

pub(super) async fn purge(world: Arc<World>) {
    let [link, _] = world.links(&world.operator);
    let mut records = world.records(link.clone());
    match &world.settings.night {
        // A request that a process has kept over the night would be later than purging allows (rule E11).
        Some(night) => world.clock.sleep_until(night.end + Duration::from_millis(50)).await,
        None if one_in(4) => records.clock_error = Purger::MIN_UNUSED * 6,
        None => return,
    }
    let purger = Purger::default();
    while world.clock.now() < world.busy_until {
        link.set(pick(&[Condition::Healthy, Condition::Slow, Condition::Lossy]), world.busy_until);
        let purged = purger.purge(&records, "", pick(&[Duration::ZERO, Purger::MIN_UNUSED])).await;
        world.model().note(format_args!("a purge ends: {purged:?}"));
        world.sleep(up_to(3_000)).await;
    }
}
