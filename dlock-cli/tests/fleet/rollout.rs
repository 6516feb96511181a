//! A rollout replaces ten processes, each just when it has the long run of a scheduled job.

use crate::common::{TestStore, on_every};
use crate::{Instance, PATIENCE, runs, states};
use dlock_fixtures::wait_until;
use dlocks::Held;
use rustix::process::{Pid, Signal, kill_process};
use std::io::Write;
use std::path::PathBuf;
use std::process::Stdio;
use std::time::{Duration, SystemTime};

const REPLICAS: usize = 10;

/// Not a test: the program of a replica, which stops in order when its standard input is closed.
#[test]
fn replica() {
    let Ok(name) = std::env::var("ROLLED_OUT") else { return };
    let journal = PathBuf::from(std::env::var("J").unwrap());
    let may_finish = journal.with_extension("go");
    let work = move |held: Held| {
        let mut file = std::fs::File::options().append(true).create(true).open(&journal).unwrap();
        file.write_all(format!("run by {name}.\n").as_bytes()).unwrap();
        wait_until("the run may end", PATIENCE, || held.is_stopping() || may_finish.exists());
        if held.is_stopping() { Err("saved the progress") } else { Ok(()) }
    };
    let locks = dlocks::blocking::connect(&std::env::var("DLOCK_URL").unwrap()).unwrap();
    let schedule = std::env::var("SCHEDULE").unwrap().parse::<dlocks::Period>().unwrap().in_time_zone("UTC").unwrap();
    let job = locks.job(locks.lock("export").ttl(Duration::from_secs(3))).schedule(schedule).spawn(work).unwrap();
    std::io::read_to_string(std::io::stdin()).unwrap();
    job.stop().unwrap();
    locks.close().unwrap();
}

/// Without a signal, each replica stops in order.
fn roll_out(store: &TestStore, signal: Option<Signal>) {
    let soon = humantime::format_rfc3339_seconds(SystemTime::now() + Duration::from_secs(8)).to_string();
    let schedule = format!("{} {} {} * * *", &soon[17..19], &soon[14..16], &soon[11..13]);
    let start = |name: usize| {
        let mut command = store.command(std::env::current_exe().unwrap().to_str().unwrap());
        command.args(["--exact", "rollout::replica", "--nocapture"]).stdout(Stdio::null());
        Instance::start(command.env("ROLLED_OUT", name.to_string()).env("SCHEDULE", &schedule))
    };
    let mut running = start(0);
    for name in 0..REPLICAS {
        store.wait_for(&format!("run by {name}."), PATIENCE);
        let mut old = std::mem::replace(&mut running, start(name + 1));
        match signal {
            Some(signal) => kill_process(Pid::from_child(&old.0), signal).unwrap(),
            None => old.close_input(),
        }
        assert_eq!(old.end().0, signal.is_none().then_some(0));
    }
    store.wait_for(&format!("run by {REPLICAS}."), PATIENCE);
    std::fs::write(store.path("journal.go"), "").unwrap();
    wait_until("a success", PATIENCE, || states(&runs(store)).contains(&"succeeded"));
    let mut expected = vec![if signal.is_some() { "never_ended" } else { "cancelled" }; REPLICAS];
    expected.push("succeeded");
    assert_eq!(states(&runs(store)), expected);
}

fn by_stop(store: TestStore) {
    roll_out(&store, None);
}

fn by_sigterm(store: TestStore) {
    roll_out(&store, Some(Signal::TERM));
}

fn by_sigkill(store: TestStore) {
    roll_out(&store, Some(Signal::KILL));
}

on_every!(@tests by_stop;
    stop_on_redis redis "redis" "full: waits for a scheduled time";
    stop_on_postgres postgres "sql" "full: waits for a scheduled time";
);
on_every!(@tests by_sigterm;
    sigterm_on_redis redis "redis" "full: ten expiries";
    sigterm_on_postgres postgres "sql" "full: ten expiries";
);
on_every!(@tests by_sigkill;
    sigkill_on_redis redis "redis" "full: ten expiries";
    sigkill_on_postgres postgres "sql" "full: ten expiries";
);
