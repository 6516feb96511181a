//! `--once-for` remembers more ids than a job's own note has room for.

use crate::common::TestStore;
use crate::{Steps, succeeds};

/// Returns how many of the migrations have run.
fn deploy(url: &str, count: usize) -> usize {
    let run =
        |number| succeeds(&["--url", url, "run", &format!("--once-for=v{number}"), "migrate", "--", "echo", "ran"]);
    (0..count).map(run).filter(|output| !output.is_empty()).count()
}

#[test]
fn migrations_run_once_until_they_are_forgotten_also_after_a_move() {
    let (old, new) = (TestStore::local(), TestStore::local());
    assert_eq!([deploy(&old.url, 33), deploy(&old.url, 2)], [33, 0]);
    assert_eq!(succeeds(&["--url", &old.url, "jobs", "--json"]).lines().count(), 1);
    let steps = Steps::of(&old.url, &new.url);
    succeeds(&steps.switch());
    assert_eq!(deploy(&steps.new, 33), 0);
    succeeds(&["--url", &steps.new, "forget", "migrate"]);
    assert_eq!(deploy(&steps.new, 2), 2);
}

/// Uses the longest key and the longest ids.
fn keeps_ids_until_they_are_forgotten(url: &str) {
    let locks = dlocks::blocking::connect(url).unwrap();
    let key = "k".repeat(200 - "billing/".len());
    let deploy = || {
        let run = |number| locks.job(&*key).once_for(format!("{number:0100}")).run(|_| Ok::<_, dlocks::Error>(()));
        (0..36).filter(|number| run(*number).unwrap() == dlocks::JobOutcome::Ran(())).count()
    };
    assert_eq!([deploy(), deploy()], [36, 0], "{url}");
    assert_eq!(succeeds(&["--url", url, "jobs", "--json"]).lines().count(), 1, "{url}");
    succeeds(&["--url", url, "forget", &key]);
    assert_eq!(deploy(), 36, "{url}");
}

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn permissions_for_a_prefix_cover_the_old_ids() {
    let readme = include_str!("../../../dlock-redis/README.md");
    let rules = readme.lines().find(|line| line.starts_with("~billing/*")).unwrap();
    let users = vec![format!("app on >hunter2 {rules}")];
    let server = dlock_fixtures::RedisServer::start_with(&dlock_fixtures::RedisOptions { users, ..Default::default() });
    keeps_ids_until_they_are_forgotten(&format!("{}?prefix=billing", server.url().replace("://", "://app:hunter2@")));
}

#[test]
#[ignore = "full: starts every server"]
fn every_store_keeps_the_old_ids() {
    for store in TestStore::all() {
        keeps_ids_until_they_are_forgotten(&dlock_fixtures::with_parameters(&store.url, "prefix=billing"));
    }
}
