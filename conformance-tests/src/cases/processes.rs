//! Cases in which several processes use the same store.

use super::subscriptions::{Sleeper, TRIES};
use crate::case::declare;
use crate::context::{
    CaseContext, NOTICED, OrFail, STALL, acquire_now, answered, eventually, expect_held, inspect, joined, now, release,
};
#[cfg(unix)]
use crate::context::{PATIENCE, expect_holders, wait_for, within};
use crate::delay::{check_until, late};
use crate::worker;
#[cfg(unix)]
use crate::worker::hold::HoldingProcess;
use crate::worker::peer::Peer;
#[cfg(unix)]
use dlock_core::Clock;
use dlock_core::backend::Attempt;
use futures_util::future::join_all;
use std::path::Path;
#[cfg(unix)]
use std::time::Duration;

declare! {
    processes:
    one_process_holds_the_lock_at_a_time [Can(Processes)];
    #[cfg(unix)]
    paused_holder_notices_the_loss_of_its_lock [Can(Processes)];
    #[cfg(target_os = "linux")]
    wall_clock_of_a_client_does_not_matter [Can(Processes), Crash] => RefuseHeld;
    time_zone_and_locale_of_a_client_do_not_matter [Can(Processes)];
    release_notifies_a_waiter_in_another_process [Can(Processes), Event];
    lock_of_a_killed_process_is_free_in_the_declared_time [Can(Processes), SeesDeath];
}

async fn one_process_holds_the_lock_at_a_time(context: CaseContext) {
    let workers = tokio::task::spawn_blocking(move || {
        worker::add_up(&context.harness.worker_environment(), &context.name("a"), 4, 25)
    });
    assert_eq!(joined(workers.await), 100, "four processes added 25 each under the lock, and additions were lost");
}

#[cfg(unix)]
async fn other_process(context: &CaseContext, variables: &[(&str, &str)], key: &str, ttl: Duration) -> HoldingProcess {
    let mut environment = context.harness.worker_environment();
    environment.extend(variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())));
    let name = context.name(key);
    let start = tokio::task::spawn_blocking(move || HoldingProcess::start(&environment, &name, ttl));
    joined(within(PATIENCE, "another process gets the lock", start).await)
}

#[cfg(unix)]
async fn paused_holder_notices_the_loss_of_its_lock(context: CaseContext) {
    let client = context.client().await;
    let ttl = context.steady_ttl();
    let holder = other_process(&context, &[], "a", ttl).await;
    expect_held(&client, &context.request("a")).await;
    let paused = holder.pause();
    let next = wait_for(&client, &context.request("a")).granted("the lease of a paused process expires").await;
    // The process may treat its lock as valid until one TTL after the pause began.
    Clock::system().sleep_until(paused + ttl + ttl / 2).await;
    holder.resume();
    let after = tokio::task::spawn_blocking(move || holder.after_pause());
    let after = joined(within(PATIENCE, "the process notices its pause", after).await);
    assert_eq!(
        after.first_look, "invalid",
        "a paused process treated its lock as valid, although another client holds it"
    );
    assert_eq!(after.release, "LeaseLost", "a paused process released a lost lock, and the release reported success");
    expect_holders(&client, &context.key("a"), &[&next.lease]).await;
    release(&next.lease).await;
}

/// The possible paths of libfaketime, which changes the wall clock that a program sees.
#[cfg(target_os = "linux")]
const LIBFAKETIME: [&str; 3] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
];

#[cfg(target_os = "linux")]
async fn wall_clock_of_a_client_does_not_matter(context: CaseContext) {
    let library = LIBFAKETIME.into_iter().find(|path| Path::new(path).exists());
    let Some(library) = library else {
        crate::unchecked::stop("this case needs libfaketime; get it by: apt-get install faketime");
    };
    let slow = [("LD_PRELOAD", library), ("FAKETIME", "-3600s"), ("FAKETIME_DONT_FAKE_MONOTONIC", "1")];
    let client = context.client().await;
    let holder = other_process(&context, &slow, "a", context.ttl(60_000)).await;
    let behind = holder.clock_behind;
    assert!(behind > Duration::from_secs(3000), "libfaketime had no effect: the clock is only {behind:?} behind");
    expect_held(&client, &context.request("a")).await;
    drop(holder);
    let crashes = context.client().await;
    drop(acquire_now(&crashes, &context.short_request("b")).await);
    context.harness.crash(crashes).await;
    drop(other_process(&context, &slow, "b", context.ttl(60_000)).await);
}

/// Returns the value of `TZ` for a zone. Without the zone's file, only its POSIX rule has an effect.
fn zone(name: &'static str, rule: &'static str) -> &'static str {
    if Path::new("/usr/share/zoneinfo").join(name).exists() { name } else { rule }
}

async fn time_zone_and_locale_of_a_client_do_not_matter(context: CaseContext) {
    // Wherever this process runs, one of the zones is at least twelve hours away.
    let west = [("TZ", zone("Pacific/Pago_Pago", "SST11"))];
    let east = [("TZ", zone("Pacific/Kiritimati", "LINT-14"))];
    // Turkish has a decimal comma, and its own rules for upper and lower case.
    let turkish = [("LC_ALL", "tr_TR.UTF-8"), ("LANG", "tr_TR.UTF-8")];
    let settings = [("time zone", &west[..]), ("time zone", &east[..]), ("locale", &turkish[..])];
    let client = context.client().await;
    join_all(settings.into_iter().enumerate().map(async |(number, (setting, variables))| {
        let context = context.with_suffix(&format!("{number}-"));
        let (name, value) = variables[0];
        let mistake = format!("two holders, because the backend depends on the {setting} of the client's process");
        let mut peer = Peer::start(&context, variables).await;
        let request = context.request("THEIRS");
        // Neither lease is renewed.
        let end = now() + request.ttl().get().mul_f64(0.9);
        let lease = acquire_now(&client, &context.request("MINE")).await;
        let is_taken = peer.try_acquire("MINE").await;
        check_until(end, !is_taken, &format!("{mistake}: a process with {name}={value} took a held lock"));
        assert!(peer.try_acquire("THEIRS").await, "a process with {name}={value} did not get a free lock");
        let attempt = answered("try_acquire", || client.try_acquire(&request)).or_fail("try_acquire").await;
        let is_taken = matches!(attempt, Attempt::Acquired(_));
        check_until(end, !is_taken, &format!("{mistake}: the lock of a process with {name}={value} was taken"));
        peer.release_all().await;
        release(&lease).await;
    }))
    .await;
}

/// A backend may wake the waiters of its own process directly. Then no other case needs a notification.
async fn release_notifies_a_waiter_in_another_process(context: CaseContext) {
    let client = context.client().await;
    let mut peer = Peer::start(&context, &[]).await;
    for attempt in 0..TRIES {
        let key = format!("{attempt}-");
        assert!(peer.try_acquire(&key).await, "another process did not get a free lock");
        let sleeper = Sleeper::start(&client, context.request(&key)).await;
        peer.release_all().await;
        if sleeper.wakes_in_time().await {
            return;
        }
    }
    late("a release sends no notification to a waiter in another process".to_owned());
}

async fn lock_of_a_killed_process_is_free_in_the_declared_time(context: CaseContext) {
    let client = context.client().await;
    let mut holder = Peer::start(&context, &[]).await;
    assert!(holder.try_acquire("a").await, "another process did not get a free lock");
    expect_held(&client, &context.request("a")).await;
    drop(holder);
    let limit = context.capabilities.death_seen_within.unwrap_or_default() + NOTICED + STALL;
    let is_free = async || !inspect(&client, &context.key("a")).await.is_held();
    eventually(limit, "the lock of a killed process is free", is_free).await;
    release(&acquire_now(&client, &context.request("a")).await).await;
}
