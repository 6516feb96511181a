//! Separate clients compete for one key. Besides the rate, the results show how the unluckiest client fared.

mod comparison;
mod outcome;
#[cfg(feature = "plots")]
mod plot;
mod schedule;

pub use comparison::{Comparison, markdown};
pub use outcome::Outcome;
#[cfg(feature = "plots")]
pub use plot::plot;

use crate::sample::{Sample, now};
use crate::subject::{Client, Result, Subject};
use futures_util::future::try_join_all;
use schedule::Schedule;
use serde::{Deserialize, Serialize};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::task::JoinSet;

/// More simultaneous logins would overflow the listen queue of a server.
const LOGINS_AT_ONCE: usize = 8;
/// A run that takes longer has a client that will never get the lock.
const TIME_LIMIT: Duration = Duration::from_secs(180);

/// Clients with connections of their own that acquire one key in a loop.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contention {
    /// The number of clients.
    pub clients: u32,
    /// How long a client holds the lock.
    pub hold: Duration,
}

impl Contention {
    /// Connects the clients, warms them up, measures them and closes them.
    ///
    /// # Errors
    /// Returns the first error of any client.
    pub async fn run(self, subject: &dyn Subject, key: &str) -> Result<Outcome> {
        let run = async {
            // The first client may have to create a table.
            let mut clients = vec![connect(subject, key, 0).await?];
            let others: Vec<u32> = (1..self.clients).collect();
            for numbers in others.chunks(LOGINS_AT_ONCE) {
                clients.extend(try_join_all(numbers.iter().map(|number| connect(subject, key, *number))).await?);
            }
            let outcome = self.compete(&clients, key).await?;
            try_join_all(clients.iter().map(|client| client.close())).await?;
            Ok(outcome)
        };
        tokio::time::timeout(TIME_LIMIT, run)
            .await
            .map_err(|_| format!("a client still waited after {TIME_LIMIT:?}"))?
    }

    async fn compete(self, clients: &[Arc<dyn Client>], key: &str) -> Result<Outcome> {
        let schedule = Arc::new(Mutex::new(Schedule::new(self, now())));
        let mut tasks = JoinSet::new();
        for (task, client) in (0..).zip(clients) {
            tasks.spawn(take_turns(task, client.clone(), key.to_owned(), schedule.clone()));
        }
        let mut samples = Vec::new();
        while let Some(of_client) = tasks.join_next().await {
            samples.extend(of_client??);
        }
        let measured = schedule.lock().unwrap_or_else(PoisonError::into_inner).measured();
        let (from, until) = measured.ok_or("the run had no clients")?;
        Ok(Outcome::new(self.clients, &mut samples, from, until))
    }
}

/// Connects a client. It locks a key of its own once, because some clients connect only at their first request.
async fn connect(subject: &dyn Subject, key: &str, number: u32) -> Result<Arc<dyn Client>> {
    let client = subject.client().await?;
    client.acquire(&format!("{key}-{number}")).await?.release().await?;
    Ok(client)
}

async fn take_turns(
    task: u32,
    client: Arc<dyn Client>,
    key: String,
    schedule: Arc<Mutex<Schedule>>,
) -> Result<Vec<Sample>> {
    let mut samples = Vec::new();
    loop {
        let requested = now();
        let lock = client.acquire(&key).await?;
        let acquired = now();
        let hold = schedule.lock().unwrap_or_else(PoisonError::into_inner).begin_turn(acquired);
        if let Some(hold) = hold.filter(|hold| !hold.is_zero()) {
            // The timer of tokio rounds up to milliseconds, which would turn 5 ms into 6.
            tokio::task::spawn_blocking(move || std::thread::sleep(hold)).await?;
        }
        let release_started = now();
        lock.release().await?;
        samples.push(Sample { task, requested, acquired, release_started, released: now() });
        if hold.is_none() {
            return Ok(samples);
        }
    }
}
