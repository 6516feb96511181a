//! [`SubjectSpec`]: a lock implementation, and how to run it in a comparison.

use crate::protocol::{Process, Request};
use crate::sample::Sample;
use crate::subject::{Client, Result, Subject};
use crate::workload::{Workload, run_workload};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The role of a lock implementation in a comparison.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// The baseline for uncontended workloads: the raw client, with as few requests as possible.
    PairBaseline,
    /// The baseline for contended workloads: the raw client, with the store's fastest way to wake a waiter.
    HandOverBaseline,
    /// The baseline for contended workloads on stores that can't wake a waiter. Its tasks take turns in one process.
    SequentialBaseline,
    /// The baseline for all workloads.
    Baseline,
    /// dlock itself.
    Dlock,
    /// Another project's lock.
    Peer,
}

/// A lock implementation, and how to run it in a comparison.
#[derive(Clone)]
pub struct SubjectSpec {
    /// The name in the report.
    pub name: String,
    /// The role of the lock implementation in the comparison.
    pub role: Role,
    /// The lock implementation. `None` if it must run in a separate process.
    pub in_process: Option<Arc<dyn Subject>>,
    /// The command that runs the lock implementation in a separate process.
    pub command: Vec<String>,
    /// A note on how to compare the results.
    pub note: &'static str,
}

impl SubjectSpec {
    /// Whether this lock implementation is the baseline for the workload.
    pub fn is_baseline(&self, workload: &Workload) -> bool {
        match self.role {
            Role::Baseline => true,
            Role::PairBaseline => !workload.is_contended(),
            Role::HandOverBaseline | Role::SequentialBaseline => workload.is_contended(),
            Role::Dlock | Role::Peer => false,
        }
    }

    /// Whether this lock implementation is measured with this workload.
    pub fn takes_part(&self, workload: &Workload) -> bool {
        self.is_baseline(workload) || matches!(self.role, Role::Dlock | Role::Peer)
    }
}

impl std::fmt::Debug for SubjectSpec {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SubjectSpec").field("name", &self.name).field("role", &self.role).finish_non_exhaustive()
    }
}

/// The connected clients of a lock implementation.
pub enum Clients {
    /// A client that runs in this process.
    InProcess(Arc<dyn Client>),
    /// Clients in other processes, one per process.
    Processes(Vec<Process>),
}

impl std::fmt::Debug for Clients {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Clients::InProcess(_) => f.write_str("InProcess"),
            Clients::Processes(processes) => f.debug_tuple("Processes").field(&processes.len()).finish(),
        }
    }
}

impl Clients {
    /// Connects one client per process.
    ///
    /// # Errors
    /// Fails if a client can't connect.
    pub async fn connect(spec: &SubjectSpec, processes: u32) -> Result<Self> {
        if let Some(subject) = spec.in_process.as_ref().filter(|_| processes == 1) {
            return Ok(Clients::InProcess(subject.client().await?));
        }
        let mut started = Vec::new();
        for _ in 0..processes {
            started.push(Process::start(&spec.command).await?);
        }
        Ok(Clients::Processes(started))
    }

    /// Runs a workload for one round.
    ///
    /// # Errors
    /// Returns the first error from any task.
    pub async fn run(&mut self, workload: &Workload, key: &str, from: u64, until: u64) -> Result<Vec<Sample>> {
        let processes = match self {
            Clients::InProcess(client) => return run_workload(client, workload, key, from, until).await,
            Clients::Processes(processes) => processes,
        };
        let request = Request::Run { workload: workload.clone(), key: key.to_owned(), from, until };
        let responses = join_all(processes.iter_mut().map(|process| process.send(&request))).await;
        let mut samples = Vec::new();
        for (index, response) in (0..).zip(responses) {
            let first_task = index * workload.tasks;
            let of_process = response?.samples.into_iter();
            samples.extend(of_process.map(|sample| Sample { task: sample.task + first_task, ..sample }));
        }
        Ok(samples)
    }

    /// Closes the clients.
    ///
    /// # Errors
    /// Fails if a client can't be closed, or if a process does not exit.
    pub async fn close(self) -> Result<()> {
        match self {
            Clients::InProcess(client) => client.close().await,
            Clients::Processes(processes) => {
                for process in processes {
                    process.exit().await?;
                }
                Ok(())
            }
        }
    }
}
