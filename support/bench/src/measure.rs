//! [`measure`]: measures all lock implementations in turn, in several rounds.

use crate::protocol::{Process, Request, chain};
use crate::report::{BetweenProcesses, NotRun, QUANTILES, Report, Row};
use crate::sample::{Sample, now};
use crate::spec::{Clients, Role, SubjectSpec};
use crate::stats::{RoundStats, median};
use crate::subject::{RequestCounter, Result};
use crate::workload::Workload;
use hdrhistogram::Histogram;
use std::time::Duration;

/// The options of a measurement.
#[derive(Clone, Debug)]
pub struct MeasureOptions {
    /// The name of the store in the report.
    pub store: String,
    /// The number of rounds for each lock implementation.
    pub rounds: u32,
    /// The duration of a round. Rounds with many tasks last longer.
    pub round: Duration,
    /// The prefix of all keys.
    pub key_prefix: String,
}

impl MeasureOptions {
    fn round_length(&self, workload: &Workload) -> Duration {
        let ten_holds = Duration::from_micros(workload.work_us) * 10;
        (self.round * (workload.tasks * workload.processes / 64).max(1)).max(ten_holds)
    }
}

/// How long to wait for the last sample after a round ends.
const LAST_SAMPLE_LIMIT: Duration = Duration::from_secs(30);
/// The delay between sending a workload to the processes and starting the round.
const PREPARATION: Duration = Duration::from_millis(20);

/// A lock implementation that is being measured.
struct SubjectRun<'a> {
    spec: &'a SubjectSpec,
    /// The workload. A [`Role::SequentialBaseline`] runs all tasks in one process.
    workload: Workload,
    clients: Clients,
    rounds: Vec<RoundStats>,
    requests: Option<f64>,
}

/// Measures a workload. The lock implementations take turns in each round, and the first round is a warm-up.
/// `on_progress` receives a description of each step.
pub async fn measure(
    specs: &[SubjectSpec],
    workload: &Workload,
    options: &MeasureOptions,
    request_counter: Option<&dyn RequestCounter>,
    on_progress: &(dyn Fn(&str) + Sync),
) -> Report {
    let mut report = Report::default();
    let mut record_failure = |spec: &SubjectSpec, error: &(dyn std::error::Error + 'static)| {
        let what = format!("{}: {}", spec.name, workload.name);
        report.not_run.push(NotRun { store: options.store.clone(), what, why: chain(error) });
    };
    let mut runs = Vec::new();
    for spec in specs.iter().filter(|spec| spec.takes_part(workload)) {
        let workload = if spec.role == Role::SequentialBaseline { workload.in_one_process() } else { workload.clone() };
        match Clients::connect(spec, workload.processes).await {
            Ok(clients) => runs.push(SubjectRun { spec, workload, clients, rounds: Vec::new(), requests: None }),
            Err(error) => record_failure(spec, &*error),
        }
    }
    for round in 0..=options.rounds {
        let mut remaining = Vec::new();
        for mut run in runs {
            on_progress(&format!("{}: {} ({round}/{})", workload.name, run.spec.name, options.rounds));
            let is_warm_up = round == 0;
            let length = options.round_length(workload) / if is_warm_up { 2 } else { 1 };
            match run.measure_round(options, length).await {
                Ok(stats) => {
                    run.rounds.extend((!is_warm_up).then_some(stats));
                    remaining.push(run);
                }
                Err(error) => record_failure(run.spec, &*error),
            }
        }
        runs = remaining;
        // Reverse the order for the next round, because each measurement may slow down the one after it.
        runs.reverse();
    }
    if let Some(counter) = request_counter {
        for run in &mut runs {
            on_progress(&format!("{}: {} (requests)", workload.name, run.spec.name));
            match run.count_requests(options, counter).await {
                Ok(requests) => run.requests = Some(requests),
                Err(error) => record_failure(run.spec, &*error),
            }
        }
    }
    let baseline = runs.iter().find(|run| run.spec.is_baseline(workload));
    let baseline: Option<Vec<f64>> = baseline.map(|run| run.rounds.iter().map(|stats| stats.rate).collect());
    for run in runs {
        report.rows.push(run.row(workload, &options.store, baseline.as_deref()));
        if let Err(error) = run.clients.close().await {
            on_progress(&format!("{} could not be closed: {error}", run.spec.name));
        }
    }
    report
}

fn next_round(length: Duration) -> (u64, u64) {
    let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
    let from = now() + nanos(PREPARATION);
    (from, from + nanos(length))
}

impl SubjectRun<'_> {
    async fn measure_round(&mut self, options: &MeasureOptions, length: Duration) -> Result<RoundStats> {
        let (from, until) = next_round(length);
        let mut samples = self.take_samples(options, from, until).await?;
        Ok(RoundStats::new(&self.workload, &mut samples, from, until))
    }

    async fn take_samples(&mut self, options: &MeasureOptions, from: u64, until: u64) -> Result<Vec<Sample>> {
        // Use different keys for each lock implementation, so that leftover data does not affect the next one.
        let name: String = self.spec.name.chars().filter(char::is_ascii_alphanumeric).collect();
        let key = format!("{}{name}-{}", options.key_prefix, self.workload.tasks);
        let limit = Duration::from_nanos(until.saturating_sub(now())) + LAST_SAMPLE_LIMIT;
        let samples = tokio::time::timeout(limit, self.clients.run(&self.workload, &key, from, until)).await;
        samples.map_err(|_| format!("a task still waited {LAST_SAMPLE_LIMIT:?} after the end of the round"))?
    }

    /// Returns the number of requests per sample. This needs a separate round, because counting slows down the store.
    async fn count_requests(&mut self, options: &MeasureOptions, counter: &dyn RequestCounter) -> Result<f64> {
        let (from, until) = next_round(options.round_length(&self.workload) / 2);
        let count = counter.start().await?;
        let samples = self.take_samples(options, from, until).await?;
        let requests = count.stop().await?;
        #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
        Ok(requests as f64 / samples.len().max(1) as f64)
    }

    #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
    fn row(&self, workload: &Workload, store: &str, baseline: Option<&[f64]>) -> Row {
        let of_rounds = |value: fn(&RoundStats) -> f64| self.rounds.iter().map(value).collect::<Vec<_>>();
        let rates = of_rounds(|stats| stats.rate);
        // A lock without a queue may never change hands in a round.
        let ratio = baseline.filter(|baseline| !baseline.contains(&0.0)).map(|baseline| {
            let ratios: Vec<_> = rates.iter().zip(baseline).map(|(rate, baseline)| rate / baseline).collect();
            let lowest = ratios.iter().copied().fold(f64::MAX, f64::min);
            let highest = ratios.iter().copied().fold(f64::MIN, f64::max);
            (median(&ratios), lowest, highest)
        });
        let mut times = Histogram::<u64>::new(3).expect("3 significant digits are valid");
        for stats in &self.rounds {
            times.add(&stats.times).expect("the histogram resizes itself");
        }
        let least_served = median(&of_rounds(|stats| stats.served.0 as f64));
        let most_served = median(&of_rounds(|stats| stats.served.1 as f64));
        Row {
            store: store.to_owned(),
            workload: workload.name.clone(),
            tasks: workload.tasks * workload.processes,
            contended: workload.is_contended(),
            subject: self.spec.name.clone(),
            role: self.spec.role,
            rate: median(&rates),
            ratio,
            times: QUANTILES.iter().map(|quantile| (*quantile, times.value_at_quantile(*quantile))).collect(),
            served: (least_served, most_served),
            requests: self.requests,
            overlaps: self.rounds.iter().map(|stats| stats.overlaps).sum(),
            processes: (self.workload.processes > 1).then(|| self.between_processes()),
            note: self.spec.note.to_owned(),
        }
    }

    fn between_processes(&self) -> BetweenProcesses {
        let processes = 0..self.workload.processes as usize;
        let served =
            processes.map(|process| self.rounds.iter().map(|stats| stats.served_by_process[process]).sum::<u64>());
        let served: Vec<u64> = served.collect();
        let crossed: Vec<f64> = self.rounds.iter().map(|stats| stats.crossed).collect();
        BetweenProcesses {
            crossed: median(&crossed),
            served: (
                served.iter().copied().min().unwrap_or_default(),
                served.iter().copied().max().unwrap_or_default(),
            ),
            wait_limit: u64::try_from(self.workload.wait_limit().as_nanos()).unwrap_or(u64::MAX),
        }
    }
}

/// Acquires `count` locks in a separate process, and holds them for `idle`. Reports CPU time, memory use and the number
/// of requests.
///
/// # Errors
/// Fails if the locks can't be acquired.
pub async fn measure_held_leases(
    spec: &SubjectSpec,
    count: u32,
    idle: Duration,
    key_prefix: &str,
    request_counter: Option<&dyn RequestCounter>,
) -> Result<String> {
    let mut process = Process::start(&spec.command).await?;
    let hold = Request::Hold { key: format!("{key_prefix}held"), count };
    let bytes = process.send(&hold).await?.bytes.unwrap_or_default();
    let running_count = match request_counter {
        Some(counter) => Some(counter.start().await?),
        None => None,
    };
    let begun = std::time::Instant::now();
    let millis = u64::try_from(idle.as_millis())?;
    let processor_time = process.send(&Request::Idle { millis }).await?.cpu.unwrap_or_default();
    let seconds = begun.elapsed().as_secs_f64();
    let mut description = format!(
        "{} held {count} idle locks: this took {:.1} % of a processor core, {} bytes of memory per lock",
        spec.name,
        Duration::from_nanos(processor_time).as_secs_f64() / seconds * 100.0,
        bytes / u64::from(count.max(1)),
    );
    if let Some(running_count) = running_count {
        #[allow(clippy::cast_precision_loss, reason = "far below 2^52")]
        let per_minute = running_count.stop().await? as f64 / seconds * 60.0;
        description += &format!(", {} requests per minute", crate::rate_text(per_minute));
    }
    process.exit().await?;
    Ok(description)
}

/// Measures how long a waiting client takes to get the lock after its holder is killed. Repeats the measurement `tries`
/// times, and returns the results in nanoseconds.
///
/// # Errors
/// Fails if a lock can't be acquired.
pub async fn measure_crash_recovery(spec: &SubjectSpec, tries: u32, key_prefix: &str) -> Result<Vec<u64>> {
    /// How long the waiter may take to join the store's queue.
    const QUEUED: Duration = Duration::from_millis(150);
    const GRANT_LIMIT: Duration = Duration::from_secs(60);
    let subject = spec.in_process.as_ref().ok_or("this subject only runs in a process of its own")?;
    let client = subject.client().await?;
    let mut times = Vec::new();
    for number in 0..tries {
        let key = format!("{key_prefix}crash-{number}");
        let mut holder = Process::start(&spec.command).await?;
        holder.send(&Request::Hold { key: key.clone(), count: 0 }).await?;
        // `Request::Hold` appends `-first` to the key of the first lock.
        let key = format!("{key}-first");
        let waiting_client = client.clone();
        let waiter = tokio::spawn(async move {
            let lock = waiting_client.acquire(&key).await?;
            let acquired = now();
            lock.release().await.map(|()| acquired)
        });
        tokio::time::sleep(QUEUED).await;
        if waiter.is_finished() {
            return Err("the waiter got the lock while another process held it".into());
        }
        let killed = holder.kill().await?;
        let acquired = tokio::time::timeout(GRANT_LIMIT, waiter).await;
        let acquired = acquired.map_err(|_| format!("the waiter did not get the lock within {GRANT_LIMIT:?}"))??;
        times.push(acquired?.saturating_sub(killed));
    }
    client.close().await?;
    Ok(times)
}
