//! [`Crontab`]: reads the files of cronie, Debian's cron and supercronic, and gives each job its key.
//!
//! The fuzzer compiles this module alone, so it uses no other part of the command.

mod command;
mod encoding;
mod options;
mod pitfalls;
mod reader;
mod shell;
mod times;
mod variables;

pub(crate) use command::Machine;
pub(crate) use options::Options;
pub(crate) use variables::Variables;

use dlocks::Period;
use std::collections::hash_map::{Entry, HashMap};
use std::ffi::OsString;

/// The keys of all jobs begin with this text.
pub(crate) const KEYS: &str = "cron/";
pub(crate) const MOST_BYTES: usize = 1 << 20;

#[derive(Debug, Default)]
pub(crate) struct Crontab {
    /// In the order of their first lines.
    pub(crate) jobs: Vec<CronJob>,
    pub(crate) warnings: Vec<Remark>,
}

/// A warning or a refusal. Its text has at most the first word of a command, because the rest may be secret.
#[derive(Debug)]
pub(crate) struct Remark {
    /// Counted from 1.
    pub(crate) line: usize,
    pub(crate) text: String,
}

/// All lines that have one key.
#[derive(Debug)]
pub(crate) struct CronJob {
    pub(crate) key: String,
    /// The number of the first line.
    pub(crate) line: usize,
    /// The schedule of each line. Empty for `@reboot`.
    pub(crate) schedules: Vec<Period>,
    pub(crate) command: OsString,
    pub(crate) variables: Variables,
    pub(crate) options: Options,
}

impl Crontab {
    /// # Errors
    /// One remark for each line that is wrong or ambiguous.
    pub(crate) fn parse(bytes: &[u8], machine: &Machine) -> Result<Self, Vec<Remark>> {
        let reader::Lines { jobs: lines, warnings, mut refusals } = reader::read(bytes, machine);
        let mut jobs: Vec<CronJob> = Vec::new();
        let mut places = HashMap::new();
        for line in lines {
            match places.entry(line.key.clone()) {
                Entry::Vacant(place) => {
                    place.insert(jobs.len());
                    jobs.push(line);
                }
                Entry::Occupied(place) => refusals.extend(jobs[*place.get()].join(line).err()),
            }
        }
        refusals.sort_by_key(|refusal| refusal.line);
        if refusals.is_empty() { Ok(Self { jobs, warnings }) } else { Err(refusals) }
    }
}

impl CronJob {
    /// Whether each replica runs this job, without the store.
    pub(crate) fn is_local(&self) -> bool {
        self.options.is_everywhere || self.schedules.is_empty()
    }

    /// Adds the schedule of a later line with the same key.
    fn join(&mut self, later: Self) -> Result<(), Remark> {
        let difference = if self.command != later.command {
            "but another command"
        } else if !self.variables.are_like(&later.variables) {
            "but other variables"
        } else if self.options != later.options {
            "but other options"
        } else if later.schedules.iter().all(|schedule| self.schedules.contains(schedule)) {
            "and the same schedule"
        } else {
            self.schedules.extend(later.schedules);
            return Ok(());
        };
        let text = format!(
            "this job has the key {} like line {}, {difference}; give each its own name, with `# dlock: name=NAME` \
             above it",
            self.key, self.line
        );
        Err(Remark { line: later.line, text })
    }
}

/// Splits off the first word. As in cron, only spaces and tabs separate words.
fn first_word(text: &str) -> (&str, &str) {
    let (word, rest) = text.split_once(BLANKS).unwrap_or((text, ""));
    (word, rest.trim_start_matches(BLANKS))
}

const BLANKS: [char; 2] = [' ', '\t'];

/// Quotes a word for a message, and shortens it.
fn shown(word: &str) -> String {
    let short: String = word.chars().take(40).collect();
    format!("{short:?}")
}
