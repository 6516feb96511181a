//! What a move does with notes, outdated URLs and renewals.

use crate::jobs::runs;
use crate::support::SECOND;
use crate::support::fake_backend::{FakeBackend, Step};
use crate::{events, with_time};
use dlock_core::backend::Driver;
use dlock_core::memory::Memory;
use dlock_core::{Clock, Config, Error, ErrorKind, LockBackend, Locks, Registry, StoreMove, StoreUrl};
use std::future::ready;
use std::sync::Arc;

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

/// Asks in each way in which a program can connect and lock.
async fn is_refused(url: &str) -> bool {
    let parsed: StoreUrl = url.parse().unwrap();
    let registry = Registry::new();
    let mut answers = Vec::new();
    for waits in [false, true] {
        let mut lazy = Config::new(parsed.clone());
        lazy.lazy = Some(true);
        let backend = registry.connect_backend(&parsed.with_prefix_handled()).await.unwrap();
        let built = Locks::builder(backend).prefix(parsed.param("prefix").unwrap_or_default()).build().unwrap();
        for locks in [connect(&parsed).await, registry.connect_with(&lazy).await.unwrap(), built] {
            let lock = locks.lock("k");
            let taken = if waits { lock.acquire().await.map(drop) } else { lock.try_acquire().await.map(drop) };
            if let Err(error) = &taken {
                let text = error.to_string();
                assert!(error.kind() == ErrorKind::InvalidConfig && text.contains("--force"), "{text}");
                assert!(text.contains("have moved from this store to memory:"), "{text}");
            }
            answers.push(taken.is_err());
            locks.close().await.unwrap();
            assert!(!connect(&parsed).await.inspect("k").await.unwrap().is_held());
        }
    }
    assert!(answers.iter().all(|answer| *answer == answers[0]), "{url}: {answers:?}");
    answers[0]
}

async fn prepare_texts(old: &str, new: &str) -> StoreMove {
    prepare(&old.parse().unwrap(), &new.parse().unwrap()).await
}

#[tokio::test]
async fn only_the_old_url_with_the_prefix_of_the_switch_gets_no_lock() {
    for (name, moved, other) in [("plain", "ttl=30s", "prefix=mail"), ("prefixed", "prefix=shop", "ttl=30s")] {
        let old = format!("memory:{name}-old?{moved}");
        let plan = prepare_texts(&old, &format!("memory:{name}-new?{moved}")).await;
        assert!(!is_refused(&old).await);
        drop(plan.switch().await.unwrap());
        assert!(is_refused(&old).await);
        let others = [
            format!("memory:{name}-old?{other}"),
            format!("{old}&token_offset=0"),
            // The way back if the new store is lost.
            format!("{old}&token_offset=9000000000000000"),
            plan.both().to_string(),
            plan.new_url().to_string(),
        ];
        for url in others {
            assert!(!is_refused(&url).await, "{url}");
        }
    }
}

#[tokio::test]
async fn refusal_overrules_the_requests_that_went_out_beside_its_read() {
    const OLD: &str = "memory:early-old";
    let holder = connect(&OLD.parse().unwrap()).await;
    let plan = prepare_texts(OLD, "memory:early-new").await;
    drop(plan.switch().await.unwrap());
    let _held = holder.lock("held").acquire().await.unwrap();
    let open = |_| async { Registry::new().connect_backend(&OLD.parse()?).await };
    let driver = Driver::new("early", &["early"], &[], move |url| Box::pin(open(url))).with_early_requests();
    let registry = Registry::new().with(driver);
    for url in ["early:", "early:?lazy=true"] {
        for (key, waits) in [("free", false), ("free", true), ("held", false), ("held", true)] {
            let locks = registry.connect(url).await.unwrap();
            let lock = locks.lock(key);
            let taken = if waits { lock.acquire().await.map(drop) } else { lock.try_acquire().await.map(drop) };
            assert!(taken.unwrap_err().to_string().contains("have moved from this store"), "{url} {key} {waits}");
            locks.close().await.unwrap();
            let info = holder.inspect(key).await.unwrap();
            assert_eq!((info.holders.len(), info.waiters.unwrap().len()), (usize::from(key == "held"), 0));
        }
    }
}

#[tokio::test]
async fn repeated_switch_lifts_its_refusal_for_good() {
    let old = "memory:lifted?token_offset=5";
    let new = prepare_texts(old, "memory:lifted-new").await.new_url().to_string();
    let plan = async || prepare_texts(old, &new).await;
    drop(plan().await.switch().await.unwrap());
    assert!(is_refused(old).await && !is_refused("memory:lifted").await);
    drop(plan().await.refusing_nobody().switch().await.unwrap());
    drop(plan().await.switch().await.unwrap());
    assert!(!is_refused(old).await);
}

#[tokio::test]
async fn move_back_admits_the_first_url_again() {
    let there = prepare_texts("memory:first", "memory:second").await;
    drop(there.switch().await.unwrap());
    let back = prepare(there.new_url(), &"memory:first".parse().unwrap()).await;
    assert!(!is_refused(&back.both().to_string()).await);
    drop(back.switch().await.unwrap());
    assert!(is_refused(&there.new_url().to_string()).await);
    for url in ["memory:first".to_owned(), back.both().to_string(), back.new_url().to_string()] {
        assert!(!is_refused(&url).await, "{url}");
    }
}

fn driver(scheme: &'static [&'static str], backend: FakeBackend) -> Driver {
    let backend: Arc<dyn LockBackend> = Arc::new(backend);
    Driver::new(scheme[0], scheme, &[], move |_| Box::pin(ready(Ok(backend.clone()))))
}

#[tokio::test(start_paused = true)]
async fn renewal_that_close_cuts_off_is_no_warning_beside_a_store_with_sessions() {
    for closes in [true, false] {
        let clock = Clock::manual();
        let old = FakeBackend::with_clock(&clock).with_session();
        let new = FakeBackend::with_clock(&clock).delay(&[Step::Renew], SECOND / 2);
        let new = new.check(&[Step::Renew], |_| Err(Error::new(ErrorKind::Unavailable, "the pool is closed")));
        let registry = Registry::new().with(driver(&["old"], old)).with(driver(&["new"], new));
        let plan = StoreMove::prepare(&registry, &"old:".parse().unwrap(), &"new:".parse().unwrap()).await.unwrap();
        let locks = registry.connect_with(&Config::new(plan.both().clone())).await.unwrap();
        let _guard = locks.lock("a").ttl(3 * SECOND).acquire().await.unwrap();
        events::take();
        // The first renewal is now in flight.
        with_time(&clock, clock.sleep(SECOND * 5 / 4)).await;
        if closes {
            with_time(&clock, locks.close()).await.unwrap();
        }
        with_time(&clock, clock.sleep(SECOND / 2)).await;
        assert_eq!(events::warnings().iter().any(|warning| warning.contains("could not renew")), !closes);
    }
}
