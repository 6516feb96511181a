//! The case of the group `waiting` for waiters that don't pause. A busy machine only lowers the numbers that it checks.

use super::row::Row;
use crate::case::declare;
use crate::context::{CaseContext, NOTICED, OrFail, PATIENCE, acquire_now, now, release, sleep, within};
use crate::proxy::{Proxy, Requests};
use crate::unchecked::{not_checked, testing};
use dlock_core::HolderId;
use dlock_core::backend::Attempt;
use std::cell::Cell;
use std::future::poll_fn;
use std::pin::pin;
use std::time::Duration;

declare! {
    waiting:
    waiter_pauses_between_its_requests [];
}

const MEASURED: Duration = Duration::from_millis(750);
/// How many requests a waiter may send per second.
const MOST_REQUESTS: u32 = 300;
/// How often a call may be woken for each of these requests.
const WAKE_UPS_PER_REQUEST: u32 = 5;

#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn waiter_pauses_between_its_requests(context: CaseContext) {
    let store = context.record_store().await.or_leave_out("whether wait_for_change pauses");
    let is_on_this_machine = store.as_ref().is_some_and(|store| store.read_clock().is_some());
    // The suite's own proxy would replace the store's pauses.
    let proxy = context.own_proxy(is_on_this_machine).await.or_leave_out("how many requests a waiter sends");
    if !cfg!(target_os = "linux") {
        not_checked("the CPU time of a waiter; run the suite on Linux");
    }
    let store_pauses = async {
        if store.is_some() {
            testing(|| Some("`wait_for_change`".to_owned()), store_pauses(&context)).await;
        }
    };
    tokio::join!(backend_pauses(&context, proxy), store_pauses);
}

async fn store_pauses(context: &CaseContext) {
    let row = Row::new(context, "row").await;
    let waiter = HolderId::random();
    let began = now();
    let mut returns = 0;
    while now() < began + MEASURED {
        row.store.wait_for_change(&row.key, &waiter, Some(&row.version), NOTICED).or_fail("wait_for_change").await;
        returns += 1;
        tokio::task::yield_now().await;
    }
    let took = now().since(began);
    assert!(
        Duration::from_secs(returns) <= took * MOST_REQUESTS,
        "wait_for_change returned {returns} times in {took:.1?}, although the record did not change"
    );
}

#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
async fn backend_pauses(context: &CaseContext, proxy: Option<Proxy>) {
    let holder = context.client().await;
    let lease = acquire_now(&holder, &context.request("a")).await;
    let client = match &proxy {
        Some(proxy) => context.client_through(proxy).await,
        None => context.client().await,
    };
    let request = context.request("a");
    let wake_ups = Cell::new(0);
    let computed = Cell::new(Duration::ZERO);
    let mut acquire = pin!(client.acquire(&request));
    let acquire = poll_fn(|task| {
        let before = cpu_time();
        let polled = acquire.as_mut().poll(task);
        wake_ups.set(wake_ups.get() + 1);
        computed.set(computed.get() + (cpu_time() - before));
        polled
    });
    let measure = async {
        context.queued(&holder, "a", 1).await;
        sleep(NOTICED).await;
        let began = now();
        let requests = proxy.as_ref().map(|proxy| proxy.count(Requests::all()));
        wake_ups.take();
        computed.take();
        sleep(MEASURED).await;
        let requests = requests.map_or(0, |rule| rule.seen() as u64);
        let (wake_ups, computed) = (wake_ups.get(), computed.get());
        let took = now().since(began);
        assert!(
            Duration::from_secs(requests) <= took * MOST_REQUESTS
                && Duration::from_secs(wake_ups) <= took * MOST_REQUESTS * WAKE_UPS_PER_REQUEST
                && computed <= took / 2,
            "a waiter spins: in {took:.1?}, it sent {requests} requests, was woken {wake_ups} times and computed for \
             {computed:.1?}"
        );
        release(&lease).await;
    };
    let (attempt, ()) =
        tokio::join!(within(2 * PATIENCE, "the waiter gets the lock", acquire).or_fail("acquire"), measure);
    let Attempt::Acquired(lease) = attempt else {
        panic!("acquire stopped waiting, although nobody cancelled the wait")
    };
    release(&lease).await;
}

/// How long this thread has used a CPU. Zero if the system does not say.
fn cpu_time() -> Duration {
    #[cfg(target_os = "linux")]
    return rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default();
    #[cfg(not(target_os = "linux"))]
    Duration::ZERO
}
