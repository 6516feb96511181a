//! A move carries the outcomes of jobs to the new store.

use crate::common::TestStore;
use crate::printed;
use dlock_fixtures::RedisServer;
use serde_json::Value;

#[test]
#[cfg_attr(not(feature = "__all-tests"), ignore = "needs a server; use `cargo xtask test`")]
fn job_stays_done_after_a_move_from_redis_to_zookeeper_and_tokens_grow() {
    move_from_redis_to(&TestStore::zk());
}

#[cfg(feature = "mongo")]
#[test]
#[ignore = "full: starts MongoDB"]
fn job_stays_done_after_a_move_from_redis_to_mongodb_and_tokens_grow() {
    move_from_redis_to(&TestStore::mongo());
}

fn move_from_redis_to(store: &TestStore) {
    let redis = RedisServer::start();
    let run = |url: &str, id: &str| {
        printed(store, &["--url", url, "run", "--once-for", id, "job", "-c", &format!("echo {id} $DLOCK_TOKEN >> $J")]);
    };
    // Nobody calls this job during the move.
    let run_rare_job = |url: &str| printed(store, &["--url", url, "run", "--once-for=1", "rare", "--", "echo", "ran"]);
    assert_eq!(run_rare_job(&redis.url()), "ran\n");
    run(&redis.url(), "before");

    let steps: Value = serde_json::from_str(&printed(store, &["move", "--json", &redis.url(), &store.url])).unwrap();
    let [old, both, new] = ["old", "both", "new"].map(|step| steps[step].as_str().unwrap());
    let ids = ["before", "rollout", "switched", "new", "emptied", "last"];
    let run_first = |url: &str, count: usize| ids[..count].iter().for_each(|id| run(url, id));
    run_first(both, 2);
    run_first(old, 2);
    printed(store, &["move", "--switch", old, new]);
    run_first(both, 3);
    run_first(new, 4);
    redis.expect_ok(&["FLUSHALL"]);
    run_first(both, 5);
    run_first(new, 6);
    assert_eq!(run_rare_job(new), "");

    let journal = store.journal();
    let (ran, tokens): (Vec<_>, Vec<_>) = journal.lines().map(|line| line.split_once(' ').unwrap()).unzip();
    assert_eq!(ran, ids);
    assert!(tokens.iter().map(|token| token.parse::<u64>().unwrap()).is_sorted_by(|one, next| one < next), "{journal}");
}
