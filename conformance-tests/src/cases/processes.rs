//! Cases in which several processes use the same store.

use crate::case::declare;
use crate::context::{CaseContext, joined};
#[cfg(unix)]
use crate::context::{PATIENCE, expect_held, expect_holders, release, wait_for, within};
use crate::worker;
#[cfg(unix)]
use crate::worker::hold::HoldingProcess;
#[cfg(unix)]
use dlock_core::Clock;
#[cfg(unix)]
use std::time::Duration;

declare! {
    processes:
    one_process_holds_the_lock_at_a_time [Can(Processes)];
    #[cfg(unix)]
    paused_holder_notices_the_loss_of_its_lock [Can(Processes)];
    #[cfg(target_os = "linux")]
    wall_clock_of_a_client_does_not_matter [Can(Processes), Crash] => RefuseHeld;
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
    let library = LIBFAKETIME.into_iter().find(|path| std::path::Path::new(path).exists());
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
    drop(crate::context::acquire_now(&crashes, &context.short_request("b")).await);
    context.harness.crash(crashes).await;
    drop(other_process(&context, &slow, "b", context.ttl(60_000)).await);
}
