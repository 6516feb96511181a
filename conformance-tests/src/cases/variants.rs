//! The modes of a lease, and the ways to get one. A backend often has separate code for each variant, so many cases try
//! them all.

use crate::context::{CaseContext, Client, NOTICED, acquire_now, inspect, now, release, retry, sleep, wait_for};
use crate::delay::failed;
use crate::unchecked::not_checked;
use dlock_core::backend::{Attempt, Lease, Lifetime, Request};
use dlock_core::{ErrorKind, HolderInfo, LockKey, Mode};
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

/// Extra time for cases that use many locks at once, because their calls delay each other. These cases still detect a
/// missed notification, because it delays a waiter by much more than this.
pub(crate) const CROWDED: Duration = Duration::from_secs(1);

pub(crate) const SHOW_REMAINING: &str =
    "how long the store keeps a lease that outlasts the case; show `remaining` in inspect";

/// Reports that a case has stopped acquiring locks to save time, and so has not reached what `check` names.
pub(crate) fn cut_short(check: &str) {
    not_checked(format!(
        "{check}; it needs a faster server, or a run of the whole suite without DLOCK_CONFORMANCE_QUICK"
    ));
}

pub(crate) fn permit(limit: u32) -> Mode {
    Mode::Permit { limit: NonZeroU32::new(limit).expect("a limit") }
}

/// The modes that the backend supports. `limit` is the number of permits.
pub(crate) fn modes(context: &CaseContext, limit: u32) -> Vec<Mode> {
    let shared = context.capabilities.shared.then_some(Mode::Shared);
    let permit = context.capabilities.permits.then(|| permit(limit));
    [Some(Mode::Exclusive), shared, permit].into_iter().flatten().collect()
}

/// Returns a mode that competes with `mode` for the lock.
pub(crate) fn rival(mode: Mode) -> Mode {
    if mode == Mode::Shared { Mode::Exclusive } else { mode }
}

/// Turns a variant's name into a part of a lock key, so that the key in a failure message identifies the variant.
pub(crate) fn key_of(variant: impl std::fmt::Debug) -> String {
    let text = format!("{variant:?}").to_lowercase();
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric()).filter(|word| !word.is_empty());
    words.flat_map(|word| ["-", word]).chain(["-"]).collect()
}

/// How a client gets a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Origin {
    Try,
    /// `acquire` finds the lock free.
    Acquire,
    /// The client repeats the call, as it would after a lost reply.
    RepeatedTry,
    RepeatedAcquire,
    /// The client waits until the previous holder releases the lock.
    AfterRelease,
    AfterBreak,
    AfterExpiry,
}

impl Origin {
    /// Returns all supported combinations of an origin and a mode. The permit mode has a limit of 1.
    pub(crate) fn in_all_modes(context: &CaseContext) -> Vec<(Self, Mode)> {
        use Origin::{Acquire, AfterBreak, AfterExpiry, AfterRelease, RepeatedAcquire, RepeatedTry, Try};
        let mut origins = vec![Try, Acquire, RepeatedTry, RepeatedAcquire, AfterRelease, AfterBreak];
        origins.extend((context.capabilities.lifetime == Lifetime::Lease).then_some(AfterExpiry));
        modes(context, 1).into_iter().flat_map(|mode| origins.iter().map(move |origin| (*origin, mode))).collect()
    }

    /// Gets a lease for `client`. If the origin needs a previous holder, `other` is that holder.
    pub(crate) async fn lease(
        self,
        context: &CaseContext,
        [client, other]: [&Client; 2],
        request: &Request,
    ) -> Arc<dyn Lease> {
        let part = &request.key().as_str()[context.prefix().len()..];
        let acquire =
            async || wait_for(client, request).granted(&format!("acquire returns {}", request.key())).await.lease;
        match self {
            Origin::Try => acquire_now(client, request).await,
            Origin::Acquire => acquire().await,
            Origin::RepeatedTry => {
                let _first = acquire_now(client, request).await;
                sleep(NOTICED).await;
                acquire_now(client, request).await
            }
            Origin::RepeatedAcquire => {
                let _first = acquire().await;
                sleep(NOTICED).await;
                acquire().await
            }
            Origin::AfterExpiry => {
                let _expires = acquire_now(other, &context.short_request(part).with_mode(rival(request.mode()))).await;
                acquire().await
            }
            Origin::AfterRelease | Origin::AfterBreak => {
                let previous = acquire_now(other, &context.request(part).with_mode(rival(request.mode()))).await;
                let end = async {
                    context.queued(other, part, 1).await;
                    sleep(NOTICED).await;
                    if self == Origin::AfterBreak {
                        // The call can lose against the refreshes of a waiter with a short TTL.
                        let holder = previous.holder();
                        retry("break_lock while a client waits", async || {
                            other.break_lock(request.key(), &holder).await
                        })
                        .await;
                    } else {
                        release(&previous).await;
                    }
                };
                tokio::join!(acquire(), end).0
            }
        }
    }
}

/// Whether only another client's grant shows when a lease ends.
pub(crate) fn needs_a_rival(context: &CaseContext) -> bool {
    context.capabilities.lifetime == Lifetime::Lease && !context.capabilities.shows.remaining
}

/// Returns the time that a holder has left. If `inspect` does not show it, the case counts as not checked.
pub(crate) fn remaining_of(holder: &HolderInfo) -> Option<Duration> {
    if holder.remaining.is_none() {
        not_checked(SHOW_REMAINING);
    }
    holder.remaining
}

/// Checks that the store keeps a lease at least until the holder's deadline.
pub(crate) async fn expect_stored(
    context: &CaseContext,
    client: &Client,
    key: &LockKey,
    lease: &Arc<dyn Lease>,
    after: &str,
) {
    let deadline = lease.deadline().at();
    let holder = inspect(client, key).await.holders.into_iter().find(|holder| holder.id == lease.holder());
    let trusted = deadline.since(now());
    let stored = match holder {
        None => Duration::ZERO,
        // The entry lasts as long as its session, whose end other cases check with a rival.
        Some(holder) if context.capabilities.lifetime == Lifetime::Session => holder.remaining.unwrap_or(trusted),
        Some(holder) => remaining_of(&holder).unwrap_or(trusted),
    };
    assert!(
        trusted.is_zero() || !stored.is_zero() && trusted <= stored + context.capabilities.lateness,
        "after {after}, the holder of {key} trusts its lease for {trusted:.1?}, but the store keeps it for \
         {stored:.1?}"
    );
}

/// Whether the backend lets permits with different limits wait for each other. Otherwise, it must refuse the later
/// request.
pub(super) async fn mixes_limits(context: &CaseContext, client: &Client) -> bool {
    let request = |limit| context.request("limits").with_mode(permit(limit));
    let first = acquire_now(client, &request(2)).await;
    let second = client.try_acquire(&request(3)).await;
    release(&first).await;
    match second {
        Ok(Attempt::Acquired(second)) => drop(release(&second).await),
        Ok(Attempt::Held(_)) => panic!("one of 2 permits is in use, but try_acquire of one of 3 returned Held"),
        Err(error) if error.kind() == ErrorKind::InvalidConfig => return false,
        Err(error) => failed("try_acquire of a permit with another limit", &error),
    }
    true
}
