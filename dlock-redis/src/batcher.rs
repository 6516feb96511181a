//! [`Batcher`]: combines concurrent calls into one request.

use crate::call::{Call, command};
use crate::connection::{Link, no_answer, runtime_ended};
use crate::error::{is_about_a_key, is_unknown_script};
use dlock_core::{Clock, Moment, locked};
use futures_util::future::join_all;
use redis::aio::ConnectionLike;
use redis::{Cmd, ErrorKind, RedisError, RedisResult, Script, Value};
use std::future::poll_fn;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use tokio::runtime::Handle;
use tokio::sync::oneshot;

/// The maximum number of calls in one request. The server handles 100 calls in under a millisecond.
const MOST_CALLS: usize = 100;

/// If no call is in flight, a new call is sent at once. Otherwise, the calls of all tasks that are ready to run are sent
/// together. The calls are pipelined, so none has to wait for another call's reply.
pub(crate) struct Batcher {
    script: Script,
    clock: Clock,
    channel: String,
    /// The client's runtime, which sends the batched calls. A caller's runtime might stop before the server replies.
    runtime: Handle,
    waiting: Mutex<Vec<Waiting>>,
    in_flight: AtomicUsize,
}

struct Waiting {
    call: Arc<Call>,
    link: Arc<Link>,
    answer_by: Moment,
    reply: oneshot::Sender<RedisResult<Value>>,
}

impl Batcher {
    pub(crate) fn new(clock: Clock, channel: String, runtime: Handle) -> Self {
        let script = Script::new(include_str!("scripts/lock.lua"));
        Self { script, clock, channel, runtime, waiting: Mutex::default(), in_flight: AtomicUsize::new(0) }
    }

    /// Returns the reply to a call.
    ///
    /// # Cancel safety
    /// If the future is dropped, the server may still carry out the call.
    pub(crate) async fn send(
        self: &Arc<Self>,
        link: &Arc<Link>,
        call: &Arc<Call>,
        answer_by: Moment,
    ) -> RedisResult<Value> {
        let others = self.in_flight.fetch_add(1, Ordering::Relaxed);
        let _in_flight = InFlight(&self.in_flight);
        if others == 0 {
            let command = command(&self.script, &self.channel, std::iter::once(&**call));
            return run_script(link, &self.script, &command).await;
        }
        let (reply, answer) = oneshot::channel();
        let is_first = {
            let mut waiting = locked(&self.waiting);
            waiting.push(Waiting { call: call.clone(), link: link.clone(), answer_by, reply });
            waiting.len() == 1
        };
        if is_first {
            self.runtime.spawn(self.clone().flush());
        }
        answer.await.unwrap_or_else(|_| Err(runtime_ended()))
    }

    /// Gives ready tasks a chance to add their calls, and then sends the batch.
    async fn flush(self: Arc<Self>) {
        yield_to_all().await;
        let mut waiting = std::mem::take(&mut *locked(&self.waiting));
        waiting.retain(|one| !one.reply.is_closed());
        let mut batches = Vec::new();
        while !waiting.is_empty() {
            let rest = waiting.split_off(waiting.len().min(MOST_CALLS));
            batches.push(self.send_batch(std::mem::replace(&mut waiting, rest)));
        }
        join_all(batches).await;
    }

    async fn send_batch(&self, batch: Vec<Waiting>) {
        // Use the connection of the most recent call, because the client may have reconnected since the earlier calls.
        let Some(link) = batch.last().map(|one| one.link.clone()) else { return };
        let answer_by = batch.iter().map(|one| one.answer_by).max().unwrap_or(Moment::MAX);
        let command = command(&self.script, &self.channel, batch.iter().map(|one| &*one.call));
        let reply = self.clock.timeout_at(answer_by, run_script(&link, &self.script, &command)).await;
        let replies = match reply.unwrap_or_else(|| Err(no_answer())) {
            Ok(reply) if batch.len() == 1 => vec![Ok(reply)],
            Ok(Value::Array(replies)) if replies.len() == batch.len() => {
                replies.into_iter().map(Value::extract_error).collect()
            }
            // A single bad call can make the whole batch fail, so send each call separately.
            Err(error) if batch.len() > 1 && is_about_a_key(&error) => {
                join_all(batch.into_iter().map(|one| Box::pin(self.send_batch(vec![one])))).await;
                return;
            }
            reply => {
                let no_list = (ErrorKind::UnexpectedReturnType, "the script did not reply to each call");
                vec![Err(reply.err().unwrap_or_else(|| no_list.into())); batch.len()]
            }
        };
        for (one, reply) in batch.into_iter().zip(replies) {
            let _ = one.reply.send(reply);
        }
    }
}

/// Counts a call as in flight until this value is dropped.
struct InFlight<'a>(&'a AtomicUsize);

impl Drop for InFlight<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs a script. If the server does not have the script, loads it first.
pub(crate) async fn run_script(link: &Link, script: &Script, command: &Cmd) -> RedisResult<Value> {
    let mut connection = link.connection.clone();
    let mut is_loaded = false;
    loop {
        let refusal = match connection.req_packed_command(command).await? {
            Value::ServerError(error) => RedisError::from(error),
            // Individual calls in the reply may still have failed.
            reply => return Ok(reply),
        };
        if is_loaded || !is_unknown_script(&refusal) {
            return Err(refusal);
        }
        Box::pin(script.load_async(&mut connection)).await?;
        is_loaded = true;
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
