//! What a move does with notes.

use crate::jobs::runs;
use dlock_core::memory::Memory;
use dlock_core::{Config, Locks, Registry, StoreMove, StoreUrl};

async fn connect(url: &StoreUrl) -> Locks {
    Registry::new().connect_with(&Config::new(url.clone())).await.unwrap()
}

async fn prepare(old: &StoreUrl, new: &StoreUrl) -> StoreMove {
    StoreMove::prepare(&Registry::new(), old, new).await.unwrap()
}

#[tokio::test]
async fn done_jobs_stay_done_there_and_back() {
    let [home, away] = ["memory:home", "memory:away"].map(|url| url.parse().unwrap());
    let runs = async |url: &StoreUrl, id: &str| runs(&connect(url).await.job("a").once_for(id)).await;
    assert!(runs(&home, "before").await);
    let there = prepare(&home, &away).await;
    assert!(!runs(there.both(), "before").await);
    drop(there.switch().await.unwrap());
    assert!(!runs(there.new_url(), "before").await);
    assert!(runs(there.both(), "during").await && !runs(there.new_url(), "during").await);
    assert!(runs(there.new_url(), "after").await && !runs(there.both(), "after").await);
    let back = prepare(there.new_url(), &home).await;
    drop(back.switch().await.unwrap());
    for id in ["before", "during", "after"] {
        assert!(!runs(back.new_url(), id).await, "{id}");
    }
}

#[tokio::test]
async fn switch_outlives_its_locks_and_outdated_urls_get_a_warning() {
    let [old, new] = ["memory:from", "memory:to"].map(|url| url.parse().unwrap());
    let warning = async |url: &StoreUrl| connect(url).await.move_warning(url).await;
    let plan = prepare(&old, &new).await;
    assert_eq!(warning(&old).await, None);
    drop(plan.switch().await.unwrap());
    ["from", "to"].into_iter().for_each(|name| Memory::named(name).store().clear());
    assert!(connect(plan.both()).await.lock("a").acquire().await.unwrap().token().0 > plan.token_offset());
    assert!(warning(&old).await.unwrap().contains("moved from this store"));
    assert!(warning(&new).await.unwrap().contains("which this URL lacks"));
    for url in [plan.both(), plan.new_url(), &"memory:from?token_offset=0".parse().unwrap()] {
        assert_eq!(warning(url).await, None, "{url}");
    }
}

#[tokio::test]
async fn unreadable_note_does_not_replace_the_runs_in_the_new_store() {
    let [old, new] = ["memory:newer-format", "memory:has-runs"].map(|url| url.parse().unwrap());
    let job = connect(&new).await.job("a").once_for("x");
    assert!(runs(&job).await);
    let locks = connect(&old).await;
    let name = dlock_core::LockKey::new("a").unwrap();
    assert!(locks.backend().notes().unwrap().swap_note(&name, None, r#"{"v":2}"#).await.unwrap());
    assert_eq!(prepare(&old, &new).await.switch().await.unwrap_err().kind(), dlock_core::ErrorKind::Unsupported);
    assert!(!runs(&job).await);
}
