//! [`Network`]: chooses the loads and the locks of a comparison behind a network.

use crate::harness::{DLOCK, HOLD, Keys, Load, Rival, Rivals, Row, Runner, Target};
use dlock_bench::Result;
use futures_util::future::join_all;
use std::collections::hash_map::{Entry, HashMap};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(crate) struct Network {
    #[command(flatten)]
    target: Target,
    /// What to measure
    #[arg(long, required = true, value_delimiter = ',')]
    parts: Vec<Part>,
    /// How long a client of the grid holds the lock, in milliseconds
    #[arg(long, value_delimiter = ',', default_value = "0,5,50")]
    holds: Vec<u64>,
    /// The numbers of clients in the grid
    #[arg(long, value_delimiter = ',', default_value = "2,16,160")]
    clients: Vec<u32>,
    /// The number of runs for each lock
    #[arg(long, default_value_t = 1)]
    rounds: usize,
    /// What the relay adds to a round trip, in milliseconds. The relay wakes up a little late, so each run measures
    /// the result
    #[arg(long, default_value_t = 1.25)]
    delay: f64,
    /// How long Java warms up, in seconds
    #[arg(long, default_value_t = 24)]
    warm_up: u64,
    /// The folder with the programs of locks in other languages. Without it, only dlock is measured
    #[arg(long, value_name = "FOLDER")]
    peers: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    /// 16 clients on one key
    OneKey,
    /// 50 tasks on new keys
    NewKeys,
    /// On DynamoDB, clients that wait behind one holder
    Standbys,
    /// One key, with each hold and each number of clients
    Grid,
    /// New keys, a mix, and a long line
    ManyKeys,
    /// Many tasks on keys of which some are known or busy, with holds of a millisecond
    OldKeys,
    /// Many tasks on one key and on new keys, with holds of a millisecond
    ShortHolds,
    /// On etcd, one key with the deleted entries of earlier holds
    Compaction,
}

impl Network {
    /// Writes the results of all runs that succeed, and fails if any other run is left.
    pub(crate) async fn compare_all(&self) -> Result<()> {
        let rivals = crate::stores::rivals(&self.target.store)?;
        let mut runners = HashMap::new();
        let mut results = Vec::new();
        for &part in &self.parts {
            if part == Part::Standbys {
                results.extend(self.standbys(&rivals).await);
                continue;
            }
            for load in self.loads(part) {
                results.extend(self.compare(&self.locks(&rivals, part, &load), &load, &mut runners).await?);
            }
        }
        let failed = results.iter().filter(|row| row.is_none()).count();
        self.target.write(&Vec::from_iter(results.into_iter().flatten()))?;
        match failed {
            0 => Ok(()),
            _ => Err(format!("{failed} measurements failed; their errors are above").into()),
        }
    }

    fn loads(&self, part: Part) -> Vec<Load> {
        match part {
            Part::OneKey => vec![Load::one_key(16, HOLD)],
            Part::NewKeys => vec![Load::new_keys()],
            Part::Grid => {
                let holds = self.holds.iter().copied().map(Duration::from_millis);
                holds.flat_map(|hold| self.clients.iter().map(move |clients| Load::one_key(*clients, hold))).collect()
            }
            Part::ManyKeys => vec![
                Load { name: "new keys".into(), ..Load::new_keys() },
                Load { name: "mix".into(), clients: 3, keys: Keys::Mixed, ..Load::new_keys() },
                Load { name: "new keys, 50 ms".into(), delay: Some(Duration::from_millis(50)), ..Load::new_keys() },
            ],
            Part::OldKeys => Load::old_keys().into(),
            Part::ShortHolds => Load::short_holds().into(),
            Part::Standbys if self.target.store == "dynamodb" => [3, 16, 50].map(Load::standbys).into(),
            Part::Compaction if self.target.store == "etcd" => {
                let load = |count| Load {
                    name: format!("{count} deleted entries"),
                    deleted_entries: count,
                    ..Load::one_key(16, HOLD)
                };
                [0, 3_000, 15_000, 30_000].map(load).into()
            }
            Part::Standbys | Part::Compaction => Vec::new(),
        }
    }

    fn locks(&self, rivals: &Rivals, part: Part, load: &Load) -> Vec<Rival> {
        let mut others = match part {
            _ if self.peers.is_none() => Vec::new(),
            Part::OneKey | Part::Standbys => rivals.one_key[..rivals.in_overview].to_vec(),
            Part::NewKeys => rivals.many_keys[..rivals.in_overview].to_vec(),
            Part::Grid => Vec::from_iter(rivals.one_key.last().copied()),
            Part::ManyKeys | Part::OldKeys => rivals.many_keys.to_vec(),
            Part::ShortHolds => rivals.short_holds.to_vec(),
            Part::Compaction => Vec::new(),
        };
        if load.keys.is_mix() {
            others.retain(Rival::is_rust);
        }
        [DLOCK].into_iter().chain(others).collect()
    }

    fn runner(&self, lock: Rival) -> Runner {
        Runner::new(lock, &self.peers.clone().unwrap_or_default())
    }

    /// Returns a row for each lock, or `None` if one of its rounds failed.
    async fn compare(
        &self,
        locks: &[Rival],
        load: &Load,
        runners: &mut HashMap<&'static str, Runner>,
    ) -> Result<Vec<Option<Row>>> {
        for &lock in locks {
            match runners.entry(lock.name) {
                Entry::Occupied(runner) => runner.into_mut().switch_to(lock),
                Entry::Vacant(place) => self.warm_up(lock, place.insert(self.runner(lock))).await?,
            }
        }
        let mut rounds: Vec<_> = locks.iter().map(|_| Vec::new()).collect();
        // Each run may slow down the one after it, so each round begins with another lock.
        for turn in (0..self.rounds).flat_map(|round| round..round + locks.len()) {
            let index = turn % locks.len();
            let runner = runners.get_mut(locks[index].name).expect("each lock has a runner");
            rounds[index].push(self.run(locks[index], runner, load).await);
        }
        Ok(rounds.into_iter().map(|rows| Row::of_rounds(rows.into_iter().collect::<Option<_>>()?)).collect())
    }

    async fn warm_up(&self, lock: Rival, runner: &mut Runner) -> Result<()> {
        let time = match Duration::from_secs(self.warm_up) {
            time if lock.is_java() => time,
            // This server runs on Java too.
            time if self.target.store == "zookeeper" => time / 2,
            _ => return Ok(()),
        };
        println!("{}: {} warms up for {time:?}", self.target.title()?, lock.name);
        Ok(runner.warm_up(&self.target, time).await.map_err(|error| format!("{}: {error:?}", lock.name))?)
    }

    /// These runs only count requests, so they need neither rounds nor a warm Java. The runs of one lock share the
    /// time.
    async fn standbys(&self, rivals: &Rivals) -> Vec<Option<Row>> {
        let loads = self.loads(Part::Standbys);
        let Some(first) = loads.first() else { return Vec::new() };
        let mut rows = Vec::new();
        for lock in self.locks(rivals, Part::Standbys, first) {
            let runs = loads.iter().map(|load| async move { self.run(lock, &mut self.runner(lock), load).await });
            rows.extend(join_all(runs).await);
        }
        rows
    }

    async fn run(&self, lock: Rival, runner: &mut Runner, load: &Load) -> Option<Row> {
        let delay = load.delay.unwrap_or(Duration::from_secs_f64(self.delay / 1e3));
        let result = runner.run(&self.target, load, delay).await;
        match &result {
            Ok(row) => println!("{row}"),
            Err(error) => eprintln!("{}, {}: {} was not measured: {error:?}", self.target.store, load.name, lock.name),
        }
        result.ok()
    }
}
