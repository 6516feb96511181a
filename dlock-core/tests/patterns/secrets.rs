//! No `Debug` output of core contains that of an author's type, which may have a password.

use crate::support::SECOND;
use async_trait::async_trait;
use dlock_core::__private::gate::{Entered, Gate, Then};
use dlock_core::backend::record::{Change, ClockReading, RecordBackend, RecordStore, Snapshot, SwapOutcome};
use dlock_core::backend::{
    Attempt, Capabilities, Deadline, Driver, Lease, LockBackend, NoteStore, Parked, Release, Request,
};
use dlock_core::memory::{Memory, MemoryStore};
use dlock_core::{
    Clock, Error, FencingToken, HolderId, LockInfo, LockKey, Locks, Moment, Registry, Result, StoreMove, blocking,
};
use futures_core::stream::BoxStream;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::time::Duration;

const SECRET: &str = "hunter2";
const NAME: &str = "careless";

/// A backend, lease, record store or gate whose `Debug` prints a secret.
struct Leaky<T>(T);

impl<T> Debug for Leaky<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(SECRET)
    }
}

fn leaky_lease(lease: Arc<dyn Lease>) -> Arc<dyn Lease> {
    Arc::new(Leaky(lease))
}

fn leaky_attempt(attempt: Attempt) -> Attempt {
    match attempt {
        Attempt::Acquired(lease) => Attempt::Acquired(leaky_lease(lease)),
        held => held,
    }
}

#[async_trait]
impl LockBackend for Leaky<Memory> {
    fn name(&self) -> &'static str {
        NAME
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn clock(&self) -> Clock {
        self.0.clock()
    }

    async fn try_acquire(&self, request: &Request) -> Result<Attempt> {
        self.0.try_acquire(request).await.map(leaky_attempt)
    }

    async fn acquire(&self, request: &Request) -> Result<Attempt> {
        self.0.acquire(request).await.map(leaky_attempt)
    }

    async fn withdraw(&self, request: &Request) -> Result<()> {
        self.0.withdraw(request).await
    }

    async fn inspect(&self, key: &LockKey) -> Result<LockInfo> {
        self.0.inspect(key).await
    }

    fn list(&self, prefix: &str) -> BoxStream<'static, Result<LockInfo>> {
        self.0.list(prefix)
    }

    async fn break_lock(&self, key: &LockKey, holder: &HolderId) -> Result<bool> {
        self.0.break_lock(key, holder).await
    }

    fn can_park(&self) -> bool {
        true
    }

    async fn adopt(&self, request: &Request, parked: &Parked) -> Result<Option<Arc<dyn Lease>>> {
        Ok(self.0.adopt(request, parked).await?.map(leaky_lease))
    }

    async fn prolong(&self, request: &Request, parked: &Parked) -> Result<bool> {
        self.0.prolong(request, parked).await
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.notes()
    }

    async fn close(&self) -> Result<()> {
        self.0.close().await
    }
}

#[async_trait]
impl Lease for Leaky<Arc<dyn Lease>> {
    fn holder(&self) -> HolderId {
        self.0.holder()
    }

    fn token(&self) -> FencingToken {
        self.0.token()
    }

    fn fence_floor(&self) -> Option<FencingToken> {
        self.0.fence_floor()
    }

    fn ttl(&self) -> Duration {
        self.0.ttl()
    }

    fn deadline(&self) -> &Deadline {
        self.0.deadline()
    }

    async fn renew(&self, answer_by: Moment) -> Result<()> {
        self.0.renew(answer_by).await
    }

    async fn release(&self, answer_by: Moment) -> Result<Release> {
        self.0.release(answer_by).await
    }

    async fn park(&self, request: &Request) -> Result<Option<Parked>> {
        self.0.park(request).await
    }
}

#[async_trait]
impl RecordStore for Leaky<MemoryStore> {
    type Version = u64;

    fn name(&self) -> &'static str {
        NAME
    }

    fn capabilities(&self) -> Capabilities {
        self.0.capabilities()
    }

    fn read_clock(&self) -> Option<ClockReading> {
        self.0.read_clock()
    }

    async fn read(&self, key: &LockKey, answer_by: Moment) -> Result<Snapshot<u64>> {
        self.0.read(key, answer_by).await
    }

    async fn swap(&self, change: &Change<u64>) -> Result<SwapOutcome<u64>> {
        self.0.swap(change).await
    }

    async fn wait_for_change(&self, key: &LockKey, id: &HolderId, since: Option<&u64>, time: Duration) -> Result<()> {
        self.0.wait_for_change(key, id, since, time).await
    }

    fn scan(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, Snapshot<u64>)>> {
        self.0.scan(prefix)
    }

    fn notes(&self) -> Option<&dyn NoteStore> {
        self.0.notes()
    }
}

#[async_trait]
impl Gate<u64> for Leaky<()> {
    fn keep_until(&self, _: Moment) {}

    async fn swap(&self, _: &Change<u64>, _: Option<&str>, _: Then) -> Option<Result<SwapOutcome<u64>>> {
        None
    }
}

fn registry() -> Registry {
    Registry::new().with(Driver::new(NAME, &[NAME], &[], |url| {
        let backend = Leaky(Memory::named(&format!("secrets {:?} {}", url.hosts(), url.path())));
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
    let builder = Locks::builder(Arc::new(Leaky(Memory::new())));
    names(&builder, NAME);
    let locks = builder.build().unwrap();
    assert_eq!(format!("{:?}", locks.backend()), SECRET);
    check_client(&locks, NAME).await;
    hides(&registry());
}

#[test]
fn blocking_client_shows_only_the_name_of_its_backend() {
    let locks = blocking::Locks::new(Leaky(Memory::new())).unwrap();
    names(&locks, NAME);
    hides(&(locks.lock("a"), locks.lock("a").acquire().unwrap()));
    hides(&(locks.job("b"), locks.job("b").once_for("x").begin().unwrap()));
    hides(&(locks.election("c"), locks.election("c").campaign("here").unwrap(), locks.election("c").changes()));
    hides(&(locks.scope(), locks.scope().acquire("d").unwrap()));
    hides(&(locks.all(["e"]), locks.all(["e"]).acquire().unwrap(), locks.any(["f"])));
}

#[tokio::test]
async fn record_backend_shows_only_the_name_of_its_store() {
    let store = Leaky(Memory::new().store().clone());
    let snapshot = store.read(&LockKey::new("a").unwrap(), Moment::MAX).await.unwrap();
    hides(&Entered::new(Some(Box::new(Leaky(()))), snapshot));
    let locks = Locks::new(RecordBackend::with_store(store)).unwrap();
    check_client(&locks, NAME).await;
    check_wrapper(&locks).await;
}

#[tokio::test]
async fn lazy_client_and_offset_hide_their_backend() {
    let lazy = registry().connect("careless://lazy?lazy=true").await.unwrap();
    check_client(&lazy, NAME).await;
    names(lazy.backend(), NAME);
    let offset = registry().connect("careless://offset?token_offset=1000").await.unwrap();
    check_client(&offset, NAME).await;
    check_wrapper(&offset).await;
}

#[tokio::test]
async fn move_hides_both_backends() {
    let registry = registry();
    let [old, new] = ["careless://old", "careless://new"].map(|url| registry.parse(url).unwrap());
    let plan = StoreMove::prepare(&registry, &old, &new).await.unwrap();
    names(&plan, NAME);
    let locks = Locks::new(plan.backend()).unwrap();
    check_client(&locks, "move").await;
    check_wrapper(&locks).await;
    hides(&plan.switch().await.unwrap());
}
