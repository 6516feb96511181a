//! [`Writes`]: one call of each writing method, for the cases of the group `refusals`.

use super::notes::{Swap, text_of, write};
use super::purging::{NO_DELETION, Purging, idle};
use super::row::{Row, TEXT, read};
use super::variants::{expect_stored, key_of, modes, needs_a_rival, remaining_of};
use crate::any_store::AnyVersion;
use crate::context::{
    CaseContext, Client, NOTICED, OrFail, PATIENCE, STEADY, acquire_now, can_check_the_queue, inspect, joined, now,
    release, retry, sleep,
};
use crate::unchecked::{not_checked, testing};
use dlock_core::backend::record::{Change, SwapOutcome};
use dlock_core::backend::{Attempt, Lifetime, Parked, Release, Request, drift};
use dlock_core::{Effect, Error, ErrorKind, LockKey, Result, Ttl};
use futures_util::FutureExt;
use futures_util::future::{LocalBoxFuture, join_all};
use std::any::Any;
use std::time::Duration;

/// What a call has reported, unless it has failed.
enum Answer {
    /// The call has made its change. Dropping a lease may end it, so the case keeps this value until its check.
    Done(Box<dyn Any>),
    /// The call has not made its change, or may not have. The method may say that without an error.
    NotDone(Effect),
    /// The call blames the state of the lock, with this answer.
    Denied(&'static str),
}

impl Answer {
    fn done_if(is_done: bool, otherwise: &'static str) -> Self {
        if is_done { Answer::Done(Box::new(())) } else { Answer::Denied(otherwise) }
    }

    fn of_attempt(attempt: Attempt) -> Self {
        match attempt {
            Attempt::Acquired(lease) => Answer::Done(Box::new(lease)),
            Attempt::Held(_) => Answer::Denied("Attempt::Held for a free lock"),
        }
    }

    fn of_swap(outcome: SwapOutcome<AnyVersion>, conflict: Self) -> Result<Self> {
        match outcome {
            SwapOutcome::Written { .. } => Ok(Answer::Done(Box::new(()))),
            SwapOutcome::Conflict(_) => Ok(conflict),
            SwapOutcome::Throttled(error) => Err(error.with_effect(Effect::NotApplied)),
        }
    }
}

/// Finds out later whether the store has the change of a call. `None` if it can't be seen.
type IsStored = LocalBoxFuture<'static, Option<bool>>;

struct Write {
    call: &'static str,
    send: LocalBoxFuture<'static, Result<Answer>>,
    is_stored: IsStored,
}

/// Calls that would each succeed in a healthy store. The most basic ones come first, so that a failure names the method
/// at fault.
pub(super) struct Writes {
    context: CaseContext,
    client: Client,
    /// The client that prepares the locks, and looks at them afterwards.
    other: Client,
    writes: Vec<Write>,
}

/// A call and its answer.
pub(super) struct Attempted {
    call: &'static str,
    answer: Result<Answer>,
    is_stored: IsStored,
    is_removed_later: bool,
}

/// A parked lock lasts for this long, until `prolong` gives it ten times as much.
const PARKED: Duration = Duration::from_secs(120);
/// Some stores show the remaining time only for a ticket.
const TICKET: &str = "[ticket] suite";

#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
impl Writes {
    pub(super) async fn prepare(context: &CaseContext) -> Self {
        let [client, other] = context.clients().await;
        let mut this = Self { context: context.clone(), client, other, writes: Vec::new() };
        let has_records = context.record_store().await.or_leave_out("a refused swap").is_some();
        if has_records {
            this.add_records().await;
        }
        this.add_deletion().await;
        this.add_notes().await;
        this.add_grants().await;
        this.add_removals().await;
        this.add_parking().await;
        this.add_renewal(has_records).await;
        this
    }

    /// Makes all calls at once, because each may take its whole time limit.
    pub(super) async fn attempt(self) -> Vec<Attempted> {
        let has_session = self.context.capabilities.lifetime == Lifetime::Session;
        let attempt = async |Write { call, send, is_stored }| {
            let answer = tokio::time::timeout(PATIENCE, send).await;
            let answer = answer.unwrap_or(Ok(Answer::Denied("nothing within 30 s")));
            // A session's clean-up finishes a failed removal (rule R5), and a queue entry expires (rule E5).
            let is_removed_later = call == CANCEL || has_session && ["release", "withdraw"].contains(&call);
            Attempted { call, answer, is_stored, is_removed_later }
        };
        join_all(self.writes.into_iter().map(attempt)).await
    }

    fn add(&mut self, call: &'static str, is_stored: IsStored, send: impl Future<Output = Result<Answer>> + 'static) {
        // With its session, a client would lose its locks.
        let clients = [self.client.clone(), self.other.clone()];
        let is_stored = is_stored.inspect(move |_| drop(clients)).boxed_local();
        self.writes.push(Write { call, send: send.boxed_local(), is_stored });
    }

    fn request(&self, part: &str) -> Request {
        self.context.request(part).with_op_timeout(STEADY)
    }

    /// Returns a check whether the holders or waiters of a lock have changed since now. It keeps `needed` alive.
    async fn changes(&self, part: &str, needed: impl Any) -> IsStored {
        let key = self.context.key(part);
        let other = self.other.clone();
        let entries = async move || {
            let info = retry("inspect", async || other.inspect(&key).await).await;
            let holders: Vec<_> = info.holders.into_iter().map(|one| (one.id, one.token, one.label)).collect();
            (holders, info.waiters.unwrap_or_default().len())
        };
        let before = entries().await;
        async move {
            let _needed = needed;
            Some(entries().await != before)
        }
        .boxed_local()
    }

    async fn add_records(&mut self) {
        for part in ["swap", "swap-new", "swap_many", "swap_and_keep"] {
            let row = Row::new(&self.context, part).await;
            let store = row.store.clone();
            if part == "swap_and_keep" && store.inboxes().is_none() {
                continue;
            }
            let is_new = part == "swap-new";
            let mut change = row.next_change((!is_new).then_some(&row.version));
            let mut changes = vec![];
            if is_new {
                change.key = self.context.key("new");
            } else if part == "swap_many" && store.max_batch_size() > 1 {
                // A store may pass a batch of one change on to `swap`.
                let second = Row::new(&self.context, "second").await;
                changes.push(second.next_change(Some(&second.version)));
            }
            let Change { key, expected, .. } = change.clone();
            let is_stored = async move { Some(read(&row.store, &key).await.map(|(_, version)| version) != expected) };
            changes.insert(0, change);
            self.add(if is_new { "swap" } else { part }, is_stored.boxed_local(), async move {
                changes.iter_mut().for_each(|change| change.answer_by = now() + STEADY);
                match part {
                    "swap_many" => {
                        let first = store.swap_many(&changes).await?.into_iter().next();
                        Answer::of_swap(first.expect("swap_many returns an outcome"), Answer::NotDone(Effect::Unknown))
                    }
                    _ => {
                        let outcome = match store.inboxes() {
                            Some(inboxes) if part == "swap_and_keep" => {
                                inboxes.swap_and_keep(&changes[0], TEXT).await?
                            }
                            _ => store.swap(&changes[0]).await?,
                        };
                        // dlock reads the record after a conflict, so that read may report the refusal.
                        if matches!(outcome, SwapOutcome::Conflict(None)) {
                            store.read(&changes[0].key, now() + STEADY).await?;
                        }
                        // A store on one machine creates no record with an old token.
                        let may_conflict = is_new && store.read_clock().is_some();
                        let denied = Answer::Denied("SwapOutcome::Conflict");
                        Answer::of_swap(
                            outcome,
                            if may_conflict { Answer::NotDone(Effect::NotApplied) } else { denied },
                        )
                    }
                }
            });
        }
    }

    async fn add_deletion(&mut self) {
        const CHECK: &str = "a refused Purge::delete";
        let Some(store) = self.context.purging_store(None, PATIENCE).await.or_leave_out(CHECK) else { return };
        let purging = Purging::from(store);
        let store = Purging::from(self.context.purging_store(None, STEADY).await.or_stop(CHECK)).store;
        let key = self.context.key("delete");
        let version = purging.write(&key, &idle()).await;
        let deleted = key.clone();
        self.add("Purge::delete", async move { Some(!purging.has(&deleted).await) }.boxed_local(), async move {
            match store.delete(&key, &version).await {
                Err(error) if error.kind() == ErrorKind::Unsupported => {
                    not_checked(NO_DELETION);
                    Ok(Answer::NotDone(Effect::NotApplied))
                }
                // The contract of `delete` has no `Effect`.
                Err(error) => Err(error.with_effect(Effect::Unknown)),
                Ok(is_deleted) => Ok(Answer::done_if(is_deleted, "false for the present version")),
            }
        });
    }

    async fn add_notes(&mut self) {
        if self.client.notes().is_none() {
            return;
        }
        for (method, is_new) in Swap::ALL.into_iter().flat_map(|method| [(method, false), (method, true)]) {
            let [name, same] = [(); 2].map(|()| self.context.key(&key_of(("note", method, is_new))));
            let expected = if is_new { None } else { Some(write(&self.client, &name, None, "old").await) };
            let client = self.client.clone();
            let other = self.other.clone();
            let is_stored = async move { Some(text_of(&other, &same).await.as_deref() == Some("new")) };
            self.add(method.name(), is_stored.boxed_local(), async move {
                // dlock-core limits the time of this call.
                let swapped = tokio::time::timeout(STEADY, method.send(&client, &name, expected.as_ref(), "new")).await;
                let Ok(swapped) = swapped else { return Ok(Answer::NotDone(Effect::Unknown)) };
                Ok(Answer::done_if(swapped?.is_written(), "false for the present note"))
            });
        }
    }

    async fn add_grants(&mut self) {
        for (call, is_used) in [("try_acquire", false), ("try_acquire", true), ("acquire", false)] {
            for mode in modes(&self.context, 1) {
                let part = key_of((call, is_used, mode));
                if is_used {
                    // A client that knows the lock may send its write as the first request.
                    release(&acquire_now(&self.client, &self.context.request(&part)).await).await;
                }
                let request = self.request(&part).with_mode(mode);
                let client = self.client.clone();
                self.add(call, self.changes(&part, ()).await, async move {
                    let attempt =
                        if call == "acquire" { client.acquire(&request) } else { client.try_acquire(&request) };
                    attempt.await.map(Answer::of_attempt)
                });
            }
        }
    }

    async fn add_removals(&mut self) {
        for call in ["release", "withdraw", "break_lock"] {
            let request = self.context.request(call);
            let lease = acquire_now(&self.client, &request).await;
            let client = self.client.clone();
            self.add(call, self.changes(call, lease.clone()).await, async move {
                Ok(match call {
                    "release" => {
                        let released = lease.release(now() + STEADY).await?;
                        Answer::done_if(released == Release::Released, "Release::AlreadyLost for a valid lease")
                    }
                    "withdraw" => Answer::Done(Box::new(client.withdraw(&request.with_op_timeout(STEADY)).await?)),
                    _ => Answer::done_if(
                        client.break_lock(request.key(), &lease.holder()).await?,
                        "false for the holder",
                    ),
                })
            });
        }
        if !can_check_the_queue(&self.context.capabilities) {
            return;
        }
        let held = acquire_now(&self.other, &self.context.request("cancel")).await;
        let request = self.request("cancel");
        let cancel = request.cancel().clone();
        let client = self.client.clone();
        let waiting = tokio::spawn(async move {
            loop {
                match client.acquire(&request).await {
                    Err(error) if error.is_retryable() && !request.cancel().is_fired() => sleep(NOTICED).await,
                    attempt => return attempt,
                }
            }
        });
        self.context.queued(&self.other, "cancel", 1).await;
        self.add(CANCEL, self.changes("cancel", held).await, async move {
            cancel.fire();
            let attempt = joined(waiting.await)?;
            Ok(Answer::done_if(matches!(attempt, Attempt::Held(_)), "a lease of a held lock"))
        });
    }

    async fn add_parking(&mut self) {
        if !self.client.can_park() {
            return;
        }
        let longest = self.client.longest_parking();
        let lasting = |request: Request, time: Duration| request.with_ttl(Ttl::new(time.min(longest)).expect("a TTL"));
        for call in ["park", "adopt", "prolong", "prolong_at_least"] {
            let lease = acquire_now(&self.client, &self.context.request(call)).await;
            let client = self.client.clone();
            let request = self.request(call).with_label("refused");
            if call == "park" {
                let request = lasting(request, PARKED);
                // A store with sessions may keep the holder's id.
                let shows_label = self.context.capabilities.shows.label;
                let is_visible = shows_label || self.context.capabilities.lifetime == Lifetime::Lease;
                if !is_visible {
                    not_checked("whether a refused park has changed the store; show labels in inspect");
                }
                let is_stored =
                    self.changes(call, lease.clone()).await.map(move |has| if is_visible { has } else { None });
                self.add(call, is_stored.boxed_local(), async move {
                    Ok(Answer::done_if(lease.park(&request).await?.is_some(), "None for a valid lease"))
                });
                continue;
            }
            let parked =
                lease.park(&lasting(self.context.request(call).with_label(TICKET), PARKED)).or_fail("park").await;
            let parked: Parked = parked.expect("park did not park a valid lease");
            if call == "adopt" {
                self.add(call, self.changes(call, ()).await, async move {
                    let lease = client.adopt(&request, &parked).await?;
                    Ok(lease.map_or(Answer::Denied("None for a parked lock"), |lease| Answer::Done(Box::new(lease))))
                });
                continue;
            }
            let request = lasting(request.with_label(TICKET), 10 * PARKED);
            let is_stored = self.lasts_longer(request.key().clone(), longest >= 10 * PARKED);
            self.add(call, is_stored, async move {
                let prolonged = match call {
                    "prolong" => client.prolong(&request, &parked).await?,
                    _ => client.prolong_at_least(&request, &parked).await?,
                };
                Ok(Answer::done_if(prolonged, "false for a parked lock"))
            });
        }
    }

    fn lasts_longer(&self, key: LockKey, is_possible: bool) -> IsStored {
        let other = self.other.clone();
        async move {
            if !is_possible {
                not_checked("whether a refused prolong has changed the store; the case needs a ticket of 20 minutes");
                return None;
            }
            Some(remaining_of(&inspect(&other, &key).await.holders.pop()?)? > 5 * PARKED)
        }
        .boxed_local()
    }

    async fn add_renewal(&mut self, has_records: bool) {
        let lease = acquire_now(&self.client, &self.context.request_for("renew", self.context.ttl(30_000))).await;
        // Only after this time does a renewal that the store lacks show in `inspect`. Record stores have no renewal of
        // their own.
        let lateness = self.context.capabilities.lateness;
        if self.context.capabilities.shows.remaining && (lateness < NOTICED || !has_records) {
            if lateness > STEADY {
                not_checked("whether a refused renewal extends the deadline; a lateness of more than 3 s hides that");
            }
            sleep(lateness.min(STEADY) + drift(lease.ttl()) + NOTICED).await;
        }
        let context = self.context.clone();
        let other = self.other.clone();
        let renewed = lease.clone();
        let is_stored = async move {
            assert_eq!(renewed.deadline().cause(), None, "a refused renewal ended the lease");
            if !needs_a_rival(&context) {
                expect_stored(&context, &other, &context.key("renew"), &renewed, "a refused renewal").await;
            }
            None
        };
        self.add("renew", is_stored.boxed_local(), async move {
            Ok(Answer::Done(Box::new(lease.renew(now() + STEADY).await?)))
        });
    }
}

const CANCEL: &str = "a cancelled acquire";

#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
impl Attempted {
    /// Compares the answer with the store, which accepts writes again. Returns the call's error.
    pub(super) async fn check(self, when: &str, kinds: &[ErrorKind]) -> Option<Error> {
        let Self { call, answer, is_stored, is_removed_later } = self;
        testing(|| Some(format!("`{call}`")), async {
            let (effect, error) = match answer {
                Ok(Answer::Denied(answer)) => panic!("{when}, {call} returned {answer}, and not the store's error"),
                Ok(Answer::Done(_needed)) => {
                    let is_stored = is_stored.await != Some(false);
                    assert!(is_stored, "{when}, {call} reported success, but the store does not have its change");
                    return None;
                }
                Ok(Answer::NotDone(effect)) => (effect, None),
                Err(error) => {
                    let kind = error.kind();
                    assert!(
                        kinds.contains(&kind),
                        "{when}, {call} failed with {kind:?}, and not one of {kinds:?}: {}",
                        error.chain()
                    );
                    (error.effect(), Some(error))
                }
            };
            let has_left_a_trace = is_stored.await == Some(true) && effect != Effect::Unknown && !is_removed_later;
            assert!(!has_left_a_trace, "{when}, {call} changed the store, and then failed without Effect::Unknown");
            error
        })
        .await
    }
}
