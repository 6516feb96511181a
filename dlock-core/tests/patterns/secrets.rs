//! No `Debug` output of core contains that of an author's type, which may have a password.

use crate::support::fake_backend::FakeBackend;
use crate::support::fake_gate::FakeGate;
use crate::support::fake_store::{FakeStore, Profile};
use crate::support::{NAME, SECOND, SECRET};
use dlock_core::__private::gate::Entered;
use dlock_core::backend::record::{RecordBackend, RecordStore};
use dlock_core::backend::{Attempt, Driver, LockBackend, Request};
use dlock_core::memory::Memory;
use dlock_core::{Error, LockKey, Locks, Moment, Registry, StoreMove, blocking};
use std::fmt::Debug;
use std::sync::Arc;

fn registry() -> Registry {
    Registry::new().with(Driver::new(NAME, &[NAME], &[], |url| {
        let backend = FakeBackend::over(&Memory::named(&format!("secrets {:?} {}", url.hosts(), url.path())));
        Box::pin(async move { Ok(Arc::new(backend) as Arc<dyn LockBackend>) })
    }))
}

#[track_caller]
fn hides(value: &impl Debug) {
    let shown = format!("{value:?} {value:#?}");
    assert!(!shown.contains(SECRET), "{shown}");
}

#[track_caller]
fn names(value: &impl Debug, store: &str) {
    hides(value);
    assert!(format!("{value:?}").contains(&format!("store: {store:?}")), "{value:?}");
}

async fn check_client(locks: &Locks, store: &str) {
    names(locks, store);
    names(&locks.lock("a"), store);
    names(&locks.job("a"), store);
    names(&locks.election("a"), store);
    hides(&locks.lock("a").acquire());
    hides(&locks.lock("a").try_acquire());
    let guard = locks.lock("ticket").acquire().await.unwrap();
    hides(&(&guard, guard.held()));
    let ticket = guard.into_ticket(60 * SECOND).await.unwrap();
    hides(&(&ticket, locks.adopt(&ticket).await.unwrap()));
    let all = locks.all(["all/1", "all/2"]);
    hides(&(&all, all.acquire().await.unwrap()));
    let any = locks.any(["any/1", "any/2"]);
    hides(&(&any, any.acquire().await.unwrap()));
    let scope = locks.scope();
    hides(&(&scope, scope.acquire("scoped").await.unwrap()));
    hides(&locks.election("leader").campaign("here").await.unwrap());
    hides(&locks.election("candidate").spawn("here", async |_| std::future::pending::<()>().await));
    hides(&locks.job("begun").once_for("x").begin().await.unwrap());
    hides(&locks.job("spawned").once_per(3600 * SECOND).spawn(async |_| Ok::<_, Error>(())).unwrap());
    hides(&locks.backend().try_acquire(&request("attempt")).await.unwrap());
}

fn request(key: &str) -> Request {
    Request::new(LockKey::new(key).unwrap())
}

/// Checks a backend of core that wraps an author's type, and its lease.
async fn check_wrapper(locks: &Locks) {
    names(locks.backend(), NAME);
    let Attempt::Acquired(lease) = locks.backend().try_acquire(&request("lease")).await.unwrap() else { panic!() };
    hides(&lease);
}

#[tokio::test]
async fn client_shows_only_the_name_of_its_backend() {
    let builder = Locks::builder(Arc::new(FakeBackend::new()));
    names(&builder, NAME);
    let locks = builder.build().unwrap();
    assert_eq!(format!("{:?}", locks.backend()), SECRET);
    check_client(&locks, NAME).await;
    hides(&registry());
}

#[test]
fn blocking_client_shows_only_the_name_of_its_backend() {
    let locks = blocking::Locks::new(FakeBackend::new()).unwrap();
    names(&locks, NAME);
    hides(&(locks.lock("a"), locks.lock("a").acquire().unwrap()));
    hides(&(locks.job("b"), locks.job("b").once_for("x").begin().unwrap()));
    hides(&(locks.election("c"), locks.election("c").campaign("here").unwrap(), locks.election("c").changes()));
    hides(&(locks.scope(), locks.scope().acquire("d").unwrap()));
    hides(&(locks.all(["e"]), locks.all(["e"]).acquire().unwrap(), locks.any(["f"])));
}

#[tokio::test]
async fn record_backend_shows_only_the_name_of_its_store() {
    let memory = Memory::new();
    let store = FakeStore::over(&memory, Profile::default());
    assert_eq!(format!("{store:?}"), SECRET);
    let snapshot = store.read(&LockKey::new("a").unwrap(), Moment::MAX).await.unwrap();
    hides(&Entered::new(Some(Box::new(FakeGate::over(&memory))), snapshot));
    let locks = Locks::new(RecordBackend::with_store(store)).unwrap();
    check_client(&locks, NAME).await;
    check_wrapper(&locks).await;
}

#[tokio::test]
async fn lazy_client_and_offset_hide_their_backend() {
    let lazy = registry().connect("fake://lazy?lazy=true").await.unwrap();
    check_client(&lazy, NAME).await;
    names(lazy.backend(), NAME);
    let offset = registry().connect("fake://offset?token_offset=1000").await.unwrap();
    check_client(&offset, NAME).await;
    check_wrapper(&offset).await;
}

#[tokio::test]
async fn move_hides_both_backends() {
    let registry = registry();
    let [old, new] = ["fake://old", "fake://new"].map(|url| registry.parse(url).unwrap());
    let plan = StoreMove::prepare(&registry, &old, &new).await.unwrap();
    names(&plan, NAME);
    let locks = Locks::new(plan.backend()).unwrap();
    check_client(&locks, "move").await;
    check_wrapper(&locks).await;
    hides(&plan.switch().await.unwrap());
}
