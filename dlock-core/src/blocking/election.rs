//! Elections without an async runtime.

use super::{Items, LockGuard, Locks, block_on};
use crate::api::body::{never, on_this_thread};
use crate::api::spans;
use crate::client::runtime::ClientRuntime;
use crate::patterns::election::{Term, log_resignation};
use crate::{Held, Leader, Result};
use std::fmt;
use std::ops::Deref;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::time::Duration;

impl Locks {
    /// See [`crate::Locks::election`].
    pub fn election(&self, key: impl Into<String>) -> Election {
        Election { election: self.0.election(key), runtime: self.0.runtime().clone() }
    }
}

/// An election, for candidates and for observers: see [`crate::Election`].
#[derive(Clone, Debug)]
#[must_use = "an `Election` does nothing until you campaign or observe"]
#[non_exhaustive]
pub struct Election {
    election: crate::Election,
    runtime: ClientRuntime,
}

impl Election {
    /// See [`crate::Election::ttl`].
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { election: self.election.ttl(ttl), ..self }
    }

    /// See [`crate::Election::margin`].
    pub fn margin(self, margin: Duration) -> Self {
        Self { election: self.election.margin(margin), ..self }
    }

    /// See [`crate::Election::max_hold`].
    pub fn max_hold(self, limit: Duration) -> Self {
        Self { election: self.election.max_hold(limit), ..self }
    }

    /// See [`crate::Election::poll_every`].
    pub fn poll_every(self, interval: Duration) -> Self {
        Self { election: self.election.poll_every(interval), ..self }
    }

    /// Waits until this candidate is the leader.
    ///
    /// # Errors
    /// The same errors as [`crate::Election::campaign`].
    pub fn campaign(&self, address: impl Into<String>) -> Result<Leadership> {
        let leadership = block_on(&self.runtime, self.election.campaign(address.into()))?;
        Ok(Leadership { guard: LockGuard::new(leadership.0), _term: leadership.1 })
    }

    /// Campaigns, runs `body`, and resigns. If the lease was lost before `body` returned, the candidate campaigns
    /// again.
    ///
    /// Nothing can stop `body`, so it must return as soon as [`Held::is_valid`] is `false`. To lead in the background,
    /// call this method in a thread:
    ///
    /// ```
    /// # use std::sync::atomic::{AtomicBool, Ordering};
    /// # let locks = dlock_core::blocking::Locks::new(dlock_core::memory::Memory::new())?;
    /// static IS_SHUTTING_DOWN: AtomicBool = AtomicBool::new(false);
    ///
    /// let election = locks.election("scheduler");
    /// let candidate = std::thread::spawn(move || {
    ///     election.run("10.0.0.7:8080", |held| {
    ///         while held.is_valid() && !IS_SHUTTING_DOWN.load(Ordering::Relaxed) {
    ///             process_batch(); // may block
    ///         }
    ///     })
    /// });
    /// # candidate.join().unwrap()?;
    /// # fn process_batch() { IS_SHUTTING_DOWN.store(true, Ordering::Relaxed) }
    /// # Ok::<(), dlock_core::Error>(())
    /// ```
    ///
    /// # Errors
    /// The same errors as [`crate::Election::campaign`].
    pub fn run<T>(&self, address: impl Into<String>, mut body: impl FnMut(Held) -> T) -> Result<T> {
        let address = address.into();
        loop {
            let term = self.campaign(&address)?;
            let span = spans::term(&term);
            let output =
                catch_unwind(AssertUnwindSafe(|| span.in_scope(|| on_this_thread(&mut body, term.held(), never))));
            spans::end_work(span, &term, output.is_err());
            let output = output.unwrap_or_else(|panic| resume_unwind(panic));
            if term.is_valid() {
                log_resignation(term.resign());
                return Ok(output);
            }
        }
    }

    /// Reads who leads.
    ///
    /// # Errors
    /// The same errors as [`crate::Election::leader`].
    pub fn leader(&self) -> Result<Option<Leader>> {
        let election = self.election.clone();
        block_on(&self.runtime, async move { election.leader().await })
    }

    /// See [`crate::Election::changes`].
    pub fn changes(&self) -> Changes {
        Changes(Items { runtime: self.runtime.clone(), rest: Some(self.election.changes()) })
    }
}

/// The iterator of [`Election::changes`].
#[non_exhaustive]
pub struct Changes(Items<Option<Leader>>);

impl Iterator for Changes {
    type Item = Result<Option<Leader>>;

    fn next(&mut self) -> Option<Self::Item> {
        self.0.next()
    }
}

impl fmt::Debug for Changes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Changes").finish_non_exhaustive()
    }
}

/// The term of a leader. Dropping this value resigns, and waits for the store's response.
#[derive(Debug)]
#[must_use = "dropping this value resigns"]
#[non_exhaustive]
pub struct Leadership {
    guard: LockGuard,
    _term: Term,
}

impl Leadership {
    /// Lets the next candidate lead.
    ///
    /// # Errors
    /// The same errors as [`crate::Leadership::resign`].
    pub fn resign(self) -> Result<()> {
        self.guard.release()
    }
}

impl Deref for Leadership {
    type Target = LockGuard;

    fn deref(&self) -> &LockGuard {
        &self.guard
    }
}
