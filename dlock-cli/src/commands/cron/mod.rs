//! `dlock cron`: spawns a job for each line of a crontab.

mod check;
mod file;
mod fleet;
mod order;
mod output;
mod replica;
mod run;

pub(crate) use check::check;

use crate::cli::{CronArgs, StoreArgs};
use crate::exit::{self, Failure, USAGE};
use crate::signals::Signals;
use crate::{messages, store, supervisor};
use dlocks::{Config, Locks};
use file::File;
use replica::Replica;
use signal_hook::consts::SIGUSR2;
use std::process::ExitCode;
use std::time::Duration;

/// `timeout` signals first its child and then the whole group. Signals that are this close count as one.
const SAME_SIGNAL: Duration = Duration::from_millis(50);
/// How long the store may take to record the runs that a second signal has ended.
const LAST_RECORDS: Duration = Duration::from_secs(2);
/// How long a replica without runs tries to leave the fleet. An outage must not use up a container's grace period.
const TIME_TO_LEAVE: Duration = Duration::from_secs(3);

pub(crate) async fn cron(store: &StoreArgs, args: &CronArgs, signals: &mut Signals) -> Result<ExitCode, Failure> {
    supervisor::check_system()?;
    supervisor::reap_orphans()?;
    let (mut file, mut replica) = tokio::select! {
        started = Box::pin(start(store, args)) => started?,
        _ = signals.terminated() => return Ok(ExitCode::SUCCESS),
    };
    let mut is_asked = false;
    loop {
        tokio::select! {
            biased;
            number = signals.next() => match number {
                SIGUSR2 => is_asked = true,
                _ if Signals::is_terminating(number) => break,
                _ => {}
            },
            read = file.changed(is_asked) => {
                is_asked = false;
                match read.and_then(|crontab| replica.load(crontab)) {
                    Ok(jobs) => messages::queue(&format!("reloaded {}, which has {jobs}", file.name())),
                    Err(failure) => {
                        messages::queue(&format!("{}\nthe previous crontab stays in effect", failure.message))
                    }
                }
            }
        }
    }
    let status = shut_down(replica, signals).await;
    signals.finish(tokio::time::timeout(TIME_TO_LEAVE, store::close(store))).await;
    signals.finish(output::flush()).await;
    Ok(status.into())
}

async fn start(store: &StoreArgs, args: &CronArgs) -> Result<(File, Replica), Failure> {
    let url = store::url(store)?;
    let prefix = store.prefix.as_deref().or(url.param("prefix")).unwrap_or_default();
    if prefix.is_empty() {
        let message = "`dlock cron` needs a prefix, so that two applications with the same entry don't take each \
                       other's runs; add --prefix APPLICATION, or prefix=APPLICATION to the URL";
        return Err(Failure::new(USAGE, message));
    }
    messages::leave_out_prefix(prefix);
    let (mut file, crontab) = File::open(&args.file).await?;
    let mut config = store::config(url, store);
    // The runs need this runtime, which handles the signals.
    config.own_thread = Some(false);
    let shared = connect(store, config).await?;
    let local = store::open(store, &Config::new("memory:".parse()?)).await?;
    let mut replica = Replica::new(store.clone(), shared, local, args.tag_output);
    let jobs = if file.postpone_if_empty() { "0 jobs".to_owned() } else { replica.load(crontab)? };
    messages::queue(&format!("running {}, which has {jobs}", file.name()));
    Ok((file, replica))
}

/// A wrong URL or password fails at once. If the store is down, the jobs wait for it, and the lines for every replica
/// run.
async fn connect(store: &StoreArgs, mut config: Config) -> Result<Locks, Failure> {
    match store::connect_with(store, &config, messages::queue).await {
        Err(failure) if failure.is_outage() => {
            messages::queue(&format!("{}; trying again", failure.message));
            config.lazy = Some(true);
            Ok(store::open(store, &config).await?)
        }
        connected => connected,
    }
}

/// Waits for the present runs, and passes each further signal on to them. Returns the exit status.
async fn shut_down(replica: Replica, signals: &mut Signals) -> u8 {
    let runs = replica.runs();
    match runs.count() {
        0 => {}
        count => messages::queue(&format!("waiting for the current runs ({count}); a second signal ends them")),
    }
    let mut stopped = Box::pin(replica.stop());
    let mut deaf_until = tokio::time::Instant::now() + SAME_SIGNAL;
    let mut status = 0;
    loop {
        let given_up = async {
            runs.ended().await;
            tokio::time::sleep(LAST_RECORDS).await;
        };
        tokio::select! {
            biased;
            () = &mut stopped => return status,
            number = signals.terminated() => if tokio::time::Instant::now() >= deaf_until {
                deaf_until = tokio::time::Instant::now() + SAME_SIGNAL;
                status = exit::of_signal(number);
                runs.signal(number);
            },
            () = given_up, if status != 0 => return status,
        }
    }
}
