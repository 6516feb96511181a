//! The case of the group `inspect` in which a lock changes its holders during a read.

use super::inject::retry;
use crate::Proxy;
use crate::case::declare;
use crate::context::{CaseContext, Client, PATIENCE, STALL, acquire_now, release, within};
use crate::proxy::{Action, Requests, Rule};
use crate::unchecked::blame;
use dlock_core::backend::{Cancel, Lease};
use dlock_core::{LockInfo, Mode, Result};
use futures_util::TryStreamExt;
use std::sync::Arc;

declare! {
    inspect:
    lock_that_always_has_a_holder_is_never_shown_as_free [Shared, Can(Proxy)];
}

/// The holder changes before each of the first requests of a read. A backend that starts over a few times, and then
/// gives up, needs fewer requests than this.
const CHANGES: usize = 16;

/// A shared lock whose next holder always begins before the previous one ends.
struct Relay {
    context: CaseContext,
    client: Client,
    lease: Arc<dyn Lease>,
}

impl Relay {
    async fn take(context: &CaseContext, client: &Client) -> Arc<dyn Lease> {
        acquire_now(client, &context.request("a").with_mode(Mode::Shared)).await
    }

    async fn change_the_holder(&mut self) {
        let next = Self::take(&self.context, &self.client).await;
        release(&std::mem::replace(&mut self.lease, next)).await;
    }

    /// Runs `read`. The proxy holds each of its requests back until the lock has another holder.
    async fn during<T: Send>(&mut self, proxy: &Proxy, read: impl Future<Output = T> + Send) -> T {
        let rules: Vec<_> = (0..CHANGES).map(|nth| proxy.on(Requests::all(), nth, Action::Hold)).collect();
        let has_returned = Cancel::new();
        let read = async {
            let output = within(2 * PATIENCE, "a read returns after its requests were delayed", read).await;
            has_returned.fire();
            output
        };
        let changes = async {
            for rule in &rules {
                tokio::select! {
                    biased;
                    () = has_returned.fired() => break,
                    () = rule.triggered() => {}
                }
                let mut change = std::pin::pin!(self.change_the_holder());
                // A read may keep writers out until its last request, for example in a transaction.
                let is_changed = tokio::time::timeout(STALL, &mut change).await.is_ok();
                if !is_changed {
                    rules.iter().for_each(Rule::resume);
                    change.await;
                    break;
                }
                rule.resume();
            }
        };
        let (output, ()) = tokio::join!(read, changes);
        for rule in rules {
            rule.end();
            rule.resume();
        }
        output
    }
}

async fn read(client: &Client, context: &CaseContext, call: &str) -> Result<Vec<LockInfo>> {
    match call {
        "inspect" => Ok(vec![client.inspect(&context.key("a")).await?]),
        _ => client.list(context.prefix()).try_collect().await,
    }
}

async fn lock_that_always_has_a_holder_is_never_shown_as_free(context: CaseContext) {
    let proxy = context.proxy().await;
    let reader = context.client_through(&proxy).await;
    let client = context.client().await;
    let lease = Relay::take(&context, &client).await;
    let mut relay = Relay { context: context.clone(), client, lease };
    for call in ["inspect", "list"] {
        // The first read may send further requests, for example to connect or to prepare a statement.
        retry(call, async || read(&reader, &context, call).await).await;
        // The delays may exceed a time limit of the backend's own.
        let shown = retry(call, async || relay.during(&proxy, read(&reader, &context, call)).await).await;
        if !matches!(&shown[..], [info] if info.is_held()) {
            blame(format!("`{call}`"));
            panic!("the lock had a holder at every moment, but {call} shows {shown:?}");
        }
    }
    release(&relay.lease).await;
}
