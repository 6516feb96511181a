//! The protocol between the benchmark and the processes that it measures. Messages are JSON objects, one per line, sent
//! over standard input and output.
//!
//! A process prints `{}` when its client is connected. The process then answers each [`Request`] with a [`Response`],
//! and exits when its standard input ends. Times are `CLOCK_MONOTONIC` readings in nanoseconds.
//!
//! The names in the JSON objects must not change, because `cargo xtask bench --against` also measures older commits.

use crate::sample::{Sample, now};
use crate::subject::{Client, HeldLock, Result, Subject};
use crate::workload::{Workload, run_workload};
use serde::{Deserialize, Serialize};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::task::JoinSet;

/// A request from the benchmark to a process that it measures.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum Request {
    /// Run a workload for one round, and return the samples.
    #[serde(rename = "turns")]
    Run {
        /// The workload.
        workload: Workload,
        /// The key that all tasks lock. If each task has its own key, this is the key prefix.
        key: String,
        /// The start of the round.
        from: u64,
        /// The end of the round.
        until: u64,
    },
    /// Acquire and hold locks, and return how much memory they use.
    Hold {
        /// The prefix of the keys.
        key: String,
        /// The number of locks.
        count: u32,
    },
    /// Keep holding the locks for this duration, and return the CPU time used while holding them.
    #[serde(rename = "rest")]
    Idle {
        /// The duration in milliseconds.
        millis: u64,
    },
}

/// The response to a [`Request`].
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Response {
    /// The samples of a round.
    #[serde(rename = "turns", skip_serializing_if = "Vec::is_empty")]
    pub samples: Vec<Sample>,
    /// The memory that the locks use, in bytes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes: Option<u64>,
    /// The CPU time in nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<u64>,
    /// Why the request failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Runs a lock implementation in this process, and answers the benchmark's requests.
///
/// # Errors
/// Fails if connecting or closing the client fails, or if communication with the benchmark fails.
pub async fn serve(subject: &dyn Subject) -> Result<()> {
    let client = subject.client().await?;
    let mut locks = Vec::new();
    let mut requests = BufReader::new(tokio::io::stdin()).lines();
    let mut response = Response::default();
    loop {
        let line = serde_json::to_string(&response)? + "\n";
        let mut output = tokio::io::stdout();
        output.write_all(line.as_bytes()).await?;
        output.flush().await?;
        let Some(request) = requests.next_line().await? else { break };
        let result = match serde_json::from_str(&request)? {
            Request::Run { workload, key, from, until } => run_workload(&client, &workload, &key, from, until)
                .await
                .map(|samples| Response { samples, ..Response::default() }),
            Request::Hold { key, count } => hold(&client, &key, count, &mut locks).await,
            Request::Idle { millis } => {
                let before = processor_time();
                tokio::time::sleep(Duration::from_millis(millis)).await;
                Ok(Response { cpu: Some(processor_time() - before), ..Response::default() })
            }
        };
        response = result.unwrap_or_else(|error| Response { error: Some(chain(&*error)), ..Response::default() });
    }
    for lock in locks {
        lock.release().await?;
    }
    client.close().await
}

async fn hold(client: &Arc<dyn Client>, key: &str, count: u32, locks: &mut Vec<Box<dyn HeldLock>>) -> Result<Response> {
    /// The maximum number of concurrent requests.
    const IN_FLIGHT: usize = 64;
    // Don't measure the first lock, because acquiring it also allocates memory that all locks share.
    locks.push(client.acquire(&format!("{key}-first")).await?);
    let before = resident_memory()?;
    locks.reserve_exact(count as usize);
    let mut tasks: JoinSet<Result<Box<dyn HeldLock>>> = JoinSet::new();
    for number in 0..count {
        let client = client.clone();
        let key = format!("{key}-{number}");
        tasks.spawn(async move { client.acquire(&key).await });
        if tasks.len() == IN_FLIGHT
            && let Some(lock) = tasks.join_next().await
        {
            locks.push(lock??);
        }
    }
    while let Some(lock) = tasks.join_next().await {
        locks.push(lock??);
    }
    Ok(Response { bytes: Some(resident_memory()?.saturating_sub(before)), ..Response::default() })
}

fn resident_memory() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).ok_or("/proc/self/status has no VmRSS")?;
    Ok(line.trim().trim_end_matches(" kB").parse::<u64>()? * 1024)
}

fn processor_time() -> u64 {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    u64::try_from(time.tv_sec).unwrap_or(0) * 1_000_000_000 + u64::try_from(time.tv_nsec).unwrap_or(0)
}

/// Returns the message of an error, followed by the messages of its sources.
pub(crate) fn chain(error: &(dyn std::error::Error + 'static)) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(error) = source {
        let message = error.to_string();
        if !text.contains(&message) {
            text = format!("{text}: {message}");
        }
        source = error.source();
    }
    text
}

/// A process that the benchmark measures. Dropping this value kills the process.
#[derive(Debug)]
pub struct Process {
    child: Child,
    requests: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl Process {
    /// Starts a process, and waits until its client is connected.
    ///
    /// # Errors
    /// Fails if the process can't be started, or exits.
    pub async fn start(command: &[String]) -> Result<Self> {
        /// A Java virtual machine needs several seconds to start.
        const START_LIMIT: Duration = Duration::from_secs(30);
        let (program, arguments) = command.split_first().ok_or("the command is empty")?;
        let mut command = Command::new(program);
        command.args(arguments).stdin(Stdio::piped()).stdout(Stdio::piped()).kill_on_drop(true);
        let mut child = command.spawn().map_err(|error| format!("{program}: {error}"))?;
        let (Some(requests), Some(responses)) = (child.stdin.take(), child.stdout.take()) else {
            return Err("the process has no pipes".into());
        };
        let mut process = Self { child, requests, responses: BufReader::new(responses).lines() };
        let connected = tokio::time::timeout(START_LIMIT, process.receive()).await;
        connected.map_err(|_| format!("its client did not connect within {START_LIMIT:?}"))??;
        Ok(process)
    }

    /// Sends a request and waits for the response.
    ///
    /// # Errors
    /// Returns the error in the response. Also fails if the process has exited.
    pub async fn send(&mut self, request: &Request) -> Result<Response> {
        let line = serde_json::to_string(request)? + "\n";
        self.requests.write_all(line.as_bytes()).await?;
        self.receive().await
    }

    async fn receive(&mut self) -> Result<Response> {
        let Some(line) = self.responses.next_line().await? else {
            return Err(format!("the process exited: {}", self.child.wait().await?).into());
        };
        let response: Response = serde_json::from_str(&line).map_err(|error| format!("{error} in {line:.200}"))?;
        match response.error {
            Some(error) => Err(error.into()),
            None => Ok(response),
        }
    }

    /// Kills the process with SIGKILL, and returns the time just before the kill.
    ///
    /// # Errors
    /// Fails if the process has already exited.
    pub async fn kill(mut self) -> Result<u64> {
        let at = now();
        self.child.kill().await?;
        Ok(at)
    }

    /// Lets the process close its client and exit.
    ///
    /// # Errors
    /// Fails if that takes longer than 10 s.
    pub async fn exit(self) -> Result<()> {
        const EXIT_LIMIT: Duration = Duration::from_secs(10);
        // Keep the output pipe open, because the process may still write to it.
        let Self { mut child, requests, responses: _responses } = self;
        drop(requests);
        let exited = tokio::time::timeout(EXIT_LIMIT, child.wait()).await;
        exited.map_err(|_| format!("the process did not exit within {EXIT_LIMIT:?}"))??;
        Ok(())
    }
}
