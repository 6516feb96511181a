//! Steps under a ticket, and the manual's recipes with tickets.

use crate::common::{SOON, TestStore, on_every};
use crate::shell::{expect, finish, program, recipes, script_with, start};
use dlock_fixtures::{RedisOptions, RedisServer, wait_until};
use std::time::Duration;

on_every!(store, step_keeps_its_ticket_and_ends_with_it, |store: TestStore| {
    if store.name == "zk" {
        return drop(expect(&store, &format!("dlock run dlock1.k.1.{:032} -- true", 0), 78, "no tickets"));
    }
    expect(&store, "dlock --prefix ci acquire k --for 10m >t", 0, "");
    let ticket: dlocks::Ticket = std::fs::read_to_string(store.path("t")).unwrap().parse().unwrap();
    let step = "dlock --prefix ci run $(cat t) -c 'echo $DLOCK_KEY $DLOCK_TOKEN; exit 3'";
    expect(&store, step, 3, &format!("k {}\n", ticket.token()));
    expect(&store, "dlock run $(cat t) -- dlock run ci/k -- dlock run $(cat t) -- echo nested", 0, "nested");
    let shown: serde_json::Value = serde_json::from_slice(&store.output(&["show", "--json", "ci/k"]).stdout).unwrap();
    assert!((400_000..700_000).contains(&shown["holders"][0]["remaining_ms"].as_u64().unwrap()), "{shown}");

    let works = "while :; do echo first works >>$J; sleep 0.05; done";
    let step = start(&store, &format!("dlock --prefix ci run --ttl 9s --grace 1s $(cat t) -c 'trap : TERM; {works}'"));
    store.wait_for("works", SOON);
    expect(&store, "dlock renew $(cat t) --for 1s", 0, "expires in 30s");
    expect(&store, "dlock release $(cat t) && dlock acquire ci/k --for 1m && echo second starts >>$J", 0, "dlock1.");
    let (code, text) = finish(step);
    assert!(code == Some(76) && text.contains("was lost"), "{text}");
    expect(&store, "dlock run --try --skip-code 0 $(cat t) -c 'echo late >>$J'", 76, "no lock for this ticket");
    expect(&store, "dlock release $(cat t)", 76, "could not release");
    assert!(store.journal().ends_with("first works\nsecond starts\n"), "{}", store.journal());
});

#[test]
#[ignore = "full: outlasts a ticket on each store"]
fn step_that_outlasts_its_ticket_keeps_the_lock() {
    let script = "T=$(dlock acquire k --for 10s) && dlock run --ttl 10s --grace 1s $T -c 'sleep 65; dlock show -q k' \
                  && dlock release $T";
    let stores: Vec<_> = TestStore::all().into_iter().filter(|store| store.name != "zk").collect();
    let steps: Vec<_> = stores.iter().map(|store| start(store, script)).collect();
    for (store, (code, text)) in stores.iter().zip(steps.into_iter().map(finish)) {
        assert_eq!(code, Some(0), "{}: {text}", store.name);
    }
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn step_ends_at_max_hold_and_when_the_store_is_cut_off() {
    let store = TestStore::redis();
    expect(&store, "dlock acquire k --for 10m >t; dlock run --max-hold 1s $(cat t) -- sleep 200", 76, "--max-hold");
    let (link, url) = store.link();
    let step = start(&store, &format!("dlock --url '{url}' run --ttl 4s $(cat t) -c 'echo works >>$J; sleep 200'"));
    store.wait_for("works", SOON);
    link.cut();
    assert_eq!(finish(step).0, Some(76));
    expect(&store, "dlock run $(cat t) -- dlock release $(cat t)", 64, "after this step");
    expect(&store, "dlock run --ttl 1m $(cat t) -- true", 64, "at most 30s");
    expect(&store, "dlock run --ttl 6s $(cat t) -c 'dlock break k; sleep 200'", 76, "the lock \"k\" was lost");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn step_that_ends_in_an_outage_warns_and_keeps_its_status() {
    let mut server = RedisServer::start();
    let store = TestStore { url: server.url(), ..TestStore::local() };
    let works = "echo works >>$J; until [ -e go ]; do sleep 0.05; done; exit 3";
    let step = start(&store, &format!("dlock run $(dlock acquire k --for 10m) -c '{works}'"));
    store.wait_for("works", SOON);
    server.kill();
    std::fs::write(store.path("go"), "").unwrap();
    let (code, text) = finish(step);
    assert!(code == Some(3) && text.contains("has not confirmed the end of this step"), "{text}");
}

#[test]
fn release_that_gives_up_on_a_step_says_that_the_ticket_is_valid() {
    let store = TestStore::local();
    let step =
        start(&store, "dlock acquire k --for 10m >t; dlock run --ttl 6s $(cat t) -c 'echo works >>$J; sleep 200'");
    store.wait_for("works", SOON);
    expect(&store, "dlock release $(cat t) --wait 0s", 75, "the ticket is still valid");
    expect(&store, "dlock release $(cat t)", 0, "");
    let (code, text) = finish(step);
    assert!(code == Some(76) && text.contains("its ticket was released"), "{text}");
}

#[test]
fn ticket_of_the_longest_key_has_steps_and_can_be_shortened() {
    let store = TestStore::local();
    let steps = "dlock run $T -- dlock --prefix p renew $T --for 20s";
    expect(
        &store,
        &format!("T=$(dlock --prefix p acquire x{} --for 5m); echo $T >t; {steps}", "é".repeat(126)),
        0,
        "expires in",
    );
    assert_eq!(expect(&store, "dlock renew $(cat t) --for 30s", 0, ""), "");
    expect(&store, "dlock release $(cat t) && dlock ls", 0, "no lock has");
}

#[test]
fn no_command_takes_a_ticket_for_a_key() {
    let store = TestStore::local();
    expect(&store, "dlock acquire k --for 10m >t; dlock acquire j --for 10m --json >json", 0, "");
    for line in [
        "acquire --for 1m $T",
        "show $T",
        "break $T",
        "ls $T",
        "jobs $T",
        "forget $T",
        "run --any a $T -- true",
        "run --all $T a -- true",
    ] {
        expect(&store, &format!("T=$(cat t); dlock {line}"), 64, "a ticket of the lock \"k\"");
    }
    for text in ["$(cut -c1-20 t)", "$(cat json)", "TICKET=$(cat t)", "$(cat t t)"] {
        expect(&store, &format!("dlock run \"{text}\" -- true"), 64, "ticket");
    }
    for option in ["--shared", "--permits 2", "--at-least 1m", "--once-per day", "--once-for 1", "--history"] {
        expect(&store, &format!("dlock run {option} $(cat t) -- true"), 64, "no meaning with a ticket");
    }
    expect(&store, "dlock --url local:$PWD/other.db run $(cat t) -- true", 76, "does not exist");
    assert!(!store.path("other.db").exists());
}

/// Runs the manual's pipeline, with an outage of two seconds at the start of some of its five commands.
fn run_pipeline(outages: &[usize]) {
    let mut server = RedisServer::start_with(&RedisOptions { persistent: true, ..RedisOptions::default() });
    let store = TestStore { url: server.url(), ..TestStore::local() };
    for step in ["build", "migrate", "deploy"] {
        program(&store, step, "dlock show -q deploy && echo $0");
    }
    let gate = r#"dlock() { echo next >>$J; until rm go 2>/dev/null; do sleep 0.05; done; command dlock "$@"; }"#;
    let pipeline = start(&store, &format!("{gate}\n{}", script_with("./build")));
    for command in 1..=5 {
        wait_until("the next command", 2 * SOON, || store.journal().lines().count() == command);
        if outages.contains(&command) {
            server.kill();
        }
        std::fs::write(store.path("go"), "").unwrap();
        if outages.contains(&command) {
            std::thread::sleep(Duration::from_secs(2));
            server.restart();
        }
    }
    let (code, text) = finish(pipeline);
    assert!(code == Some(0) && text.starts_with("./build\n./migrate\n./deploy\n"), "{outages:?}: {text}");
    expect(&store, "dlock show -q deploy", 1, "");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn pipeline_of_the_manual_survives_an_outage_before_each_command() {
    std::thread::scope(|scope| {
        for outages in [&[1, 4][..], &[2, 5], &[3]] {
            scope.spawn(move || run_pipeline(outages));
        }
    });
}

on_every!(
    local_and_redis,
    reboots_of_the_manual_take_two_machines_out_at_a_time,
    reboots_of_the_manual_take_two_machines_out_at_a_time
);

fn reboots_of_the_manual_take_two_machines_out_at_a_time(store: TestStore) {
    let store = store.patient();
    program(&store, "drain", "echo out >>$J");
    program(&store, "reboot", "until [ -e ../go ]; do sleep 0.05; done");
    program(&store, "wait-until-healthy", "echo back >>$J");
    let [before, after] = &recipes("Rolling reboots")[..] else { panic!("two scripts") };
    let machine = |number| {
        let set_up = format!("set -e; mkdir {number}; cp drain reboot wait-until-healthy {number}; cd {number}");
        start(&store, &format!("{set_up}\n({after})\n({before})\n({after})"))
    };
    let machines: Vec<_> = (0..5).map(machine).collect();
    store.wait_for("out\nout\n", SOON);
    store.wait_for_waiter("reboot/1");
    std::fs::write(store.path("go"), "").unwrap();
    for (code, text) in machines.into_iter().map(finish) {
        assert!(code == Some(0) && text.contains("got the lock \"reboot/"), "{text}");
    }
    let mut out = 0;
    for line in store.journal().lines() {
        out += if line == "out" { 1 } else { -1 };
        assert!(out <= 2, "{}", store.journal());
    }
    assert_eq!((out, store.journal().lines().count()), (0, 10));
    expect(&store, "dlock ls", 0, "no lock has");
}

#[test]
fn any_tells_the_command_which_lock_it_has() {
    let store = TestStore::local();
    program(&store, "train", "echo $1");
    program(&store, "encode", "true");
    program(&store, "search", "true");
    expect(&store, "dlock acquire gpu/0 --for 10m && dlock acquire staging/b --for 10m", 0, "");
    expect(&store, &script_with("./train"), 0, "gpu/1\n");
    let step = "dlock run $(dlock acquire --any staging/b staging/a --for 2h) -c 'echo got $DLOCK_KEY'";
    expect(&store, step, 0, "got staging/a\n");
    for limit in ["--try", "--wait 1s"] {
        expect(&store, &format!("dlock run {limit} --any gpu/0 staging/b -- true"), 75, "\"staging/b\" is held by");
    }
    expect(&store, "dlock acquire --any gpu/0 gpu/1 --for 1m --json", 0, r#""key":"gpu/1""#);
    expect(&store, "dlock run --any a,b -- true", 0, "a single key");
    expect(&store, "dlock acquire a b --for 1m", 64, "--any");
    expect(&store, "dlock run --any --shared a b -- true", 64, "--shared");
}
