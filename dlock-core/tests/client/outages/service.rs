//! A service that runs through an outage.

use crate::events;
use crate::support::SECOND;
use crate::support::fake_store::FakeStore;
use dlock_core::ErrorKind::Unavailable;
use dlock_core::{Error, ErrorKind, Locks, LostCause, Result, StoreUrl};
use std::future::pending;
use tokio::task::JoinSet;

/// Thirty handlers a second each lock a new key with a short limit, and work for two seconds.
async fn serve(locks: &Locks, name: &str, seconds: u32) -> Vec<Result<()>> {
    let began = locks.clock().now();
    let mut handlers = JoinSet::new();
    for number in 0..seconds * 30 {
        let clock = locks.clock().clone();
        clock.sleep_until(began + SECOND * number / 30).await;
        let lock = locks.lock(format!("{name}/{number}")).wait_at_most(SECOND / 2);
        handlers.spawn(lock.run(async move |_| clock.sleep(2 * SECOND).await));
    }
    handlers.join_all().await
}

#[tokio::test(start_paused = true)]
async fn service_with_short_limits_recovers_without_a_patient_call() {
    let store = FakeStore::new();
    let locks = store.new_client();
    let outage = async {
        locks.clock().sleep(3 * SECOND).await;
        store.fail(Unavailable, 50 * SECOND);
    };
    let ((during, ()), _) = store.timed(async { tokio::join!(serve(&locks, "during", 54), outage) }).await;
    assert!(during.iter().any(Result::is_err));
    store.timed(serve(&locks, "after", 2)).await.0.into_iter().for_each(Result::unwrap);
}

#[tokio::test(start_paused = true)]
async fn outage_is_a_few_lines_in_the_log_besides_each_lost_lock() {
    let store = FakeStore::new();
    let locks = store.new_client();
    for outage in 0..2 {
        let holders: JoinSet<_> = (0..100).map(|key| locks.lock(format!("{outage}/{key}")).acquire()).collect();
        let _guards = holders.join_all().await;
        events::take();
        store.fail(Unavailable, 100 * SECOND);
        store.timed(locks.election("leader").campaign("here")).await.0.unwrap().resign().await.unwrap();
        let events = events::take();
        let count = |text: &str| events.iter().filter(|event| event.contains(text)).count();
        let lines = ["was lost", "could not renew", "could not campaign", "still fail", "answers again", "WARN"];
        assert_eq!(lines.map(count), [100, 1, 1, 1, 1, 103], "{events:#?}");
        store.pass(20 * SECOND).await;
    }
}

#[tokio::test(start_paused = true)]
async fn key_that_fails_beside_healthy_ones_is_one_outage() {
    let store = FakeStore::new();
    let locks = store.new_client();
    let _bad = locks.lock("bad").acquire().await.unwrap();
    let _good = locks.lock("good").ttl(SECOND).acquire().await.unwrap();
    events::take();
    store.fail_keys("bad", Unavailable, 25 * SECOND);
    store.pass(30 * SECOND).await;
    assert_eq!(events::take().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn run_returns_after_max_hold_only_when_the_lock_is_free() {
    for call in ["lock", "all", "any", "scope"] {
        let store = FakeStore::new();
        let locks = store.new_client();
        let lock = locks.lock("a").max_hold(SECOND);
        let hang = async || {
            store.fail(Unavailable, 2 * SECOND);
            pending::<()>().await;
        };
        let run = async {
            match call {
                "lock" => lock.run(|_| hang()).await,
                "all" => locks.all([lock, locks.lock("b")]).run(|_| hang()).await,
                "any" => locks.any([lock]).run(|_| hang()).await,
                _ => locks.scope().run(lock, |_| hang()).await,
            }
        };
        assert_eq!(store.timed(run).await.0.unwrap_err().lost_cause(), Some(LostCause::MaxHold), "{call}");
        for key in ["a", "b"] {
            assert!(!store.healthy_client().inspect(key).await.unwrap().is_held(), "{call}: {key}");
        }
    }
}

#[tokio::test]
async fn refused_change_of_mode_names_a_way_that_works() -> Result<()> {
    let store = FakeStore::new();
    let old = store.new_client().lock("encoders").acquire().await?;
    let locks = store.new_client();
    let error = locks.lock("encoders").permits(2).acquire().await.unwrap_err();
    assert!(error.kind() == ErrorKind::InvalidConfig && error.to_string().contains("second rollout"), "{error}");
    let both = locks.all([locks.lock("encoders"), locks.lock("encoders-2").permits(2)]);
    assert!(both.try_acquire().await?.is_none());
    old.release().await?;
    assert_eq!(both.run_fallible(async |_| Ok::<_, Error>(7)).await?, 7);
    Ok(())
}

#[test]
fn parameter_after_a_second_question_mark_gets_a_warning() {
    events::take();
    for (query, warning) in [
        ("label=secret?prefix=locks", Some("changes the names of the locks")),
        ("endpoint=http://secret:8000?prefix=locks&ttl=5s", Some("sets no prefix")),
        ("label=secret?ttl=5s", Some("write &ttl=")),
        ("label=secret?region=eu-west-1", Some("is a part of label")),
        ("prefix=secret?ttl=5s", Some("stop all clients")),
        ("label=a%3Fprefix=b&password=a?secret=b", None),
    ] {
        let url: StoreUrl = format!("dynamodb://locks?{query}").parse().unwrap();
        assert_ne!(url.param("prefix"), Some("locks"));
        let logged = events::warnings().concat();
        assert!(warning.map_or(logged.is_empty(), |text| logged.contains(text)), "{query}: {logged}");
        assert!(!logged.contains("secret"), "{logged}");
    }
}
