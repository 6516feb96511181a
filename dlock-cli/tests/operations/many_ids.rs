//! `--once-for` remembers more ids than a job's own note has room for.

use crate::common::{TestStore, on_every};
use crate::{Steps, succeeds};
use dlocks::LockKey;
use dlocks::backend::SkippedTexts;
use futures_util::TryStreamExt;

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

/// These stores send the texts of a page together with its names.
const ALWAYS_SEND_TEXTS: [&str; 5] = ["dynamo", "firestore", "cosmos", "mongo", "kube"];

#[tokio::main]
async fn lists_archives_by_name(store: TestStore) {
    let store = store.patient();
    let locks = dlocks::connect(&store.url).await.unwrap();
    for job in ["a", "a/b", "c"] {
        let _ran = locks.job(job).once_for("1").run(async |_| Ok::<_, dlocks::Error>(())).await.unwrap();
    }
    let notes = locks.backend().notes().unwrap();
    for page in ["a/dlock-done-00", "a/dlock-done-c131", "a/b/dlock-done-other"] {
        assert!(notes.swap_note(&LockKey::new(page).unwrap(), None, "no history").await.unwrap());
    }
    assert_eq!(succeeds(&["--url", &store.url, "jobs", "--json"]).lines().count(), 3);
    let mut all: Vec<_> = notes.list_notes("").try_collect().await.unwrap();
    all.sort();
    assert_eq!(all.len(), 6);
    for (skipped, texts) in [(SkippedTexts::None, 6), (SkippedTexts::Archives, 3), (SkippedTexts::All, 0)] {
        let mut scanned: Vec<_> = notes.scan_notes("", skipped).try_collect().await.unwrap();
        scanned.sort();
        let sends_all = ALWAYS_SEND_TEXTS.contains(&store.name);
        let expected = |(name, text): &(LockKey, String)| {
            (name.clone(), (sends_all || !skipped.includes(name)).then(|| text.clone()))
        };
        assert_eq!(scanned, all.iter().map(expected).collect::<Vec<_>>(), "{skipped:?}");
        assert!(sends_all || scanned.iter().filter(|(_, text)| text.is_some()).count() == texts, "{skipped:?}");
    }
    locks.close().await.unwrap();
}

on_every!(store, listing_of_jobs_skips_the_archives, lists_archives_by_name);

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
