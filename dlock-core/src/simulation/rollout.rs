//! Moves the locks to the other store, with the steps of `dlock move`.

use super::chance::{one_in, up_to};
use super::faults;
use super::world::{PROCESSES, Url, World};
use crate::{Moment, Switch, locked};
use std::sync::Arc;
use std::time::Duration;

pub(super) async fn move_locks(world: Arc<World>) {
    if !world.settings.has_move() {
        return;
    }
    if *locked(&world.url) == Url::Old {
        world.sleep(up_to(6_000)).await;
        roll_out(&world, Url::Both).await;
        let mut outdated = locked(&world.all_processes).clone();
        outdated.retain(|process| process.url == Url::Old && !process.crashed.is_fired());
        for closed in outdated.into_iter().map(|process| faults::close(&world, process)).collect::<Vec<_>>() {
            closed.await.unwrap();
        }
        world.sleep(up_to(3_000)).await;
    } else {
        let time = up_to(14_000);
        let may_race = one_in(2);
        tokio::select! {
            biased;
            () = world.sleep(time) => {}
            () = world.parking.notified(), if may_race => {}
        }
    }
    let plan = world.store_move(world.links(&world.operator));
    let began = world.clock.now();
    *locked(&world.switching) = Some((began, Moment::MAX));
    assert!(matches!(plan.switch().await.unwrap(), Switch::Stored));
    *locked(&world.switching) = Some((began, world.clock.now()));
    world.model().note("the switch is made");
    plan.backend().close().await.unwrap();
    world.check_that_jobs_stay_done(Url::New).await;
    let straggler = world.client(world.operator.clone(), Url::Old).locks;
    let refusal = straggler.lock("straggler").try_acquire().await.unwrap_err();
    assert_eq!(refusal.kind(), crate::ErrorKind::InvalidConfig, "{refusal}");
    straggler.close().await.unwrap();
    let plan = world.store_move(world.links(&world.operator));
    while !plan.only_in_old_store("").await.unwrap().is_empty() {
        world.sleep(Duration::ZERO).await;
    }
    roll_out(&world, Url::New).await;
}

/// Replaces the processes one by one. Each process that is replaced finishes its calls.
async fn roll_out(world: &World, url: Url) {
    *locked(&world.url) = url;
    for slot in 0..PROCESSES {
        locked(&world.processes)[slot] = world.start_process();
        world.sleep(up_to(3_000)).await;
    }
}
