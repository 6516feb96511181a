//! [`Plan`]: the checked options of `dlock run`. They say what to take, and how to run the command.

use crate::cli::{JobArgs, RunArgs, StoreArgs, WaitArgs};
use crate::exit::{Failure, USAGE, print_message};
use crate::supervisor::{Linger, Settings};
use crate::{keys, store, text};
use dlocks::{Lock, Locks, Period, Ticket};
use std::ffi::{OsStr, OsString};
use std::path::Path;
use std::time::Duration;

pub(super) struct Plan {
    pub(super) target: Target,
    pub(super) label: String,
    pub(super) ttl: Option<Duration>,
    pub(super) max_hold: Option<Duration>,
    pub(super) at_least: Option<AtLeast>,
    mode: Mode,
    /// The program to run, and its arguments.
    pub(super) command: Vec<OsString>,
    grace: Option<Duration>,
    pub(super) linger: Linger,
    signal_all: bool,
    pub(super) skip_code: u8,
    pub(super) verbose: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Exclusive,
    Shared,
    Permits(u32),
}

pub(super) enum Target {
    Ticket(Ticket),
    Keys(Box<Keys>),
}

pub(super) struct Keys {
    pub(super) names: Vec<String>,
    /// Whether one of the locks is enough.
    pub(super) is_any: bool,
    pub(super) limit: WaitArgs,
    pub(super) recording: Option<Recording>,
    /// An option that works only if this command takes and releases the lock itself.
    pub(super) needing_own_lock: Option<&'static str>,
}

/// How the run goes into a job's history.
pub(super) struct Recording {
    pub(super) repeat: Repeat,
    pub(super) attempts: Option<u32>,
    pub(super) is_forced: bool,
    pub(super) has_max_hold_from_history: bool,
}

pub(super) enum Repeat {
    OncePer(Period),
    OnceFor(String),
    Always,
}

#[derive(Clone, Copy)]
pub(super) struct AtLeast {
    pub(super) time: Duration,
    pub(super) exits_early: bool,
    pub(super) releases_on_failure: bool,
}

impl Plan {
    pub(super) fn new(store: &StoreArgs, args: &RunArgs) -> Result<Self, Failure> {
        check(args)?;
        let target = Target::new(args)?;
        let command = args.command();
        let label_of_url = store::url(store)?.param("label").map(str::to_owned);
        let at_least =
            |time| AtLeast { time, exits_early: args.exit_early, releases_on_failure: args.release_on_failure };
        Ok(Self {
            target,
            label: args.label.clone().or(label_of_url).unwrap_or_else(|| default_label(&command)),
            ttl: args.ttl,
            max_hold: args.max_hold,
            at_least: args.at_least.map(at_least),
            mode: match args.permits {
                Some(limit) => Mode::Permits(limit),
                None if args.shared => Mode::Shared,
                None => Mode::Exclusive,
            },
            command,
            grace: args.grace,
            linger: args.linger.map_or_else(Linger::usual, Linger::exactly),
            signal_all: args.signal_all,
            skip_code: args.skip_code,
            verbose: args.verbose,
        })
    }

    pub(super) fn has_ticket(&self) -> bool {
        matches!(self.target, Target::Ticket(_))
    }

    /// Whether the command is a job with a period or an id.
    pub(super) fn succeeds_once(&self) -> bool {
        let Target::Keys(keys) = &self.target else { return false };
        keys.recording.as_ref().is_some_and(|recording| !matches!(recording.repeat, Repeat::Always))
    }

    /// Whether the command is a job with an id.
    pub(super) fn has_id(&self) -> bool {
        let Target::Keys(keys) = &self.target else { return false };
        keys.recording.as_ref().is_some_and(|recording| matches!(recording.repeat, Repeat::OnceFor(_)))
    }

    /// Whether a skipped run is worth no message.
    pub(super) fn is_quiet(&self) -> bool {
        self.skip_code == 0 && !self.verbose
    }

    /// The time of `--at-least`, if the store keeps the lock after the job. It then shows a finished job, and no
    /// holder.
    pub(super) fn parked_for(&self, locks: &Locks) -> Option<Duration> {
        let AtLeast { time, exits_early, .. } = self.at_least?;
        let fits = self.mode == Mode::Exclusive && time <= locks.capabilities().ttl.max;
        if locks.backend().can_park() && (exits_early || fits) { Some(time) } else { None }
    }

    pub(super) fn lock(&self, locks: &Locks, key: &str) -> Lock {
        let mut lock = match self.mode {
            Mode::Shared => locks.lock(key).shared(),
            Mode::Permits(limit) => locks.lock(key).permits(limit),
            Mode::Exclusive => locks.lock(key),
        };
        if let Some(ttl) = self.ttl {
            lock = lock.ttl(ttl);
        }
        if let Some(limit) = self.max_hold {
            lock = lock.max_hold(limit);
        }
        if let Some(least) = self.parked_for(locks) {
            lock = lock.at_least(least);
        }
        lock
    }

    /// The shortest limit for which `--grace` is not too long.
    pub(super) fn shortest_max_hold(&self) -> Duration {
        self.grace.unwrap_or_default().saturating_mul(3)
    }

    /// Checks `--grace` against the times of the hold, which depend on the store. Returns the supervisor's settings.
    pub(super) fn settings(&self, ttl: Duration, max_hold: Option<Duration>) -> Result<Settings, Failure> {
        let longest = max_hold.map_or(ttl, |limit| limit.min(ttl));
        let usual = Settings::for_hold_of(longest);
        let grace = self.grace.unwrap_or(usual.grace);
        if longest < self.shortest_max_hold() {
            let option = if longest < ttl { "--max-hold" } else { "the TTL" };
            let grace = text::duration(grace);
            let limit = text::duration(longest / 3);
            let message = format!(
                "--grace {grace} is more than a third of {option}; write at most {limit}, or a longer --ttl or \
                 --max-hold"
            );
            return Err(Failure::new(USAGE, message));
        }
        Ok(Settings { grace, linger: self.linger, signal_all: self.signal_all, ..usual })
    }
}

impl Target {
    fn new(args: &RunArgs) -> Result<Self, Failure> {
        if let Some(ticket) = args.ticket() {
            let ticket = keys::parse_ticket(ticket).map_err(|message| Failure::new(USAGE, message))?;
            check_for_ticket(args)?;
            return Ok(Self::Ticket(ticket));
        }
        keys::check(&args.keys, args.any || args.all)?;
        Ok(Self::Keys(Box::new(Keys {
            names: args.keys.clone(),
            is_any: args.any,
            limit: args.limit,
            recording: Recording::of(&args.job)?,
            needing_own_lock: needing_own_lock(args),
        })))
    }
}

impl Recording {
    /// `None` unless the user wants the run recorded.
    fn of(args: &JobArgs) -> Result<Option<Self>, Failure> {
        let repeat = match (args.period().map_err(Failure::usage)?, &args.once_for) {
            (Some(period), _) => Repeat::OncePer(period),
            (None, Some(id)) => Repeat::OnceFor(id.clone()),
            (None, None) if args.history => Repeat::Always,
            (None, None) => return Ok(None),
        };
        Ok(Some(Self {
            repeat,
            attempts: args.attempts,
            is_forced: args.force,
            has_max_hold_from_history: args.max_hold_from_history,
        }))
    }
}

/// Refuses or warns about options that can't do what the user evidently wants.
fn check(args: &RunArgs) -> Result<(), Failure> {
    if args.max_hold.is_some_and(|limit| limit.is_zero()) {
        return Err(Failure::new(USAGE, "--max-hold must be longer than 0s"));
    }
    if args.max_hold.is_some_and(|limit| args.at_least.is_some_and(|least| least >= limit)) {
        return Err(Failure::new(USAGE, "--max-hold must be longer than --at-least"));
    }
    let outwaits = |least: Duration| !args.limit.try_once && args.limit.wait.is_none_or(|wait| wait >= least);
    if !args.any && args.at_least.is_some_and(|least| !least.is_zero() && outwaits(least)) {
        print_message(
            "with --at-least but without --try, every machine waits for its turn and then runs the command; add --try \
             to run it once",
        );
    }
    Ok(())
}

fn needing_own_lock(args: &RunArgs) -> Option<&'static str> {
    first_given([
        (args.at_least.is_some(), "--at-least"),
        (args.job.once_per.is_some(), "--once-per"),
        (args.job.once_for.is_some(), "--once-for"),
        (args.job.history, "--history"),
    ])
}

fn check_for_ticket(args: &RunArgs) -> Result<(), Failure> {
    let of_the_holder = [(args.shared, "--shared"), (args.permits.is_some(), "--permits")];
    if let Some(option) = first_given(of_the_holder).or(needing_own_lock(args)) {
        let message = format!("{option} has no meaning with a ticket, whose lock is already held; leave it out");
        return Err(Failure::new(USAGE, message));
    }
    if args.ttl.is_some_and(|ttl| ttl > Ticket::STEP_TTL) {
        let longest = text::duration(Ticket::STEP_TTL);
        let message = format!(
            "with a ticket, --ttl is at most {longest}; `dlock renew TICKET --for DURATION` extends the ticket"
        );
        return Err(Failure::new(USAGE, message));
    }
    args.ttl.map(dlocks::Ttl::new).transpose().map(drop).map_err(Failure::usage)
}

fn first_given(options: impl IntoIterator<Item = (bool, &'static str)>) -> Option<&'static str> {
    options.into_iter().find_map(|(is_given, option)| is_given.then_some(option))
}

/// The label does not contain the command's arguments, because they may be secret.
fn default_label(command: &[OsString]) -> String {
    let host = rustix::system::uname();
    let program = command.first().map(|word| program_name(word)).unwrap_or_default();
    format!("{} pid {} {program}", host.nodename().to_string_lossy(), std::process::id())
}

/// The word may be a whole command line that was quoted by mistake. Only a file's own path may have any character.
fn program_name(word: &OsStr) -> String {
    let is_in_path = |c: char| c.is_alphanumeric() || "/._-+~".contains(c);
    let text = word.to_string_lossy();
    let path =
        if Path::new(word).is_file() { &*text } else { text.split(|c| !is_in_path(c)).next().unwrap_or_default() };
    let name = path.rsplit('/').next().unwrap_or_default();
    name.split([' ', '=']).next().unwrap_or_default().to_owned()
}
