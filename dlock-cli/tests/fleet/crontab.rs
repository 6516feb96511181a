//! Three replicas run a crontab through a crash, a shutdown, an edit and a restart of the server.

use crate::common::{Replica, SOON, TestStore, on_every};
use dlock_fixtures::{Store, wait_until, with_parameters};
use rustix::process::Signal;
use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

/// The run that finds the file `gate` takes it, names its replica, and waits for the file `go`.
const GATE: &str = "! mv gate taken 2>&- || { echo gate $REPLICA >>$J; until rm go 2>&-; do sleep 0.05; done; }";

struct Fleet {
    store: TestStore,
    replicas: Vec<Replica>,
    /// The name and the time of each success that the store has shown, with its token.
    successes: BTreeSet<(&'static str, String, u64)>,
}

impl Fleet {
    /// Waits until each of the two lasting lines has succeeded once more.
    fn next_period(&mut self) {
        for name in ["pipe", "and"] {
            let count = self.successes.iter().filter(|success| success.0 == name).count();
            self.store.wait_for_entries(name, count + 1);
            wait_until("the success is recorded", SOON, || {
                let job = self.store.cron_job(name);
                let runs = job["runs"].as_array().into_iter().flatten().filter(|run| run["state"] == "succeeded");
                let known = self.successes.len();
                self.successes
                    .extend(runs.map(|run| (name, run["period"].to_string(), run["token"].as_u64().unwrap())));
                self.successes.len() > known
            });
        }
    }

    /// Returns the number of the replica whose run waits.
    fn hold_next_run(&self) -> usize {
        let held = self.store.entries("gate").len();
        fs::write(self.store.path("gate"), "").unwrap();
        self.store.wait_for_entries("gate", held + 1);
        self.store.entries("gate")[held].parse().unwrap()
    }
}

/// Returns the times for which each of the two lasting lines has run.
fn play(mut store: TestStore, seconds: u64, periods: usize) -> [Vec<String>; 2] {
    if store.name == "redis" {
        // This server keeps its data.
        let (server, url) = Store::named("redis").unwrap().start();
        store.server = Some(server);
        store.url = url;
    }
    if store.server.is_some() {
        store.url = with_parameters(&store.url, "ttl=4s");
    }
    let times = format!("*/{seconds} * * * * * *");
    let pipe = format!("# dlock: name=pipe\n{times} echo $DLOCK_SCHEDULED_AT | sed 's/^/pipe /' >>$J\n");
    let and = format!("# dlock: name=and\n{times} {GATE} && echo and $DLOCK_SCHEDULED_AT >>$J\n");
    let before = format!("{pipe}# dlock: name=old\n{times} true\n{and}");
    // The edit also writes one schedule in another form.
    let after = format!("{and}{}{times} echo new $DLOCK_SCHEDULED_AT >>$J\n", pipe.replacen("*/", "0-59/", 1));
    let replicas = (0..3).map(|number| Replica::start(&store, &number.to_string(), &before)).collect();
    let mut fleet = Fleet { store, replicas, successes: BTreeSet::new() };
    fleet.next_period();

    let killed = fleet.hold_next_run();
    fleet.replicas[killed].signal(Signal::KILL);
    fleet.replicas[killed] = Replica::start(&fleet.store, &killed.to_string(), &before);
    fleet.next_period();

    let stopped = fleet.hold_next_run();
    fleet.replicas[stopped].signal(Signal::TERM);
    fleet.replicas[stopped].wait_for("waiting for the current runs");
    fs::write(fleet.store.path("go"), "").unwrap();
    assert_eq!(fleet.replicas[stopped].exit_code(), Some(0));
    assert!(!fleet.replicas[stopped].log().contains("interrupted"));
    fleet.replicas[stopped] = Replica::start(&fleet.store, &stopped.to_string(), &before);

    for number in 0..3 {
        let replica = &fleet.replicas[number];
        fs::write(&replica.crontab, &after).unwrap();
        replica.signal(Signal::USR2);
        replica.wait_for("dlock: reloaded");
        fleet.next_period();
    }
    if fleet.store.server.is_some() {
        fleet.next_period();
        let server = fleet.store.server.as_mut().unwrap();
        server.kill();
        server.restart_process();
        server.wait_until_ready();
    }
    while fleet.store.entries("and").len() < periods {
        fleet.next_period();
    }
    wait_until("the removed line raises no alarm", SOON, || {
        let old = fleet.store.cron_job("old");
        old["last_success"].is_object() && old["overdue_at"].is_null() && old["missed_at"].is_null()
    });
    fleet.store.wait_for_entries("new", 1);
    fleet.replicas.drain(..).for_each(|replica| drop(replica.stop()));

    let recorded: BTreeSet<_> = fleet.successes.iter().map(|(name, time, _)| (name, time)).collect();
    assert_eq!(recorded.len(), fleet.successes.len(), "a time has two successes: {:?}", fleet.successes);
    for name in ["and", "new"] {
        assert!(
            fleet.store.entries(name).is_sorted_by(|a, b| a < b),
            "{name} was repeated:\n{}",
            fleet.store.journal()
        );
    }
    ["pipe", "and"].map(|name| fleet.store.entries(name))
}

/// On a busy machine, a second may pass without a run.
#[test]
fn no_time_has_two_successes_on_local() {
    play(TestStore::local(), 1, 5);
}

fn each_time_has_one_success(store: TestStore) {
    const SECONDS: u64 = 10;
    for mut times in play(store, SECONDS, 30) {
        // The crash may have come between the other line's work and its record.
        let ran = times.len();
        times.dedup();
        assert!(ran <= times.len() + 1, "{times:?}");
        let parsed: Vec<_> = times.iter().map(|time| humantime::parse_rfc3339(time).unwrap()).collect();
        let has_no_gap = parsed.windows(2).all(|pair| pair[0] + Duration::from_secs(SECONDS) == pair[1]);
        assert!(has_no_gap, "a time has no success: {times:?}");
    }
}

on_every!(@tests each_time_has_one_success;
    on_redis redis "redis" "full: thirty periods of ten seconds";
    on_postgres postgres "sql" "full: thirty periods of ten seconds";
);

/// Like Laravel's scheduler, the command leaves a task in the background. Each task outlasts the whole deployment.
#[test]
#[ignore = "full: twenty periods of three seconds"]
fn dispatcher_starts_each_time_once_across_a_deployment() {
    const SECONDS: u64 = 3;
    let store = TestStore::redis();
    let task = "until [ -e go ]; do sleep 1; done; echo task ends >>$J";
    let crontab = format!(
        "# dlock: name=tick overlap
*/{SECONDS} * * * * * * echo tick $DLOCK_SCHEDULED_AT >>$J; ({task}) >/dev/null 2>&1 &
"
    );
    let old = ["a", "b", "c"].map(|name| Replica::start(&store, name, &crontab));
    let mut new = Vec::new();
    for (replica, round) in old.iter().zip(1..) {
        store.wait_for_entries("tick", 5 * round);
        new.push(Replica::start(&store, &round.to_string(), &crontab));
        replica.signal(Signal::TERM);
    }
    store.wait_for_entries("tick", 22);
    let listed = |what| crate::printed(&store, &[what, "--json"]).lines().count();
    assert!(listed("jobs") == 1 && listed("ls") <= 2, "a run has a job or a lock of its own");
    assert!(store.cron_job("tick")["runs"].as_array().unwrap().len() <= 20, "the history keeps growing");
    fs::write(store.path("go"), "").unwrap();
    new.into_iter().for_each(|replica| drop(replica.stop()));
    assert_eq!(old.map(|mut replica| replica.exit_code()), [Some(0); 3]);

    let mut times: Vec<_> = store.entries("tick").iter().map(|time| humantime::parse_rfc3339(time).unwrap()).collect();
    times.sort();
    assert!(times.is_sorted_by(|a, b| a < b), "a time has started twice:\n{}", store.journal());
    assert_eq!(store.entries("task").len(), times.len());
    let has_no_gap = times.windows(2).all(|pair| pair[0] + Duration::from_secs(SECONDS) == pair[1]);
    assert!(has_no_gap, "a time has not started:\n{}", store.journal());
}
