//! [`Rival`]: a lock that takes part in a comparison.

use super::Loops;
use super::program::Program;
use super::tasks::Tasks;
use crate::setup::dlock;
use dlock_bench::{Result, Subject};
use std::path::Path;
use tokio::process::Command;

pub(crate) const DLOCK: Rival = Rival::rust("dlock", |url, _| Box::new(dlock(url)));

/// Takes the URL, and the number of tasks of each client.
pub(crate) type AtUrl = fn(&str, u32) -> Box<dyn Subject>;

/// The locks that people use on a store if they don't use dlock.
pub(crate) struct Rivals {
    pub(crate) store: &'static str,
    /// For clients with one task each. The table of all holds and numbers of clients shows the last lock.
    pub(crate) one_key: &'static [Rival],
    /// For clients with many tasks.
    pub(crate) many_keys: &'static [Rival],
    /// For holds so short that the round trip does not limit the rate.
    pub(crate) short_holds: &'static [Rival],
    /// The overview shows this many locks from the front of the first two lists.
    pub(crate) in_overview: usize,
}

#[derive(Clone, Copy)]
pub(crate) struct Rival {
    pub(crate) name: &'static str,
    language: Language,
}

/// The text is the argument that selects the lock in its program.
#[derive(Clone, Copy)]
enum Language {
    Rust(AtUrl),
    Go(&'static str),
    Java(&'static str),
}

impl Rival {
    pub(crate) const fn rust(name: &'static str, subject: AtUrl) -> Self {
        Self { name, language: Language::Rust(subject) }
    }

    pub(crate) const fn go(name: &'static str, argument: &'static str) -> Self {
        Self { name, language: Language::Go(argument) }
    }

    pub(crate) const fn java(name: &'static str, argument: &'static str) -> Self {
        Self { name, language: Language::Java(argument) }
    }

    pub(crate) fn is_rust(&self) -> bool {
        matches!(self.language, Language::Rust(_))
    }

    pub(crate) fn is_java(&self) -> bool {
        matches!(self.language, Language::Java(_))
    }

    pub(super) fn loops(&self, peers: &Path) -> Result<Box<dyn Loops>> {
        Ok(match self.language {
            Language::Rust(subject) => Box::new(Tasks::new(subject)),
            Language::Go(lock) => Box::new(Program::spawn(Command::new(peers.join("go-peer")).arg(lock))?),
            Language::Java(lock) => {
                let jar = peers.join("java-peer.jar");
                Box::new(Program::spawn(Command::new("java").args(["-XX:+UseParallelGC", "-jar"]).arg(jar).arg(lock))?)
            }
        })
    }
}
