//! The manual's recipes, as they are printed, when something goes wrong.

use crate::common::{SOON, TestStore};
use crate::schedules::at;
use crate::shell::{expect, finish, program, recipes, script_with, start};
use rustix::process::{Pid, Signal, kill_process_group};

/// The command line of a recipe for a scheduler.
fn command_of(heading: &str) -> String {
    let recipe = recipes(heading)[0].replace([',', ']'], "").replace("/usr/local/bin/", "./");
    format!("dlock run {}", recipe.split_once("dlock run").unwrap().1.lines().next().unwrap())
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn standby_of_each_scheduler_takes_over_and_each_night_has_one_report() {
    // Berlin is an hour ahead of UTC.
    for (heading, hour) in [("cron", 2), ("systemd", 2), ("Kubernetes", 3)] {
        let store = TestStore::redis();
        program(
            &store,
            "report",
            "echo $DLOCK_SCHEDULED_AT >>$J; until [ -e go ]; do sleep 0.05; done; ! mkdir failed 2>&-",
        );
        let on = |day| format!("{} {}", at(&format!("2027-03-0{day} 0{hour}:00:00")), command_of(heading));
        let failing = start(&store, &on(1));
        store.wait_for("2027", SOON);
        let standbys = [(); 2].map(|()| start(&store, &on(1)));
        store.wait_for_waiter("nightly-report");
        std::fs::write(store.path("go"), "").unwrap();
        assert_eq!(finish(failing).0, Some(1));
        for (code, text) in standbys.map(finish) {
            assert!(code == Some(0) && (heading != "cron" || text.is_empty()), "{heading}: {text}");
        }
        expect(&store, &on(2), 0, "");
        let night = |day| format!("2027-03-0{day}T0{hour}:00:00Z\n");
        assert_eq!(store.journal(), night(1) + &night(1) + &night(2), "{heading}");
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn job_of_the_readme_prints_once_for_three_callers() {
    let store = TestStore::local();
    let readme = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../README.md")).unwrap();
    let arguments =
        readme.lines().filter(|line| line.contains("--once-per")).find_map(|line| line.strip_prefix("dlock ")).unwrap();
    let callers = [(); 3].map(|()| start(&store, &format!("{} dlock {arguments}", at("2027-03-01 12:00:00"))));
    let ended = callers.map(finish);
    let ran = ended.iter().filter(|(_, text)| text.contains("only one of us runs this")).count();
    assert!(ran == 1 && ended.iter().all(|(code, _)| *code == Some(0)), "{ended:?}");

    let url = readme.lines().find(|line| line.starts_with("export DLOCK_URL=")).unwrap();
    let script = format!("unset DLOCK_URL XDG_STATE_HOME; export HOME=$PWD\n{url}\ndlock {arguments}");
    assert_eq!(expect(&store, &script, 0, ""), "only one of us runs this\n");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs libfaketime; use `cargo xtask test`")]
fn daily_and_weekly_backup_both_run_on_sunday() {
    let store = TestStore::local();
    program(&store, "backup", "echo $1 $DLOCK_KEY $DLOCK_SCHEDULED_AT");
    let printed = expect(&store, &format!("{}\n{}", at("2027-03-07 03:00:00"), script_with("backup/weekly")), 0, "");
    assert_eq!(printed, "--changes backup 2027-03-07T03:00:00Z\n--full backup 2027-03-07T03:00:00Z\n");
}

#[test]
fn pipeline_that_is_interrupted_frees_its_lock() {
    for signal in [Signal::INT, Signal::TERM, Signal::HUP] {
        let store = TestStore::local();
        program(&store, "build", "echo works >>$J; exec sleep 200");
        let pipeline = start(&store, &script_with("./build"));
        store.wait_for("works", SOON);
        kill_process_group(Pid::from_child(&pipeline), signal).unwrap();
        let (code, text) = finish(pipeline);
        assert_ne!(code, Some(0), "{text}");
        expect(&store, "dlock show -q deploy", 1, "");
    }
}

#[test]
fn reboot_gets_a_new_ticket_if_its_old_one_has_ended_and_a_new_time_after_the_drain() {
    let store = TestStore::local();
    let recipe = &recipes("Rolling reboots")[0];
    program(&store, "reboot", "dlock show --json reboot/1");
    program(&store, "drain", "exit 3");
    expect(&store, recipe, 3, "");
    // The second attempt keeps the ticket of the first.
    expect(&store, &format!("cp reboot.ticket first; ({recipe}); cmp first reboot.ticket"), 0, "");
    expect(&store, "dlock release $(cat reboot.ticket)", 0, "");

    program(&store, "drain", "dlock renew $(cat reboot.ticket) --for 30s");
    let printed = expect(&store, &format!("exec 2>errors; {recipe}"), 0, "holders");
    let shown: serde_json::Value = serde_json::from_str(&printed).unwrap();
    assert!(shown["holders"][0]["remaining_ms"].as_u64().unwrap() > 3_600_000, "{shown}");
}
