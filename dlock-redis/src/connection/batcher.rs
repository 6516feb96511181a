//! Combines concurrent calls into one request.
//!
//! If no call is in flight on a connection, a new call is sent at once. Otherwise, the calls of all tasks that are
//! ready to run are sent together. A lease's renewal always waits a moment for others. The failure of a call reaches
//! only its own task.

use super::link::Link;
use super::outbox::Waiting;
use super::unsent::publish_unsent;
use crate::error::{
    cut_off, is_about_a_key, is_passing_refusal, is_unknown_script, no_answer, runtime_ended, unreplicated,
};
use crate::listing::snapshot;
use crate::protocol::call::{Call, Form, Operation, command};
use dlock_core::Moment;
use dlock_core::backend::locked;
use redis::{ErrorKind, RedisError, RedisResult, Value};
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::oneshot;

/// The maximum number of calls in one request. The server handles 100 calls in under a millisecond.
const MOST_CALLS: usize = 100;
/// Fewer calls are not worth a request of their own.
const FEWEST_IN_A_HALF: usize = 8;
/// The timeout of `WAIT` is `op_timeout` divided by this number. `WAIT` blocks its connection, so three of them can
/// delay one call, and together they must fit into `op_timeout`:
///
/// 1. the `WAIT` of an earlier request,
/// 2. the call's own `WAIT`,
/// 3. if the call must be undone, the `WAIT` of a request that is ahead of the undo.
const WAIT_SHARE: u32 = 5;
/// Without `wait_replicas`, a longer `op_timeout` must not let a replica that hangs delay renewals for longer.
const LONGEST_WAIT: Duration = Duration::from_secs(1);
/// By default, the server looks for a `WAIT` that has timed out ten times per second.
const WAIT_OVERRUN: Duration = Duration::from_millis(100);

/// How long a renewal waits for others. The timer thread starts them one by one, so they are seldom ready to run at the
/// same time.
const GATHER_RENEWALS: Duration = Duration::from_millis(1);

/// What a request waits for before it takes the waiting calls.
enum Gather {
    Nothing,
    ReadyTasks,
    Renewals,
}

/// The calls of one run of the script.
type Batch = Vec<Waiting>;

/// Returns the reply to a call.
///
/// # Cancel safety
/// If the future is dropped, the server may still carry out the call.
pub(crate) async fn send(link: &Arc<Link>, call: &Arc<Call>, form: Form, answer_by: Moment) -> RedisResult<Value> {
    let needs = link.needs();
    let reply = send_or_gather(link, call, form, answer_by, needs.replicas > 0).await?;
    // The call's own `WAIT` may have shown that a replica is missing.
    if needs_replicas(call, &reply) && (needs.witness || link.needs().witness) {
        Box::pin(link.ask_witness()).await?;
    }
    Ok(reply)
}

/// Every reply that grants nothing, and confirms no note, is nil or a list.
fn needs_replicas(call: &Call, reply: &Value) -> bool {
    call.may_need_replicas() && !matches!(reply, Value::Nil | Value::Array(_))
}

/// `waits` says whether requests end with `WAIT`.
async fn send_or_gather(
    link: &Arc<Link>,
    call: &Arc<Call>,
    form: Form,
    answer_by: Moment,
    waits: bool,
) -> RedisResult<Value> {
    let Link { outbox, context, .. } = &**link;
    if context.is_read_only && matches!(call.operation, Operation::Inspect) {
        return Box::pin(look(link, call, form)).await;
    }
    let others = outbox.in_flight.fetch_add(1, Ordering::Relaxed);
    let _in_flight = InFlight(&outbox.in_flight);
    if others == 0 && !(waits && call.may_need_replicas()) && form != Form::Asking && !call.renews_lease() {
        // Boxed to keep the futures of all other calls small.
        match Box::pin(send_alone(link, call, form)).await {
            Err(error) if is_unknown_script(&error) => Box::pin(load_scripts(link)).await?,
            reply => return reply,
        }
    }
    let (reply, answer) = oneshot::channel();
    let (count, is_behind_renewal) = {
        let mut waiting = locked(&outbox.waiting);
        let is_behind_renewal = waiting.last().is_some_and(|last| last.call.renews_lease());
        waiting.push(Waiting { call: call.clone(), form, answer_by, reply });
        (waiting.len(), is_behind_renewal)
    };
    // If all calls went in one request, the client and the server would wait for each other in turn. With two halves,
    // both work.
    let is_half = count >= FEWEST_IN_A_HALF && count == others.div_ceil(2) && !waits;
    let gather = if call.renews_lease() {
        (count == 1).then_some(Gather::Renewals)
    } else if is_half {
        Some(Gather::Nothing)
    } else {
        (count == 1 || is_behind_renewal).then_some(Gather::ReadyTasks)
    };
    if let Some(gather) = gather {
        // A caller's runtime might stop before the server replies.
        context.runtime.spawn(flush(link.clone(), gather));
    }
    answer.await.unwrap_or_else(|_| Err(runtime_ended()))
}

async fn send_alone(link: &Link, call: &Call, form: Form) -> RedisResult<Value> {
    let command = command(link, form, std::iter::once(call));
    let reply = link.connection().send_packed_command(&command).await?;
    publish_unsent(link, reply).await.extract_error()
}

/// Returns the replies to [`snapshot::request`].
async fn look(link: &Link, call: &Call, form: Form) -> RedisResult<Value> {
    let request = snapshot::request(&call.key, form);
    let mut replies = link.connection().send_packed_commands(&request, 0, request.len()).await?;
    if let Some(time @ Value::ServerError(_)) = replies.last_mut() {
        *time = Value::Nil;
    }
    Value::Array(replies).extract_error()
}

/// Sends all waiting calls.
async fn flush(link: Arc<Link>, gather: Gather) {
    let Link { outbox, context, .. } = &*link;
    match gather {
        Gather::Nothing => {}
        Gather::ReadyTasks => yield_to_all().await,
        Gather::Renewals => context.clock.sleep(GATHER_RENEWALS).await,
    }
    let _turn = if link.needs().replicas > 0 { Some(outbox.wait_in_flight.lock().await) } else { None };
    let waiting = std::mem::take(&mut *locked(&outbox.waiting));
    let answer_by = waiting.iter().map(|one| one.answer_by).fold(context.answer_by(), Moment::max);
    let mut batches = batches(&link, waiting);
    let sent = context.clock.timeout_at(answer_by, send_batches(&link, &mut batches)).await;
    if let Err(error) = sent.unwrap_or_else(|| Err(no_answer())) {
        batches.into_iter().for_each(|batch| fail(batch, &error));
    }
}

/// Divides the calls into requests. In a cluster, all keys of a request must be in one slot.
fn batches(link: &Link, mut waiting: Vec<Waiting>) -> Vec<Batch> {
    let slot = |one: &Waiting| if link.is_cluster() { one.call.slot() } else { 0 };
    let can_share = |one: &Waiting| one.call.declares_all_keys(link.is_cluster(), one.form);
    if link.is_cluster() {
        waiting.sort_by_cached_key(slot);
    }
    let mut batches: Vec<Batch> = Vec::new();
    for one in waiting {
        let fits = |batch: &&mut Batch| {
            batch.len() < MOST_CALLS
                && (slot(&batch[0]), batch[0].form) == (slot(&one), one.form)
                && can_share(&batch[0])
                && can_share(&one)
        };
        match batches.last_mut().filter(fits) {
            Some(batch) => batch.push(one),
            None => batches.push(vec![one]),
        }
    }
    batches
}

/// Sends the batches and answers their callers. After an error, `batches` contains the calls that have no answer yet.
///
/// A batch is sent again only if the server has refused to run it.
async fn send_batches(link: &Link, batches: &mut Vec<Batch>) -> RedisResult<()> {
    let mut has_loaded = false;
    loop {
        // Don't send the calls of tasks that have given up (rule R3).
        batches.iter_mut().for_each(|batch| batch.retain(|one| !one.reply.is_closed()));
        batches.retain(|batch| !batch.is_empty());
        if batches.is_empty() {
            return Ok(());
        }
        let (replies, replication) = exchange(link, batches).await?;
        let mut must_load = false;
        for (batch, reply) in std::mem::take(batches).into_iter().zip(replies) {
            match publish_unsent(link, reply).await {
                Value::ServerError(error) => {
                    let error = RedisError::from(error);
                    if is_unknown_script(&error) && !has_loaded {
                        must_load = true;
                        batches.push(batch);
                    } else if is_about_a_key(&error) && batch.len() > 1 {
                        // A single bad key makes the server refuse the whole batch, so send each call separately.
                        batches.extend(batch.into_iter().map(|one| vec![one]));
                    } else {
                        fail(batch, &error);
                    }
                }
                reply if batch.len() == 1 => answer(batch, vec![reply], &replication),
                Value::Array(replies) if replies.len() == batch.len() => answer(batch, replies, &replication),
                _ => fail(batch, &(ErrorKind::UnexpectedReturnType, "the script did not reply to each call").into()),
            }
        }
        if must_load {
            load_scripts(link).await?;
            has_loaded = true;
        }
    }
}

/// Sends the batches in one pipeline. Returns the reply to each batch, and whether enough replicas have the changes.
async fn exchange(link: &Link, batches: &[Batch]) -> RedisResult<(Vec<Value>, RedisResult<()>)> {
    let context = &link.context;
    let mut pipeline = redis::pipe();
    for batch in batches {
        if batch[0].form == Form::Asking {
            pipeline.cmd("ASKING");
        }
        let calls = batch.iter().map(|one| &*one.call);
        pipeline.add_command(command(link, batch[0].form, calls));
    }
    // `WAIT` confirms only the earlier writes of its own connection (rule D5).
    let wanted = link.needs().replicas;
    let waits = wanted > 0 && !context.is_read_only && batches.iter().flatten().any(|one| one.call.may_need_replicas());
    let mut wait_sent = None;
    if waits {
        let longest = if context.protections.follows_replicas() { LONGEST_WAIT } else { Duration::MAX };
        let limit = (context.op_timeout / WAIT_SHARE).min(longest);
        pipeline.cmd("WAIT").arg(wanted).arg(u64::try_from(limit.as_millis().max(1)).unwrap_or(u64::MAX));
        wait_sent = Some(context.clock.now());
        link.heartbeat.expect_silence_until(context.clock.now() + limit + WAIT_OVERRUN);
    }
    let mut replies = link.connection().send_packed_commands(&pipeline, 0, pipeline.len()).await?.into_iter();
    if waits {
        link.heartbeat.expect_silence_until(Moment::MIN);
    }
    let of_batches =
        batches.iter().filter_map(|batch| replies.nth(usize::from(batch[0].form == Form::Asking))).collect();
    let replication =
        wait_sent.map_or(Ok(()), |sent| read_wait(link, replies.next().unwrap_or(Value::Nil), wanted, sent));
    Ok((of_batches, replication))
}

/// Fails if the writes in front of a `WAIT` can't count. If a witness may still confirm them, the link then needs one.
fn read_wait(link: &Link, reply: Value, wanted: u16, sent: Moment) -> RedisResult<()> {
    match (reply, link.context.protections.follows_replicas()) {
        (Value::Int(count), _) if count >= wanted.into() => {}
        (Value::Int(count), false) => return Err(unreplicated(format!("{count} of {wanted} confirmed in time"))),
        (other, false) => return Err(unreplicated(format!("WAIT returned {other:?}"))),
        (Value::Int(count), true) => link.replicas.report_shortfall(count.try_into().unwrap_or(0), sent),
        (other, true) => match other.extract_error() {
            Err(error) if is_passing_refusal(&error) || is_from_a_replica(&error) => return Err(cut_off()),
            _ => link.replicas.do_without_wait(),
        },
    }
    Ok(())
}

/// Whether a `WAIT` has failed because its server is no longer the primary.
fn is_from_a_replica(error: &RedisError) -> bool {
    matches!(error.code(), Some("UNBLOCKED" | "REDIRECT"))
        || error.detail().is_some_and(|text| text.starts_with("WAIT cannot be used with"))
}

fn answer(batch: Batch, replies: Vec<Value>, replication: &RedisResult<()>) {
    for (one, reply) in batch.into_iter().zip(replies) {
        let needs_replicas = needs_replicas(&one.call, &reply);
        let reply = reply.extract_error();
        let _ = one.reply.send(if needs_replicas && reply.is_ok() { replication.clone().and(reply) } else { reply });
    }
}

fn fail(batch: Batch, error: &RedisError) {
    for one in batch {
        let _ = one.reply.send(Err(error.clone()));
    }
}

async fn load_scripts(link: &Link) -> RedisResult<()> {
    let load = async |script: &redis::Script| script.load_async(&mut link.connection()).await;
    tokio::try_join!(load(link.context.script(link.keeps_copies())), load(&link.context.note_script)).map(drop)
}

/// Counts a call as in flight until this value is dropped.
struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Yields to all other runnable tasks. Unlike [`tokio::task::yield_now`], this lets any worker thread resume the task.
async fn yield_to_all() {
    poll_fn(|context| {
        context.waker().wake_by_ref();
        Poll::Ready(())
    })
    .await;
    futures_util::pending!();
}
