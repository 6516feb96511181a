//! [`Program`]: the [`Loops`] of a lock in another language.
//!
//! The program reads one JSON object per line, whose field `do` names a method of [`Loops`]. It replies with the
//! method's result in one line of JSON. After an error, it prints the error and exits. Times are readings of
//! `CLOCK_MONOTONIC` in nanoseconds.

use super::{Keys, Load, Loops};
use async_trait::async_trait;
use dlock_bench::{Result, Sample};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use std::process::Stdio;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};

pub(super) struct Program {
    child: Child,
    requests: ChildStdin,
    replies: Lines<BufReader<ChildStdout>>,
}

impl Program {
    pub(super) fn spawn(command: &mut Command) -> Result<Self> {
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| format!("{:?}: {error}", command.as_std().get_program()))?;
        let (requests, replies) = child.stdin.take().zip(child.stdout.take()).ok_or("the process has no pipes")?;
        Ok(Self { child, requests, replies: BufReader::new(replies).lines() })
    }

    async fn ask<T: DeserializeOwned>(&mut self, request: Value) -> Result<T> {
        self.requests.write_all(format!("{request}\n").as_bytes()).await?;
        match self.replies.next_line().await? {
            Some(line) => Ok(serde_json::from_str(&line).map_err(|error| format!("{error} in {line:.200}"))?),
            None => Err(format!("the process exited: {}", self.child.wait().await?).into()),
        }
    }
}

#[async_trait(?Send)]
impl Loops for Program {
    async fn start(&mut self, url: &str, key: &str, load: &Load) -> Result<()> {
        let request = json!({
            "do": "start",
            "url": url,
            "key": key,
            "clients": load.clients,
            "tasks": load.tasks,
            "new_keys": load.keys == Keys::New,
            "hold_ns": u64::try_from(load.hold.as_nanos())?,
        });
        self.ask(request).await
    }

    async fn count(&mut self) -> Result<u64> {
        self.ask(json!({ "do": "count" })).await
    }

    async fn stop(&mut self) -> Result<Vec<Sample>> {
        self.ask(json!({ "do": "stop" })).await
    }
}
