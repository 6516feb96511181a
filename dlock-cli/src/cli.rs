//! The command line.

use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Run a command under a distributed lock, and see who holds which lock.
#[derive(Debug, Parser)]
#[command(name = "dlock", version, max_term_width = 100, after_help = EXIT_CODES)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

const EXIT_CODES: &str = "\
Exit status:
  0-255  the exit status of CMD; 128+N if signal N ended it
  64     wrong usage, key or TTL
  69     the store is down, or can't serve requests now
  70     a check failed, or something unexpected happened
  75     others hold the lock (`run` returns --skip-code instead)
  76     the lock was lost while CMD ran
  78     the store is not set up: its URL, credentials, rights or table
  126    CMD can't be executed
  127    CMD was not found";

const ENVIRONMENT: &str = "\
CMD finds these variables in its environment:
  DLOCK_KEY          the lock's key
  DLOCK_TOKEN        the fencing token, which grows with each holder
  DLOCK_FENCE_FLOOR  the token that a holder with --shared or --permits compares instead
  DLOCK_HOLDER       the holder's id, as `dlock show` prints it";

/// Options that select the store.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Store")]
pub(crate) struct StoreArgs {
    /// The store, for example redis://host:6379 or local:/path/locks.db [default: a file in your state folder]
    #[arg(long, global = true, env = "DLOCK_URL", hide_env_values = true, value_name = "URL")]
    pub(crate) url: Option<String>,
    /// Read the URL from this file, to keep its password out of the command line and CMD's environment
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) url_file: Option<PathBuf>,
    /// The prefix of all keys: with `billing`, the key `x` is `billing/x` in the store
    #[arg(long, global = true, value_name = "PREFIX")]
    pub(crate) prefix: Option<String>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lock
    #[command(after_help = format!("{ENVIRONMENT}\n\n{EXIT_CODES}"))]
    Run(RunArgs),
    /// List all locks that have a holder or a waiter
    Ls {
        /// List only locks whose key starts with this prefix
        #[arg(default_value = "", value_name = "PREFIX", id = "begin")]
        begin: String,
        /// Print JSON, one lock per line
        #[arg(long)]
        json: bool,
    },
    /// Show who holds a lock and who waits for it
    Show {
        /// The lock's key
        key: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
        /// Print nothing; the exit status is 0 if the lock is held, and 1 if it is free
        #[arg(short, long, conflicts_with = "json")]
        quiet: bool,
    },
    /// Take a lock away from its holder; the holder may keep working until its next renewal fails
    Break {
        /// The lock's key
        key: String,
        /// Remove only the holder or waiter with this id, as `dlock show` prints it
        #[arg(long, value_name = "ID", conflicts_with = "token")]
        holder: Option<String>,
        /// Remove only the holder with this fencing token
        #[arg(long)]
        token: Option<u64>,
    },
    /// Create or update the table that the store needs for locks; safe to run more than once
    Init,
    /// Run the conformance tests against a live store
    Check {
        /// Run only tests whose name contains this text
        #[arg(default_value = "")]
        filter: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Benchmark locks on a live store
    Bench {
        /// Measure for only a few seconds
        #[arg(long)]
        quick: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Print the completion script for a shell
    Completions {
        /// The shell
        shell: Shell,
    },
    #[cfg(unix)]
    #[command(name = "__supervisor", hide = true)]
    Supervisor(SupervisorArgs),
    #[cfg(unix)]
    #[command(name = "__launcher", hide = true)]
    Launcher {
        #[arg(required = true, last = true)]
        command: Vec<OsString>,
    },
}

#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    /// Give up at once if another client holds the lock
    #[arg(short = 'n', long = "try", conflicts_with = "wait")]
    pub(crate) try_once: bool,
    /// How long to wait for the lock, including during store outages, for example 30s or 5m [default: wait indefinitely, but fail if
    /// the store is down]
    #[arg(short, long, value_parser = duration, value_name = "DURATION")]
    pub(crate) wait: Option<Duration>,
    /// The exit status if another client holds the lock; if N is 0, `dlock` prints no message
    #[arg(long, value_name = "N", default_value_t = crate::exit::HELD_BY_OTHERS)]
    pub(crate) skip_code: u8,
    /// How long the store keeps the lock if this machine stops responding [default: 30s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) ttl: Option<Duration>,
    /// Share the lock with other holders that use --shared
    #[arg(short, long, conflicts_with = "permits")]
    pub(crate) shared: bool,
    /// Let up to N holders hold the lock at the same time
    #[arg(long, value_name = "N")]
    pub(crate) permits: Option<u32>,
    /// Keep the lock for at least this long after CMD has started, even if CMD ends earlier
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) at_least: Option<Duration>,
    /// Hold the lock for at most this long; shortly before the limit, CMD gets SIGTERM, and then SIGKILL (see --grace)
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) max_hold: Option<Duration>,
    /// Time between SIGTERM and SIGKILL when the lock is about to be lost; at most a third of both --ttl and --max-hold [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) grace: Option<Duration>,
    /// Log every store error, including those that are retried [default: log failed renewals only]
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// The name that other users see for this holder [default: host, process id and program]
    #[arg(long)]
    pub(crate) label: Option<String>,
    /// The lock's key
    pub(crate) key: String,
    /// The command and its arguments, after --
    #[arg(required = true, last = true, value_name = "CMD")]
    pub(crate) command: Vec<OsString>,
}

/// The supervisor's command-line arguments. All other settings are sent through a socket.
#[derive(Args, Debug)]
pub(crate) struct SupervisorArgs {
    /// Milliseconds between SIGTERM and SIGKILL
    pub(crate) grace: u64,
    #[arg(required = true, last = true)]
    pub(crate) command: Vec<OsString>,
}

fn duration(text: &str) -> Result<Duration, String> {
    // A number without a unit means seconds, as in timeout(1) and flock(1).
    if let Ok(seconds) = text.parse() {
        return Ok(Duration::from_secs(seconds));
    }
    humantime::parse_duration(text).map_err(|error| format!("{error}; write a duration such as 30s or 5m"))
}
