//! `dlock move`, and the other commands with a `move:` URL.

use crate::common::{SOON, TestStore, wait_for_exit};
use crate::{Steps, dlock, fails, succeeds};
use dlock_fixtures::{RedisOptions, RedisSentinels, RedisServer, wait_until};
use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};

fn token(url: &str) -> u64 {
    succeeds(&["--url", url, "run", "job", "-c", "echo $DLOCK_TOKEN"]).trim().parse().unwrap()
}

/// Holds the lock `key` until the standard input of the child is closed.
fn hold(url: &str, key: &str) -> Child {
    let mut holder = dlock(&["--url", url, "run", key, "-c", "echo held; cat"]);
    let mut holder = holder.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
    BufReader::new(holder.stdout.as_mut().unwrap()).read_line(&mut String::new()).unwrap();
    holder
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn printed_steps_work_in_a_shell_and_tokens_grow() {
    let (old, new) = (TestStore::redis(), TestStore::local());
    let new_url = format!("{}-it's%20new?ttl=20s", new.url);
    let printed = succeeds(&["move", &old.url, &new_url]);
    let lines: Vec<_> = printed.lines().filter(|line| line.starts_with("     ")).collect();
    let run = "; export DLOCK_URL; dlock run job -c 'echo $DLOCK_TOKEN' >> $J";
    let dlock = format!("dlock() {{ '{}' \"$@\"; }}", env!("CARGO_BIN_EXE_dlock"));
    let script = format!("{dlock}; :{run}; {}{run}; {}; {}{run}; {}{run}", lines[0], lines[1], lines[0], lines[2]);
    assert!(old.command("sh").args(["-ec", &script]).output().unwrap().status.success(), "{script}");
    let tokens: Vec<u64> = old.journal().lines().map(|line| line.parse().unwrap()).collect();
    assert!(tokens.len() == 4 && tokens.is_sorted_by(|one, next| one < next), "{tokens:?}");
}

#[test]
fn switch_waits_for_clients_and_tickets_of_the_old_store() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let steps = Steps::of(&old.url, &new.url);
    let upgraded = hold(&steps.both, "upgraded");
    let straggler = hold(&steps.old, "straggler");
    let ticket = succeeds(&["--url", &steps.both, "acquire", "deploy", "--for", "1h"]);
    let refusal = fails(75, &steps.switch());
    assert!(
        refusal.contains("was not made") && refusal.contains("straggler") && !refusal.contains("upgraded"),
        "{refusal}"
    );
    assert_eq!(succeeds(&["--url", &steps.both, "ls", "--json"]).lines().count(), 3);
    let before = token(&steps.both);
    assert!(before < token(&steps.old), "a refused switch has changed the tokens");
    straggler.wait_with_output().unwrap();

    let warning = fails(75, &steps.switch());
    assert!(warning.contains("don't begin step 3") && warning.contains("deploy"), "{warning}");
    succeeds(&["--url", &steps.both, "release", ticket.trim()]);
    assert!(succeeds(&["--url", &steps.both, "move", "--switch"]).contains(&steps.new));
    assert!(succeeds(&["move", &steps.both]).contains("continue with step 3"));
    fails(75, &["--url", &steps.new, "run", "--try", "upgraded", "--", "true"]);
    assert!(upgraded.wait_with_output().unwrap().status.success());
}

#[test]
fn switch_warns_about_a_waiter_whose_url_it_cannot_see() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let steps = Steps::of(&old.url, &new.url);
    let holder = hold(&steps.both, "service");
    let mut standby = dlock(&["--url", &steps.old, "run", "service", "--", "true"]).spawn().unwrap();
    let locks = dlocks::blocking::connect(&steps.old).unwrap();
    wait_until("the standby waits", SOON, || {
        locks.inspect("service").unwrap().waiters.is_some_and(|all| !all.is_empty())
    });
    let switched = dlock(&steps.switch()).output().unwrap();
    let message = String::from_utf8_lossy(&switched.stderr);
    assert!(switched.status.success() && message.contains(r#"clients wait for locks such as "service""#), "{message}");
    holder.wait_with_output().unwrap();
    assert!(standby.wait().unwrap().success());
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn wrong_moves_are_refused_and_no_password_is_printed() {
    let redis = RedisServer::start_with(&RedisOptions { password: Some("hunter2".into()), ..RedisOptions::default() });
    let url = format!("redis://:hunter2@127.0.0.1:{}", redis.port());
    let alias = url.replace("127.0.0.1", "localhost") + "/0";
    let other = format!("{url}/1");
    let same = format!("move:{url}|{alias}?token_offset=9000000000000000");
    for (code, advice, arguments) in [
        (78, "the same locks", &["move", &url, &alias][..]),
        (78, "the same locks", &["--url", &same, "run", "a", "--", "true"]),
        (78, "the same prefix", &["move", &format!("{url}?prefix=a"), &other]),
        (78, "too small", &["move", &url, &format!("{other}?token_offset=5")]),
        (78, "dlock move OLD NEW", &["--url", &format!("move:{url}|{other}"), "ls"]),
        (78, "finish the first move", &["move", &same, &other]),
        (78, "(the new store)", &["move", &url, &other.replace("hunter2", "hunter3")]),
        (64, "token_offset", &["move", "--switch", &url, &other]),
        (64, "name both stores", &["move", &url]),
    ] {
        let message = fails(code, arguments);
        assert!(message.contains(advice) && !message.contains("hunter"), "{arguments:?}: {message}");
    }
    let printed = succeeds(&["move", &url, &other]);
    assert!(!printed.contains("hunter2") && printed.contains("put back what ***"), "{printed}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn outage_is_reported_as_that_of_the_store_that_is_down() {
    for role in ["old", "new"] {
        let (mut redis, file) = (TestStore::redis(), TestStore::local());
        let steps = if role == "old" { Steps::of(&redis.url, &file.url) } else { Steps::of(&file.url, &redis.url) };
        let locks = dlocks::blocking::connect(&format!("{}&op_timeout=2s", steps.both)).unwrap();
        let mut holder =
            dlock(&["--url", &steps.both, "run", "--ttl", "3s", "held", "-c", "echo held >> $J; sleep 600"]);
        let holder = holder.env("J", file.path("journal")).stderr(Stdio::piped()).spawn().unwrap();
        file.wait_for("held", SOON);
        let blamed = format!("redis (the {role} store): could not");
        let check = || {
            let lock = locks.lock("a");
            for error in [lock.try_acquire().err(), lock.acquire().err(), locks.inspect("a").err()].map(Option::unwrap)
            {
                assert_eq!((error.kind(), error.backend()), (dlocks::ErrorKind::Unavailable, Some("redis")), "{error}");
                assert!(error.to_string().starts_with(&blamed), "{error}");
            }
        };
        if dlock_fixtures::is_full() {
            redis.server.as_ref().unwrap().pause();
            check();
        }
        redis.kill_server();
        check();
        assert!(fails(69, &["--url", &steps.both, "run", "a", "--", "true"]).contains(&blamed));
        let (code, message) = wait_for_exit(holder, SOON);
        assert!(code == Some(76) && message.contains(&format!("redis (the {role} store)")), "{code:?}: {message}");
        wait_until("the other store is free", SOON, || {
            succeeds(&["--url", &file.url, "ls", "--json"]).lines().all(|line| line.contains("dlock-move"))
        });
    }
}

#[test]
#[ignore = "full: starts every server"]
fn every_store_keeps_the_switch_and_takes_over_with_larger_tokens() {
    for new in TestStore::all() {
        let old = TestStore::local();
        let steps = Steps::of(&old.url, &new.url);
        // The output hides the parameters that may be secrets.
        let offset = steps.new.rsplit_once("token_offset=").unwrap().1;
        let new_url = dlock_fixtures::with_parameters(&new.url, &format!("token_offset={offset}"));
        let both = format!("move:{}|{new_url}", old.url);
        let mut tokens = vec![token(&old.url), token(&both), token(&old.url)];
        succeeds(&["move", "--switch", &both]);
        if !["zk", "consul"].contains(&new.name) {
            succeeds(&["--url", &old.url, "break", &format!("dlock-move/0-{offset}")]);
        }
        tokens.extend([token(&both), token(&new_url), token(&both)]);
        assert!(tokens.is_sorted_by(|one, next| one < next), "{}: {tokens:?}", new.name);
    }
}

/// Neither store can park a lock, so only their notes keep the switch.
#[cfg(feature = "zk")]
fn switch_to_zookeeper_returns(old: TestStore) {
    let (old, new) = (old.patient(), TestStore::zk().patient());
    let steps = Steps::of(&old.url, &new.url);
    let offset: u64 = steps.new.rsplit_once("token_offset=").unwrap().1.parse().unwrap();
    assert!(token(&steps.both) < offset);
    let switch = dlock(&steps.switch()).stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let (code, errors) = wait_for_exit(switch, SOON * 2);
    assert_eq!(code, Some(0), "{errors}");
    assert!(token(&steps.both) > offset);
}

#[cfg(feature = "zk")]
#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn switch_between_two_zookeepers_returns() {
    switch_to_zookeeper_returns(TestStore::zk());
}

#[cfg(all(feature = "consul", feature = "zk"))]
#[test]
#[ignore = "full: starts Consul and ZooKeeper"]
fn switch_from_consul_to_zookeeper_returns() {
    switch_to_zookeeper_returns(TestStore::consul());
}

#[test]
fn second_or_missing_offset_is_noticed() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let first = Steps::of(&old.url, &new.url);
    let second = Steps::of(&old.url, &new.url);
    succeeds(&first.switch());
    let offset = first.new.rsplit_once('?').unwrap().1;
    assert!(fails(78, &second.switch()).contains(offset));
    assert!(fails(0, &["move", &old.url, &new.url]).contains(offset));
    for (url, is_warned) in [(&old.url, true), (&new.url, true), (&first.new, false), (&first.both, false)] {
        let report = dlock(&["--url", url, "doctor"]).output().unwrap().stdout;
        assert_eq!(
            String::from_utf8_lossy(&report).contains("use the URL of the move's last step"),
            is_warned,
            "{url}"
        );
    }
    succeeds(&["move", "--switch", "--force", &second.both]);
}

#[test]
fn run_takes_its_label_from_the_url() {
    let store = TestStore::local();
    let url = format!("{}?label=from-the-url", store.url);
    let holder = hold(&url, "a");
    assert!(succeeds(&["--url", &store.url, "show", "a"]).contains("from-the-url"));
    assert!(holder.wait_with_output().unwrap().status.success());
}

#[test]
fn no_flag_announces_the_last_step_while_a_ticket_is_only_in_the_old_store() {
    let (old, new) = (TestStore::local(), TestStore::local());
    succeeds(&Steps::of(&old.url, &new.url).switch());
    for flag in ["--separate", "--force"] {
        let second = Steps::of(&old.url, &new.url);
        let ticket = succeeds(&["--url", &second.both, "acquire", "deploy", "--for", "30m"]);
        assert!(fails(78, &second.switch()).contains("--separate"));
        assert!(fails(75, &["move", "--switch", flag, &second.both]).contains("don't begin step 3"));
        succeeds(&["--url", &second.both, "release", ticket.trim()]);
        assert!(succeeds(&["move", "--switch", flag, &second.both]).contains(&second.new));
    }
}

#[test]
fn running_holder_stops_the_switch_whatever_its_label() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let steps = Steps::of(&old.url, &new.url);
    let holder = hold(&format!("{}?label=[ticket]%20OPS-12", old.url), "k");
    assert!(!succeeds(&["--url", &old.url, "show", "k"]).contains("kept for a ticket"));
    assert!(fails(75, &["move", "--switch", "--separate", &steps.both]).contains("was not made"));
    holder.wait_with_output().unwrap();
}

#[test]
fn switch_in_the_note_stops_a_second_offset_and_warns_the_programs_that_took_part() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let steps = Steps::of(&old.url, &new.url);
    let warns = |prefix| {
        let run = dlock(&["--url", &old.url, "--prefix", prefix, "run", "k", "--", "true"]).output().unwrap();
        let is_warned = String::from_utf8_lossy(&run.stderr).contains("locks have moved from this store");
        assert_eq!(run.status.success(), !is_warned);
        is_warned
    };
    for (prefix, expected) in [("shop", [true, false]), ("mail", [true, true])] {
        succeeds(&["--prefix", prefix, "move", "--switch", &steps.both]);
        assert_eq!(["shop", "mail"].map(warns), expected);
    }
    let offset = steps.new.rsplit_once('=').unwrap().1;
    succeeds(&["--url", &old.url, "break", "--force", &format!("dlock-move/0-{offset}")]);
    assert!(fails(78, &Steps::of(&old.url, &new.url).switch()).contains(offset));
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn printed_sentinel_url_works_as_it_is_and_shows_no_password() {
    let options = RedisOptions::default();
    let (old, new) =
        (RedisSentinels::start(0, std::time::Duration::from_secs(600), &options, &options), TestStore::local());
    let url = format!("redis+sentinel://127.0.0.1:{}?service={}", old.sentinels[0].port(), RedisSentinels::SERVICE);
    let steps = Steps::of(&url, &new.url);
    assert!(token(&steps.old) < token(&steps.both));
    let printed = dlock(&["move", "--json", &format!("{url}&sentinel_password=hunter2"), &new.url]).output().unwrap();
    assert!(!format!("{printed:?}").contains("hunter2"), "{printed:?}");
}
