//! A command that starts with the old URL after the switch of a move.

use crate::common::TestStore;
use crate::{Steps, dlock, fails, succeeds};

fn run<'a>(url: &'a str, prefix: &'a str) -> [&'a str; 8] {
    ["--url", url, "--prefix", prefix, "run", "k", "--", "true"]
}

#[test]
fn old_url_gets_no_lock_until_the_switch_is_repeated_for_a_prefix_or_forced() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let plan = succeeds(&["move", &old.url, &new.url]);
    assert!(plan.contains("no lock to new clients without a prefix") && plan.contains("--force"), "{plan}");
    let steps = Steps::of(&old.url, &new.url);
    let ticket = succeeds(&["--url", &steps.old, "acquire", "deploy", "--for", "1h"]);
    fails(75, &steps.switch());
    for command in
        [&["run", "k", "--", "true"][..], &["run", "--once-per=1h", "k", "--", "true"], &["acquire", "k", "--for=1h"]]
    {
        let message = fails(78, &[&["--url", &steps.old], command].concat());
        assert!(message.contains(&steps.new) && message.contains("--switch --force"), "{message}");
    }
    assert!(succeeds(&["--url", &steps.old, "ls"]).contains("deploy"));
    succeeds(&["--url", &steps.old, "release", ticket.trim()]);
    let other = dlock(&run(&steps.old, "mail")).output().unwrap();
    assert!(other.status.success() && String::from_utf8_lossy(&other.stderr).contains("warning"), "{other:?}");

    succeeds(&["--prefix", "shop", "move", "--switch", &steps.both]);
    succeeds(&["--url", &steps.old, "run", "k", "--", "true"]);
    fails(78, &run(&steps.old, "shop"));
    succeeds(&["move", "--switch", "--force", &steps.both]);
    succeeds(&run(&steps.old, "shop"));
}

#[test]
fn forced_switch_refuses_nobody() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let steps = Steps::of(&old.url, &new.url);
    succeeds(&["move", "--switch", "--force", &steps.both]);
    succeeds(&["--url", &steps.old, "run", "k", "--", "true"]);
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn old_store_does_not_learn_the_password_of_the_new_one() {
    let options = dlock_fixtures::RedisOptions { password: Some("hunter2".into()), ..Default::default() };
    let (old, redis) = (TestStore::local(), dlock_fixtures::RedisServer::start_with(&options));
    let address = format!("127.0.0.1:{}", redis.port());
    let new = format!("redis://:hunter2@{address}?token_offset=9000000000000000");
    succeeds(&["move", "--switch", &old.url, &new]);
    let error = dlocks::blocking::connect(&old.url).unwrap().lock("k").acquire().unwrap_err().to_string();
    assert!(error.contains(&address) && !error.contains("hunter2"), "{error}");
}

#[test]
fn switch_of_the_guide_refuses_a_service_that_sets_its_prefix_in_code() {
    let (old, new) = (TestStore::local(), TestStore::local());
    let steps = Steps::of(&old.url, &new.url);
    let guide = include_str!("../../../docs/guides/change-the-store.md");
    let switch = guide.lines().find(|line| line.starts_with("dlock ") && line.contains("--switch")).unwrap();
    succeeds(&[vec!["--url", &steps.both], switch.split(' ').skip(1).collect()].concat());
    let lock = |prefix: &str| {
        let mut config = dlocks::Config::new(dlocks::registry().parse(&steps.old).unwrap());
        config.prefix = Some(prefix.to_owned());
        dlocks::blocking::connect_with(&config)?.lock("k").acquire()?.release()
    };
    assert!(lock("shop").unwrap_err().to_string().contains("have moved"));
    lock("mail").unwrap();
}
