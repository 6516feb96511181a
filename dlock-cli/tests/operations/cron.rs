//! `dlock cron` runs, reloads and stops.

use crate::common::{Replica, SOON, TestStore, children};
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};
use std::fs;

const EACH_SECOND: &str = "* * * * * * *";
/// Blocks until the test creates the file `go`.
pub(crate) const UNTIL_GO: &str = "until [ -e go ]; do sleep 0.05; done";

pub(crate) fn named(name: &str, command: &str) -> String {
    format!("# dlock: name={name}\n{EACH_SECOND} {command}\n")
}

pub(crate) fn go(store: &TestStore) {
    fs::write(store.path("go"), "").unwrap();
}

fn last_state(store: &TestStore, name: &str) -> serde_json::Value {
    store.cron_job(name)["runs"][0]["state"].clone()
}

#[test]
fn command_gets_its_text_and_variables_as_in_cron() {
    let store = TestStore::local();
    let crontab = format!(
        "A = \" b $c # d \"\nEMPTY=\nTZ=Asia/Tokyo\n{}SHELL=/bin/bash\nLATER=1\n{}",
        named(
            "a",
            concat!(
                r#"cat; echo "a [$A] [${EMPTY-unset}] [$LATER] $REPLICA $0 $SHELL "#,
                r#"$(date +\%Z) 5% $PWD $DLOCK_KEY" >>$J # hunter2"#,
            )
        ),
        named("b", "echo b $0 $LATER >>$J; printf 'to out'; echo 'put and error' >&2"),
    );
    let mut dlock = store.detached(&[]);
    dlock.env("SHELL", "/bin/false").stdin(std::process::Stdio::piped());
    let replica = Replica::start_as(dlock, &store, "r", &crontab);
    store.wait_for_entries("a", 1);
    store.wait_for_entries("b", 1);
    let log = replica.stop();
    let folder = store.folder.path().canonicalize().unwrap();
    assert_eq!(
        store.entries("a")[0],
        format!("[ b $c # d ] [] [] r /bin/sh /bin/sh JST 5% {} cron/a", folder.display())
    );
    assert_eq!(store.entries("b")[0], "/bin/bash 1");
    assert!(log.contains("to out") && log.contains("put and error\n") && !log.contains("hunter2"), "{log}");
    assert!(log.contains("dlock: cron/a: started for 2") && log.contains("dlock: cron/a: succeeded after "), "{log}");
}

#[test]
fn command_and_variables_keep_bytes_that_are_not_utf_8() {
    let store = TestStore::local();
    let replica = Replica::start(&store, "r", "@reboot true\n");
    // A nested `dlock` inherits such a variable, and has such an argument.
    let line =
        b"* * * * * * * $DLOCK run --history inner -- echo \"$A $B\" 'f\xfcr \x85\xa0' \xa8\xb9 5\\% >new; mv new out";
    let variables = format!("DLOCK={}\nB=ü\n", env!("CARGO_BIN_EXE_dlock"));
    fs::write(&replica.crontab, [variables.as_bytes(), b"A = \"B\xfcro\xa0\"\n# dlock: name=\xfc\n", line].concat())
        .unwrap();
    replica.wait_for("cron/ü: succeeded");
    replica.stop();
    assert_eq!(fs::read(store.path("out")).unwrap(), b"B\xfcro\xa0 \xc3\xbc f\xfcr \x85\xa0 \xa8\xb9 5%\n");
}

#[test]
fn failure_is_final_for_its_time_unless_the_line_has_attempts() {
    let store = TestStore::local();
    let fails = |word| format!("*/2 * * * * * * echo {word} $DLOCK_SCHEDULED_AT >>$J; exit 3\n");
    let crontab = format!("# dlock: name=once\n{}# dlock: attempts=2\n{}", fails("once"), fails("twice"));
    let replicas = ["a", "b"].map(|name| Replica::start(&store, name, &crontab));
    let most = |word| store.entries(word).chunk_by(PartialEq::eq).map(<[_]>::len).max();
    wait_until("a second attempt", SOON, || most("twice") >= Some(2) && store.entries("once").len() >= 2);
    let logs = replicas.map(Replica::stop).concat();
    assert_eq!((most("once"), most("twice")), (Some(1), Some(2)), "{}", store.journal());
    assert!(logs.contains("cron/once: failed with exit status 3 after"), "{logs}");
    assert_eq!(store.cron_job("once")["runs"][0]["detail"], "exit status 3");
}

#[test]
fn each_replica_runs_the_lines_for_its_start_and_for_everywhere_even_if_the_store_is_down() {
    let store = TestStore { url: format!("redis://127.0.0.1:{}", dlock_fixtures::free_port()), ..TestStore::local() };
    let crontab = format!(
        "@reboot echo boot $REPLICA >>$J; false
# dlock: everywhere
{EACH_SECOND} echo $REPLICA [$DLOCK_TOKEN] >>$J
{EACH_SECOND} echo shared run >>$J
"
    );
    let replicas = ["a", "b"].map(|name| Replica::start(&store, name, &crontab));
    store.wait_for_entries("boot", 2);
    replicas[0].edit(&format!("{crontab}@reboot echo boot again >>$J\n"));
    store.wait_for_entries("a", store.entries("a").len() + 2);
    store.wait_for_entries("b", 2);
    assert!(replicas.map(Replica::stop)[0].contains("trying again"));
    let mut boots = store.entries("boot");
    boots.sort();
    assert!(
        boots == ["a", "b"] && store.entries("a")[0] == "[]" && store.entries("shared").is_empty(),
        "{}",
        store.journal()
    );
}

#[test]
fn reload_lets_a_run_continue_and_keeps_the_old_file_after_an_error() {
    let store = TestStore::local();
    let slow = named("slow", &format!("echo slow starts >>$J; {UNTIL_GO}; echo slow ends >>$J"));
    let replica = Replica::start(&store, "r", &(slow + &named("fast", "echo first run >>$J")));
    store.wait_for("slow starts", SOON);
    replica.edit(&named("fast", "echo second run >>$J"));
    store.wait_for_entries("second", 1);

    fs::write(&replica.crontab, "\n0 0 3 * * * true\n").unwrap();
    replica.wait_for("the previous crontab stays in effect");
    replica.signal(Signal::USR2);
    replica.wait_for_count("line 2: six time fields", 2);
    store.wait_for_entries("second", store.entries("second").len() + 1);

    go(&store);
    wait_until("the removed job is not due", SOON, || store.cron_job("slow")["overdue_at"].is_null());
    replica.stop();
    assert_eq!(store.entries("slow"), ["starts", "ends"]);
    assert!(last_state(&store, "slow") == "succeeded" && store.cron_job("slow")["missed_at"].is_null());
    // The file of each run is removed by a later one.
    assert!(fs::read_dir(store.path("locks.db-alive")).unwrap().count() < 8);
}

#[test]
fn line_that_a_new_container_lacks_raises_no_alarm() {
    let store = TestStore::local();
    let old = Replica::start(&store, "old", &named("gone", "false"));
    old.wait_for("cron/gone: failed");
    old.stop();
    wait_until("the job is overdue", SOON, || shown(&store).contains("OVERDUE"));
    let _new = Replica::start(&store, "new", "@yearly true\n");
    wait_until("the alarm ends", SOON, || !["OVERDUE", "MISSED"].iter().any(|alarm| shown(&store).contains(alarm)));
    wait_until("the new job is listed", SOON, || shown(&store).contains(": no run yet, next 2"));
    #[cfg(feature = "exporter")]
    {
        let exporter = crate::exporter::Exporter::start(&store.url, &["--interval", "0"]);
        for gauge in ["last_run_failed", "missed", "overdue_seconds"] {
            exporter.wait_for(&format!(r#"dlock_store_job_{gauge}{{key="shop/cron/gone"}} 0"#));
        }
    }
}

pub(crate) fn shown(store: &TestStore) -> String {
    String::from_utf8(store.output(&["--prefix", "shop", "jobs"]).stdout).unwrap()
}

#[test]
fn run_never_overlaps_and_a_shutdown_waits_for_its_background_children() {
    let store = TestStore::local();
    let crontab = named("a", &format!("echo a starts >>$J; ({UNTIL_GO}; echo a ends >>$J) &"));
    let mut replica = Replica::start(&store, "r", &crontab);
    replica.wait_for("cron/a: warning: this run has reached the job's next scheduled time");
    replica.wait_for("is skipped, because an earlier run is still in progress; `# dlock: overlap`");
    // Ctrl-C reaches the whole process group.
    kill_process_group(Pid::from_child(&replica.process), Signal::INT).unwrap();
    replica.wait_for("waiting for the current runs (1)");
    go(&store);
    assert_eq!(replica.exit_code(), Some(0));
    assert_eq!(store.entries("a"), ["starts", "ends"]);
    assert_eq!(last_state(&store, "a"), "succeeded");
}

#[test]
fn command_that_a_shutdown_ends_is_interrupted_whatever_its_status() {
    let crontab = named("a", "trap 'echo a ends >>$J; exit 0' TERM; echo a starts >>$J; sleep 200 & wait");
    for is_like_systemd in [false, true] {
        let store = TestStore::local();
        let mut replica = Replica::start(&store, "r", &crontab);
        store.wait_for("a starts", SOON);
        replica.signal(Signal::TERM);
        replica.wait_for("waiting for the current runs");
        if is_like_systemd {
            kill_process(children(Pid::from_child(&replica.process))[0], Signal::TERM).unwrap();
        } else {
            // Two signals in quick succession count as one.
            wait_until("a second signal has ended the command", SOON, || {
                replica.signal(Signal::TERM);
                store.journal().contains("a ends")
            });
        }
        assert_eq!(replica.exit_code(), Some(if is_like_systemd { 0 } else { 143 }));
        assert!(
            store.journal().contains("a ends") && replica.log().contains("cron/a: interrupted after"),
            "{}",
            replica.log()
        );
        assert_eq!(last_state(&store, "a"), "cancelled");
    }
}

#[test]
fn killed_supervisor_ends_only_its_own_command() {
    let store = TestStore::local();
    let first = named("first", &format!("echo first $PPID $$ >>$J; {UNTIL_GO}"));
    let replica = Replica::start(&store, "r", &first);
    store.wait_for_entries("first", 1);
    replica.edit(&(first + &named("later", &format!("echo later starts >>$J; {UNTIL_GO}"))));
    store.wait_for("later starts", SOON);
    let ids: Vec<_> =
        store.entries("first")[0].split(' ').map(|id| Pid::from_raw(id.parse().unwrap()).unwrap()).collect();
    kill_process(ids[0], Signal::KILL).unwrap();
    replica.wait_for("cron/first: interrupted");
    assert!(rustix::process::test_kill_process(ids[1]).is_err(), "the command has survived its supervisor");
    go(&store);
    let log = replica.stop();
    assert!(log.contains("cron/later: succeeded") && !log.contains("cron/later: interrupted"), "{log}");
}

#[test]
fn pause_and_break_stop_a_hung_run_for_good() {
    let store = TestStore::local();
    let store = TestStore { url: format!("{}?ttl=6s", store.url), ..store };
    let crontab = named("a", &format!("echo a starts >>$J; {UNTIL_GO}")) + &named("b", "echo b run >>$J");
    let replica = Replica::start(&store, "r", &crontab);
    store.wait_for("a starts", SOON);
    let steer = |command| crate::succeeds(&["--url", &store.url, "--prefix", "shop", command, "cron/a"]);
    assert!(steer("pause").contains("`dlock break` ends it"));
    steer("break");
    replica.wait_for("cron/a: interrupted");
    replica.wait_for("dlock: cron/a: the job is paused");
    assert!(!replica.log().contains("shop/cron"));
    store.wait_for_entries("b", store.entries("b").len() + 3);
    assert_eq!(store.entries("a").len(), 1);
    go(&store);
    steer("resume");
    store.wait_for_entries("a", 2);
}

fn first_process_leaves_no_zombie(runs: usize) {
    let store = TestStore::local();
    // Each daemon outlives its supervisor, and so becomes a child of `dlock`.
    let lines =
        (0..(runs / 2).min(20)).map(|line| format!("{EACH_SECOND} setsid sleep 0.2 & echo ran {line} >>$J; exit 3\n"));
    let mut unshare = store.unshare(&["--pid", "--fork", "--mount-proc", "--kill-child"]);
    unshare.arg(env!("CARGO_BIN_EXE_dlock"));
    let mut replica = Replica::start_as(unshare, &store, "r", &lines.collect::<String>());
    let first = children(Pid::from_child(&replica.process))[0];
    wait_until("all runs", 20 * SOON, || store.entries("ran").len() >= runs);
    replica.edit("# no job");
    wait_until("no child is left", SOON, || children(first).is_empty());
    kill_process(first, Signal::TERM).unwrap();
    assert_eq!(replica.exit_code(), Some(0));
    assert_eq!(replica.log().matches("failed with exit status 3").count(), store.entries("ran").len());
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs namespaces; use `cargo xtask test`")]
fn first_process_of_a_container_reaps_orphans_and_loses_no_status() {
    first_process_leaves_no_zombie(20);
}

#[test]
#[ignore = "full: starts thousands of processes"]
fn first_process_of_a_container_has_no_zombie_after_a_thousand_runs() {
    first_process_leaves_no_zombie(1_000);
}

#[test]
fn start_warns_about_flock_and_lines_that_follow_the_advice_take_turns() {
    let store = TestStore::local();
    let lines = |lock: &str| {
        let line = |name| named(name, &format!("{lock} -c 'echo in >>$J; sleep 0.3; echo out >>$J'"));
        line("dump") + &line("import")
    };
    let log = Replica::start(&store, "warned", &lines("false && flock -x dumps")).stop();
    assert_eq!(log.matches("write `dlock run KEY").count(), 2, "{log}");

    let crontab = lines(&format!("{} --prefix shop run dumps", env!("CARGO_BIN_EXE_dlock")));
    let replicas = ["a", "b", "c"].map(|name| Replica::start(&store, name, &crontab));
    wait_until("four runs", SOON, || store.journal().matches("out").count() >= 4);
    drop(replicas.map(Replica::stop));
    assert_eq!(store.journal().replace("in\nout\n", ""), "");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn each_line_of_the_log_has_its_time_and_an_outage_its_end() {
    let store = TestStore::redis();
    let (link, url) = store.link();
    let mut dlock = store.detached(&[]);
    dlock.env("DLOCK_URL", dlock_fixtures::with_parameters(&url, "op_timeout=1s"));
    link.cut();
    let replica = Replica::start_as(dlock, &store, "r", &format!("{}MAILTO=a\nLATE=b\n", named("a", "true")));
    replica.wait_for("could not begin the job");
    link.mend();
    replica.wait_for("dlock: the store answers again");
    replica.wait_for("cron/a: succeeded");
    let log = replica.stop();
    for line in log.lines() {
        let time = line.split_once(" dlock: ").and_then(|(time, _)| humantime::parse_rfc3339(time).ok());
        assert!(time.is_some_and(|time| time.elapsed().is_ok_and(|age| age < 10 * SOON)), "{log}");
    }
}
