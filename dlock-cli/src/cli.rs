//! The command line.

use crate::context::Context;
use crate::help;
use clap::parser::ValueSource;
use clap::{ArgAction, ArgGroup, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use dlocks::{Period, Registry, Ticket};
use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

/// Run a command under a distributed lock, and see who holds which lock.
#[derive(Debug, Parser)]
#[command(name = "dlock", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(flatten)]
    pub(crate) store: StoreArgs,
    #[command(subcommand)]
    pub(crate) command: Command,
}

impl Cli {
    /// The command line, with the help about the stores of `registry`.
    pub(crate) fn described(registry: &Registry) -> clap::Command {
        let mut command = Self::command();
        if !cfg!(feature = "local") {
            command = command.mut_arg("url", |url| url.help("The store; `dlock --help` lists the forms of its URL"));
        }
        // `run` gets its own copies of the global options, so that its short help can leave some out. `cron` describes
        // them in its own words.
        let globals: Vec<_> = command.get_arguments().cloned().collect();
        command = command.mut_subcommands(|subcommand| match subcommand.get_name() {
            "run" => help::with_usual_options_first(subcommand.args(&globals)),
            "cron" => subcommand.args(globals.iter().cloned().map(help::for_cron)),
            _ => subcommand,
        });
        command.long_version(&*help::version(registry).leak()).after_help(help::overview(registry))
    }

    /// Without `--any` or `--all`, a second word is no key: in `dlock run k git checkout -- file`, it belongs to the
    /// command.
    pub(crate) fn read(registry: &Registry) -> Result<Self, clap::Error> {
        let mut command = Self::described(registry);
        if !std::env::args_os().take_while(|word| word != "--").any(|word| word == "--any" || word == "--all") {
            let one_key = |argument: clap::Arg| match argument.get_id().as_str() {
                "keys" => argument.num_args(1).action(ArgAction::Set),
                _ => argument,
            };
            command = command.mut_subcommands(|subcommand| subcommand.mut_args(one_key));
        }
        if !std::env::args_os().any(|word| word == "--help" || word == "help") {
            command = command.override_help(help::SHORT);
        }
        let matches = command.try_get_matches()?;
        let mut cli = Self::from_arg_matches(&matches)?;
        cli.store.is_url_on_command_line = matches.value_source("url") == Some(ValueSource::CommandLine);
        Ok(cli)
    }

    /// The values of the options and arguments that take a URL.
    #[cfg(unix)]
    pub(crate) fn urls(&self) -> Vec<&str> {
        let mut urls = Vec::from_iter(self.store.url.as_deref());
        if let Command::Move(args) = &self.command {
            urls.extend([&args.old, &args.new].into_iter().filter_map(Option::as_deref));
        }
        urls
    }
}

/// Options that select the store.
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Store")]
pub(crate) struct StoreArgs {
    /// The store, for example redis://host:6379 or local:/path/locks.db; local: alone is your private file on this
    /// machine
    #[arg(long, global = true, env = "DLOCK_URL", hide_env_values = true, value_name = "URL")]
    pub(crate) url: Option<String>,
    /// Read the URL from this file, to keep its password out of CMD's environment [env: DLOCK_URL_FILE]
    #[arg(long, global = true, value_name = "FILE")]
    pub(crate) url_file: Option<PathBuf>,
    /// The prefix of all keys: with `billing`, the key `x` is `billing/x` in the store
    #[arg(long, global = true, value_name = "PREFIX")]
    pub(crate) prefix: Option<String>,
    #[arg(skip)]
    pub(crate) is_url_on_command_line: bool,
    #[arg(skip)]
    pub(crate) context: Context,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a command while holding a lock
    #[command(override_usage = help::RUN_USAGE, before_help = help::RUN_EXAMPLES)]
    #[command(after_help = help::RUN_SEE_MORE, after_long_help = help::run())]
    Run(Box<RunArgs>),
    /// Run a crontab across replicas, each entry on one replica
    #[command(after_help = help::CRON)]
    Cron(CronArgs),
    /// Acquire a lock for a pipeline and print its ticket
    #[command(after_help = help::TICKETS)]
    Acquire(AcquireArgs),
    /// Set a new expiry time for a ticket
    #[command(after_help = help::TICKETS)]
    Renew {
        /// The text that `dlock acquire` has printed
        ticket: String,
        /// How long the lock stays held from now, up to 24h
        #[arg(long = "for", alias = "ttl", value_parser = duration, value_name = "DURATION")]
        time: Duration,
        /// How long to retry if the store is down [default: 30s]
        #[arg(short, long, visible_alias = "timeout", value_parser = duration, value_name = "DURATION")]
        wait: Option<Duration>,
    },
    /// Stop a ticket's running steps and release its lock
    #[command(after_help = help::TICKETS)]
    Release {
        /// The text that `dlock acquire` has printed
        ticket: String,
        /// How long to wait for the store, and for running steps to stop [default: 30s for the store, no limit for the
        /// steps]
        #[arg(short, long, visible_alias = "timeout", value_parser = duration, value_name = "DURATION")]
        wait: Option<Duration>,
    },
    /// List locks that have holders or waiters
    Ls {
        /// List only locks whose key starts with this prefix
        #[arg(default_value = "", value_name = "PREFIX", id = "begin")]
        begin: String,
        /// Print JSON, one lock per line
        #[arg(long)]
        json: bool,
    },
    /// Show each job's last result and next run
    Jobs {
        /// Show only jobs whose key starts with this prefix, and the last runs of the job with exactly this key
        #[arg(default_value = "", value_name = "PREFIX", id = "begin")]
        begin: String,
        /// Print JSON, one job per line
        #[arg(long)]
        json: bool,
    },
    /// Pause a job on all machines
    ///
    /// No new run starts, but a run in progress finishes.
    Pause(PauseArgs),
    /// Resume a paused job
    ///
    /// Runs that were scheduled during the pause are skipped.
    Resume {
        /// The job's key
        key: String,
    },
    /// Retry a job's failed or missed run
    ///
    /// Resets the attempts of the current period, and of each --once-for id, unless it has succeeded.
    Retry {
        /// The job's key
        key: String,
    },
    /// Delete a job's run history
    ///
    /// Afterwards, the job is neither done nor overdue.
    Forget {
        /// The job's key
        key: String,
    },
    /// Show which replica owns which shard
    #[command(after_help = help::SHARDS)]
    Shards {
        /// The key that the program passes to `locks.shards` [default: list all fleets]
        key: Option<String>,
        /// Print JSON, one fleet per line
        #[arg(long)]
        json: bool,
    },
    /// Show a lock's holders and waiters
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
    /// Force-release a lock
    ///
    /// The holder may keep working until its next renewal fails.
    Break {
        /// The lock's key
        key: String,
        /// Remove only the holder or waiter with this id, as `dlock show` prints it
        #[arg(long, value_name = "ID", conflicts_with = "token")]
        holder: Option<String>,
        /// Remove only the holder with this fencing token
        #[arg(long)]
        token: Option<u64>,
        /// Also delete another program's value, such as a cache entry or another library's lock
        #[arg(long)]
        force: bool,
    },
    /// List deadlocks between commands or scopes
    #[command(after_help = "Exit status: 0 no deadlock, 1 at least one")]
    Deadlocks {
        /// Print JSON, one cycle per line
        #[arg(long)]
        json: bool,
    },
    /// Migrate to another store without downtime
    ///
    /// Checks both stores, and prints the steps to follow.
    #[command(after_help = help::MOVE)]
    Move(MoveArgs),
    /// Serve lock and job metrics for Prometheus
    #[command(after_help = help::EXPORTER)]
    Exporter(ExporterArgs),
    /// Create or update the store's lock table
    ///
    /// It is safe to run this more than once.
    Init,
    /// Check that a store is configured safely
    ///
    /// Takes a few seconds.
    #[command(after_help = "Exit status: 0 safe, 1 a setting is risky, 69 the store is down, 78 unusable")]
    Doctor {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Run conformance tests on a live store (heavy load)
    ///
    /// Takes about a minute. For a quick test, use `dlock doctor`.
    Check {
        /// Run only tests whose name contains this text; those of notes:: and jobs:: leave data behind, and run only
        /// if named
        #[arg(default_value = "")]
        filter: String,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Benchmark locks on a live store (heavy load)
    #[command(after_help = help::BENCH)]
    Bench {
        /// Measure for only a few seconds
        #[arg(long)]
        quick: bool,
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Generate a shell completion script
    Completions {
        /// The shell
        shell: Shell,
    },
    /// Generate man pages
    Manual {
        /// The folder, for example /usr/local/share/man/man1
        folder: PathBuf,
    },
}

#[derive(Args, Debug)]
#[cfg_attr(not(unix), allow(dead_code))]
pub(crate) struct CronArgs {
    /// The crontab, or - for standard input
    pub(crate) file: PathBuf,
    /// Validate the file, and print each job's key, time zone and next scheduled time; runs nothing and needs no store
    #[arg(long)]
    pub(crate) check: bool,
    /// Prefix each line of a command's output with its job's key
    ///
    /// A line appears once it is complete. A final line without a newline gets one, and a line over 64 KiB is split.
    /// The key is repeated after a carriage return, so that a progress bar does not overwrite it.
    #[arg(long)]
    pub(crate) tag_output: bool,
}

#[derive(Args, Debug)]
pub(crate) struct PauseArgs {
    /// The job's key, as `dlock jobs` prints it
    pub(crate) key: String,
    /// Why the job is paused, for `dlock jobs`
    #[arg(long, value_name = "TEXT")]
    pub(crate) reason: Option<String>,
    /// End the pause after this long [default: wait for `dlock resume`]
    #[arg(long = "for", value_parser = duration, value_name = "DURATION", conflicts_with = "until")]
    pub(crate) time: Option<Duration>,
    /// End the pause at this time, such as '2030-01-31 08:00' (local) or 2030-01-31T08:00Z
    #[arg(long, value_name = "TIME")]
    pub(crate) until: Option<String>,
}

#[derive(Args, Debug)]
pub(crate) struct MoveArgs {
    /// The URL that the clients have now [default: both stores of a move: URL in DLOCK_URL]
    pub(crate) old: Option<String>,
    /// The URL of the new store
    pub(crate) new: Option<String>,
    /// Make the switch to the new store's fencing tokens; run this between the two rollouts
    #[arg(long)]
    pub(crate) switch: bool,
    /// With --switch: allow a second token_offset for the old store, because you are migrating a different application
    #[arg(long, requires = "switch")]
    pub(crate) separate: bool,
    /// With --switch: like --separate, but make the switch while running holders use only the old store, and
    /// refuse no client that has the old URL
    #[arg(long, requires = "switch")]
    pub(crate) force: bool,
    /// Print JSON with the URL of each step
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
#[cfg_attr(not(feature = "exporter"), allow(dead_code))]
pub(crate) struct ExporterArgs {
    /// Where to listen: PORT on loopback, HOST:PORT, or :PORT on all interfaces
    #[arg(long, alias = "web.listen-address", value_name = "ADDRESS", default_value = "127.0.0.1:9797")]
    pub(crate) listen: String,
    /// Read the store at most this often [default: 5s, longer with many locks on Redis, and 5m if the store charges
    /// for requests]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) interval: Option<Duration>,
    /// Count all keys that begin with this text as one group; may be repeated
    #[arg(long, value_name = "BEGINNING")]
    pub(crate) group: Vec<String>,
    /// The maximum number of automatic groups; the remaining keys are in the group `*`
    #[arg(long, value_name = "N", default_value_t = 100)]
    pub(crate) max_groups: u16,
    /// Report the key and client of the oldest holders and waiters, once they have held or waited this long
    #[arg(long, value_parser = duration, value_name = "DURATION", default_value = "1m")]
    pub(crate) name_after: Duration,
}

#[derive(Args, Debug)]
pub(crate) struct AcquireArgs {
    /// The lock's key, or several with --any
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<String>,
    /// Take the first of several locks that is free
    #[arg(long)]
    pub(crate) any: bool,
    /// How long the lock stays held unless it is renewed or released, up to 24h
    #[arg(long = "for", alias = "ttl", value_parser = duration, value_name = "DURATION")]
    pub(crate) time: Duration,
    #[command(flatten)]
    pub(crate) limit: WaitArgs,
    /// The name that other users see for this holder [default: host, process id and program]
    #[arg(long)]
    pub(crate) label: Option<String>,
    /// Print JSON with the ticket, the key and the fencing token
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Args, Debug)]
pub(crate) struct RunArgs {
    #[command(flatten)]
    pub(crate) limit: WaitArgs,
    /// The exit status if another client holds the lock; with 0, `dlock` also skips a busy lock or a finished job
    /// silently, unless something looks wrong
    #[arg(
        short = 'E',
        long,
        alias = "conflict-exit-code",
        value_name = "N",
        default_value_t = crate::exit::HELD_BY_OTHERS
    )]
    pub(crate) skip_code: u8,
    /// How long the store keeps the lock if this machine stops responding [default: 30s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) ttl: Option<Duration>,
    /// Share the lock with other holders that use --shared
    #[arg(short, long, conflicts_with = "permits")]
    pub(crate) shared: bool,
    /// Hold the lock alone; this is the default
    #[arg(short = 'x', short_alias = 'e', long, conflicts_with_all = ["shared", "permits"])]
    pub(crate) exclusive: bool,
    /// Let up to N holders hold the lock at the same time
    #[arg(long, value_name = "N")]
    pub(crate) permits: Option<u32>,
    /// Keep the lock for at least this long after CMD has started, even if CMD ends earlier; use it with --try
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) at_least: Option<Duration>,
    /// With --at-least: exit when CMD does, and let the store keep the lock; on ZooKeeper, `dlock` still waits
    #[arg(long, requires = "at_least", conflicts_with_all = ["shared", "permits"])]
    pub(crate) exit_early: bool,
    /// With --at-least: release the lock immediately if CMD fails, so that another machine can try
    #[arg(long, requires = "at_least")]
    pub(crate) release_on_failure: bool,
    /// Hold the lock for at most this long; shortly before the limit, CMD gets SIGTERM, and then SIGKILL (see --grace)
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) max_hold: Option<Duration>,
    /// Time between SIGTERM and SIGKILL when the lock is about to be lost; at most a third of both --ttl and
    /// --max-hold [default: 5s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) grace: Option<Duration>,
    /// The processes that CMD leaves running are not work: give them this long, send them SIGTERM, and keep CMD's
    /// status [default: wait up to 1h after a success, and then fail; otherwise 10s]
    #[arg(long, value_parser = duration, value_name = "DURATION")]
    pub(crate) linger: Option<Duration>,
    /// Pass signals on to every process that CMD started, and not only to CMD
    #[arg(long)]
    pub(crate) signal_all: bool,
    /// Report the wait, the grant, the exit of CMD, the processes that outlive it, the release, and every store
    /// error
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// The name that other users see for this holder [default: host, process id and program]
    #[arg(long)]
    pub(crate) label: Option<String>,
    /// Take the first of several locks that is free; CMD finds its key in DLOCK_KEY
    #[arg(long, conflicts_with_all = ["all", "shared", "permits"])]
    pub(crate) any: bool,
    /// Take all of several locks, in an order that avoids deadlocks
    #[arg(long)]
    pub(crate) all: bool,
    /// The lock's key, several keys with --any or --all, or a ticket of `dlock acquire`
    #[arg(required = true, value_name = "KEY")]
    pub(crate) keys: Vec<String>,
    /// Run this command line with $SHELL -c, or with /bin/sh if SHELL is not set
    #[arg(short = 'c', long = "command", value_name = "LINE", conflicts_with = "words", allow_hyphen_values = true)]
    line: Option<OsString>,
    /// The command and its arguments, after --
    #[arg(required_unless_present = "line", last = true, value_name = "CMD")]
    words: Vec<OsString>,
    #[command(flatten)]
    pub(crate) job: JobArgs,
}

#[derive(Args, Clone, Copy, Debug)]
pub(crate) struct WaitArgs {
    /// Give up immediately if another client holds the lock
    #[arg(short = 'n', long = "try", aliases = ["nonblock", "nonblocking", "nb"], conflicts_with = "wait")]
    pub(crate) try_once: bool,
    /// How long to wait for the lock, including during store outages, for example 30s or 5m; --timeout is an
    /// alias, so it also limits only the wait [default: wait indefinitely, but fail if the store is down]
    #[arg(short, long, alias = "timeout", value_parser = duration, value_name = "DURATION")]
    pub(crate) wait: Option<Duration>,
}

impl WaitArgs {
    pub(crate) fn is_single_attempt(&self) -> bool {
        self.try_once || self.wait.is_some_and(|limit| limit.is_zero())
    }
}

/// A recorded job has one exclusive lock, and its record replaces `--at-least`.
const NOT_FOR_JOBS: [&str; 7] = ["shared", "permits", "at_least", "exit_early", "release_on_failure", "any", "all"];

#[derive(Args, Debug)]
#[command(next_help_heading = "Jobs", group = ArgGroup::new("recorded"))]
pub(crate) struct JobArgs {
    /// Run CMD unless it has succeeded in the current period; PERIOD is hour, day, week, month, year, a duration such
    /// as 15m, or a cron expression such as '0 3 * * *', whose periods start at its scheduled times
    #[arg(long, group = "recorded", conflicts_with_all = NOT_FOR_JOBS, value_name = "PERIOD")]
    pub(crate) once_per: Option<Period>,
    /// Run CMD unless it has succeeded for this id, such as a version
    #[arg(long, group = "recorded", conflicts_with_all = NOT_FOR_JOBS, value_name = "ID")]
    pub(crate) once_for: Option<String>,
    /// Always run CMD, but record the run for `dlock jobs`
    #[arg(long, group = "recorded", conflicts_with_all = NOT_FOR_JOBS)]
    pub(crate) history: bool,
    /// The time zone of --once-per, for example Europe/Berlin [default: that of this machine]
    #[arg(
        long,
        aliases = ["timezone", "tz"],
        requires = "once_per",
        conflicts_with_all = ["once_for", "history"],
        value_name = "NAME"
    )]
    #[arg(conflicts_with_all = NOT_FOR_JOBS)]
    pub(crate) time_zone: Option<String>,
    /// Start CMD at most N times per period or id, on all machines together; a run that crashed counts [default: no
    /// limit]
    #[arg(long, requires = "recorded", conflicts_with = "history", value_parser = attempts, value_name = "N")]
    pub(crate) attempts: Option<u32>,
    /// Run CMD even if this run is done, paused or has no attempts left; `dlock` still waits for the lock
    #[arg(long, requires = "recorded")]
    pub(crate) force: bool,
    /// End CMD if it takes much longer than its earlier successes; --max-hold stays the upper limit
    #[arg(long, requires = "recorded")]
    pub(crate) max_hold_from_history: bool,
}

impl JobArgs {
    pub(crate) fn period(&self) -> dlocks::Result<Option<Period>> {
        match (self.once_per.clone(), &self.time_zone) {
            (Some(period), Some(zone)) => period.in_time_zone(zone).map(Some),
            (period, _) => Ok(period),
        }
    }
}

impl RunArgs {
    /// The text of the ticket, if the user has given one in place of a key.
    pub(crate) fn ticket(&self) -> Option<&str> {
        Some(self.keys[0].as_str()).filter(|text| !self.any && !self.all && Ticket::is_meant_by(text))
    }

    /// The program to run, and its arguments.
    pub(crate) fn command(&self) -> Vec<OsString> {
        let Some(line) = &self.line else { return self.words.clone() };
        let shell = std::env::var_os("SHELL").filter(|shell| !shell.is_empty()).unwrap_or_else(|| "/bin/sh".into());
        vec![shell, "-c".into(), line.clone()]
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    dlocks::backend::input::parse_duration(text).map_err(|error| error.to_string())
}

fn attempts(text: &str) -> Result<u32, &'static str> {
    text.trim()
        .parse()
        .ok()
        .filter(|limit| *limit > 0)
        .ok_or("write a number of at least 1, or leave it out for no limit")
}
