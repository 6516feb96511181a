//! [`Peer`]: a client in another process, which makes the calls that a case tells it to make.

use super::command;
use crate::Harness;
use crate::context::{CaseContext, PATIENCE, now, within};
use crate::delay::late;
use dlock_core::backend::{Attempt, Request};
use dlock_core::{LockKey, Result, Ttl};
use serde::{Deserialize, Serialize};
use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// Each call is a line of JSON on the worker's standard input.
#[derive(Serialize, Deserialize)]
enum Call {
    Try { key: String, ttl: Duration },
    ReleaseAll,
}

/// Each reply is a line of JSON on the worker's standard output.
#[derive(PartialEq, Eq, Serialize, Deserialize)]
enum Reply {
    Done,
    Held,
    Failed { why: String, is_timeout: bool },
}

/// The process ends when this value is dropped.
pub(crate) struct Peer {
    context: CaseContext,
    process: Child,
    replies: mpsc::UnboundedReceiver<Reply>,
}

impl Peer {
    /// Starts the process with these further environment variables, and returns when its client has connected.
    pub(crate) async fn start(context: &CaseContext, variables: &[(&str, &str)]) -> Self {
        let mut command = command(&context.harness.worker_environment(), "peer");
        command.envs(variables.iter().copied()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = command.spawn().expect("another process");
        let lines = BufReader::new(process.stdout.take().expect("its output")).lines();
        let (sender, replies) = mpsc::unbounded_channel();
        std::thread::spawn(move || {
            // The harness may print other lines.
            let mut replies = lines.map_while(std::io::Result::ok).filter_map(|line| serde_json::from_str(&line).ok());
            replies.try_for_each(|reply| sender.send(reply))
        });
        let mut peer = Self { context: context.clone(), process, replies };
        peer.reply("Harness::client").await;
        peer
    }

    /// Returns whether the process has got the lock. It does not renew the lease.
    pub(crate) async fn try_acquire(&mut self, key: &str) -> bool {
        let request = self.context.request(key);
        self.send(&Call::Try { key: request.key().to_string(), ttl: request.ttl().get() });
        self.reply("try_acquire").await == Reply::Done
    }

    pub(crate) async fn release_all(&mut self) {
        self.send(&Call::ReleaseAll);
        self.reply("release").await;
    }

    fn send(&mut self, call: &Call) {
        write_line(self.process.stdin.as_mut().expect("its input"), call);
    }

    async fn reply(&mut self, call: &str) -> Reply {
        let what = format!("{call} in another process");
        match within(2 * PATIENCE, &what, self.replies.recv()).await {
            None => panic!("{what} ended that process; its error is above"),
            Some(Reply::Failed { why, is_timeout: true }) => late(format!("{what} failed: {why}")),
            Some(Reply::Failed { why, is_timeout: false }) => panic!("{what} failed: {why}"),
            Some(reply) => reply,
        }
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn write_line(mut to: impl Write, message: &impl Serialize) {
    let line = serde_json::to_string(message).expect("the message has no map");
    // Writing fails if the other process has ended, which the next read shows.
    let _ = writeln!(to, "{line}").and_then(|()| to.flush());
}

/// Runs in the worker process, until its standard input ends. It blocks the thread that polls it.
pub(super) async fn serve(harness: &Arc<dyn Harness>) -> Result<()> {
    make_calls(harness).await.inspect_err(|error| {
        let failed = Reply::Failed { why: error.chain().to_string(), is_timeout: error.is_retryable() };
        write_line(std::io::stdout(), &failed);
    })
}

async fn make_calls(harness: &Arc<dyn Harness>) -> Result<()> {
    let client = harness.client().await?;
    write_line(std::io::stdout(), &Reply::Done);
    let mut leases = Vec::new();
    while let Some(call) = next_call() {
        let mut reply = Reply::Done;
        match call {
            Call::Try { key, ttl } => {
                let request = Request::new(LockKey::new(key)?).with_ttl(Ttl::new(ttl)?).with_op_timeout(PATIENCE);
                match client.try_acquire(&request).await? {
                    Attempt::Acquired(lease) => leases.push(lease),
                    Attempt::Held(_) => reply = Reply::Held,
                }
            }
            Call::ReleaseAll => {
                while let Some(lease) = leases.pop() {
                    lease.release(now() + PATIENCE).await?;
                }
            }
        }
        write_line(std::io::stdout(), &reply);
    }
    client.close().await
}

fn next_call() -> Option<Call> {
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).ok()?;
    serde_json::from_str(&line).ok()
}
