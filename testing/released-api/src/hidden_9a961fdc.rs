//! The hidden names of release 6, which rustdoc's JSON leaves out. The promise covers them too.

use dlock_core::backend::NoteTurns;
use dlock_core::internal::{self, End, Retry, Stake, Verdict};
use dlock_core::record::is_urgent;
use dlock_core::{Clock, Error, Held, HolderId, Job, JobGuard, LockGuard, Locks, Moment, Period, Result, SpawnedJob};
use std::time::{Duration, SystemTime};

const _: fn(&Period, SystemTime) -> Result<SystemTime> = internal::next_time;
const _: fn(&Period, SystemTime) -> Option<SystemTime> = internal::period_start;
const _: fn(&[Period]) -> Result<Period> = internal::union;
const _: fn(&Period, SystemTime) -> Option<i32> = internal::utc_offset;
const _: fn(&Period) -> Option<String> = internal::zone_name;
const _: fn(Job, Vec<HolderId>, Duration) -> Job = internal::as_command;
const _: fn(Job) -> Job = internal::as_crontab_line;
const _: fn(&mut JobGuard) -> Option<(LockGuard, Option<Duration>)> = internal::take_lock;
const _: fn(&mut JobGuard) = internal::not_started;

async fn jobs(job: &Job, guard: JobGuard) {
    let _: Result<()> = internal::retire(job).await;
    let _: Result<()> = internal::succeed_with(guard, "").await;
    let _: Result<SpawnedJob> = internal::spawn_uninterrupted(job, |_: Held| async { Ok::<(), Error>(()) });
    let _: Result<SpawnedJob> = internal::spawn_reporting(job, |_: Held| async { End::Succeeded });
}

fn retries(clock: &Clock, locks: Option<&Locks>, until: Moment, time: Duration, error: Error) {
    let mut retry = Retry::for_command(clock, locks, until).within_outage(time).slowing_to(time);
    retry.set_stake(Stake::Connection { is_temporary: true });
    retry.answered();
    let _: Verdict = retry.judge(error);
    let _: Duration = retry.pause();
    let _ = [Stake::Nothing, Stake::Wait, Stake::Command, Stake::Place, Stake::Hold, Stake::Background, Stake::Duty];
    let _: [fn(Error) -> Verdict; 3] = [Verdict::Again, Verdict::TooLate, Verdict::Final];
}
