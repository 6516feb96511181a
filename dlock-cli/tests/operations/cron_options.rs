//! `overlap`, `timeout` and `--tag-output` of `dlock cron`.

use crate::common::{Replica, SOON, TestStore};
use crate::cron::{UNTIL_GO, go, named, shown};
use crate::shell::{finish, start, terminate};
use dlock_fixtures::wait_until;
use rustix::process::{Pid, Signal, test_kill_process};

#[test]
fn shutdown_waits_for_overlapping_runs_and_their_results() {
    let store = TestStore::local();
    let command = format!("echo a $DLOCK_SCHEDULED_AT [$DLOCK_TOKEN] >>$J; ({UNTIL_GO}; echo task ends >>$J) & exit 3");
    let mut replica = Replica::start(&store, "r", &named("a overlap", &command));
    store.wait_for_entries("a", 3);
    assert!(shown(&store).contains("only started"), "{}", shown(&store));
    replica.signal(Signal::TERM);
    replica.wait_for("waiting for the current runs");
    go(&store);
    assert_eq!(replica.exit_code(), Some(0));
    let mut starts = store.entries("a");
    // Runs that overlap have no order.
    starts.sort();
    assert!(starts.is_sorted_by(|a, b| a < b) && starts[0].ends_with("Z []"), "{starts:?}");
    assert_eq!(store.entries("task").len(), starts.len());
    assert_eq!(replica.log().matches("cron/a: failed with exit status 3").count(), starts.len());
    assert_eq!(replica.log().matches(", for 2").count(), starts.len());
    assert!(!replica.log().contains("warning"));
    assert!(shown(&store).contains("exit status 3") && !shown(&store).contains("only started"), "{}", shown(&store));
}

#[test]
#[ignore = "full: starts one run a second up to the limit"]
fn replica_with_too_many_overlapping_runs_leaves_the_times_to_others() {
    let store = TestStore::local();
    let crontab = named("a overlap", "echo $REPLICA $$ >>$J; exec sleep 600");
    let full = Replica::start(&store, "full", &crontab);
    wait_until("the limit", 10 * SOON, || full.log().contains("because 100 of its earlier runs are still in progress"));
    let other = Replica::start(&store, "other", &crontab);
    store.wait_for_entries("other", 5);
    assert_eq!(store.entries("full").len(), 100);
    drop(other);
    rustix::process::kill_process(pid(&store.entries("full")[0]), Signal::TERM).unwrap();
    store.wait_for_entries("full", 101);
}

fn pid(text: &str) -> Pid {
    Pid::from_raw(text.parse().unwrap()).unwrap()
}

#[test]
fn timeout_ends_all_processes_and_is_a_failure_whatever_the_status() {
    let store = TestStore::local();
    let store = TestStore { url: format!("{}?ttl=6s", store.url), ..store };
    let crontab = named("polite timeout=1s", "trap 'exit 0' TERM; sleep 200 & echo child $! >>$J; wait")
        + &named("deaf timeout=1s", "trap '' TERM; sleep 200 & echo child $! >>$J")
        + &named("free timeout=1s overlap", "sleep 200 & echo child $! >>$J")
        + &named("quick timeout=1h", "true");
    let replica = Replica::start(&store, "r", &crontab);
    store.wait_for_entries("child", 3);
    ["deaf: started", "polite: failed", "free: failed", "quick: succeeded"]
        .into_iter()
        .for_each(|text| replica.wait_for(text));
    let log = replica.stop();
    assert!(log.contains("cron/free: failed with timeout of 1s") && !log.contains("interrupted"), "{log}");
    for name in ["polite", "deaf"] {
        let job = store.cron_job(name);
        let first = job["runs"].as_array().unwrap().last().unwrap();
        assert!(first["state"] == "failed" && first["detail"] == "timeout of 1s", "{job}");
    }
    assert!(store.entries("child").iter().all(|child| test_kill_process(pid(child)).is_err()));
}

#[test]
fn tagged_output_keeps_its_stream_and_has_whole_lines() {
    let store = TestStore::local();
    let crontab = r"# dlock: name=a
@reboot printf 'one '; echo refused >&2; printf 'line\nOK'; echo ran a >>$J
# dlock: name=b
@reboot setsid sh -c 'while [ -e crontab ]; do sleep 1; done' & echo other; echo ran b >>$J
";
    std::fs::write(store.path("crontab"), crontab).unwrap();
    let dlock = start(&store, "exec dlock --prefix shop cron --tag-output crontab 2>errors");
    store.wait_for_entries("ran", 2);
    terminate(&dlock);
    let (code, output) = finish(dlock);
    let mut lines: Vec<_> = output.lines().collect();
    lines.sort();
    assert_eq!((code, lines), (Some(0), vec!["cron/a@reboot: OK", "cron/a@reboot: one line", "cron/b@reboot: other"]));
    let errors = std::fs::read_to_string(store.path("errors")).unwrap();
    assert!(
        errors.contains("cron/a@reboot: refused\n") && errors.contains("cron/b@reboot: started (line 4)\n"),
        "{errors}"
    );
}

#[test]
fn progress_bar_does_not_overwrite_its_tag() {
    let store = TestStore::local();
    let crontab = "# dlock: name=a\n@reboot printf 'one\\rtwo\\r\\n'; echo ran a >>$J\n";
    std::fs::write(store.path("crontab"), crontab).unwrap();
    let dlock = start(&store, "exec dlock --prefix shop cron --tag-output crontab 2>errors");
    store.wait_for_entries("ran", 1);
    terminate(&dlock);
    assert_eq!(finish(dlock), (Some(0), "cron/a@reboot: one\rcron/a@reboot: two\r\n".to_owned()));
}

#[test]
fn endless_line_takes_little_memory_and_a_stalled_reader_stops_no_other_job() {
    const BYTES: u64 = 256 << 20;
    let store = TestStore::local();
    let crontab = format!("# dlock: name=a\n@reboot head -c {BYTES} /dev/zero; echo all written >>$J\n");
    std::fs::write(store.path("crontab"), crontab + &named("b", "echo b runs >>$J")).unwrap();
    let mut dlock = start(&store, "exec dlock --prefix shop cron --tag-output crontab 2>errors");
    store.wait_for_entries("b", 2);
    let mut output = dlock.stdout.take().unwrap();
    let reader = std::thread::spawn(move || std::io::copy(&mut output, &mut std::io::sink()).unwrap());
    store.wait_for("all written", SOON);
    let status = std::fs::read_to_string(format!("/proc/{}/status", dlock.id())).unwrap();
    terminate(&dlock);
    assert_eq!(finish(dlock).0, Some(0));
    assert_eq!(reader.join().unwrap(), BYTES + BYTES / (64 << 10) * "cron/a@reboot: \n".len() as u64);
    let peak: u64 = status.split_once("VmHWM:").unwrap().1.split_whitespace().next().unwrap().parse().unwrap();
    assert!(peak * 1024 < BYTES / 2, "{peak} KiB");
}
