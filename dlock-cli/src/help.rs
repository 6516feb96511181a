//! The longer texts of `--help` and of the manual pages.
//!
//! A text consists of sections, which are separated by empty lines. Each section has a heading that ends with a colon,
//! and lines that are indented and fit into 80 columns.

use clap::{Arg, Command};
use dlocks::Registry;
use dlocks::backend::Driver;

/// All of `dlock -h`. It fits a screen.
pub(crate) const SHORT: &str = "\
Run a command under a distributed lock, and see who holds which lock

Usage: dlock [--url URL] [--prefix PREFIX] <COMMAND>

Examples:
  export DLOCK_URL=redis://locks.internal:6379  or local: for one machine
  dlock run deploy -- ./deploy                  a second caller waits its turn
  dlock run --once-per day report -c ./report   once a day, on any machine
  dlock --prefix shop cron ./crontab            each entry on one replica

Commands:
  run                          run a command while holding a lock
  acquire, renew, release      hold a lock across the steps of a pipeline
  ls, show, break, deadlocks   inspect locks, or force-release one
  cron                         run a crontab across replicas
  jobs, forget                 show or delete a job's run history
  pause, resume, retry         control a job on all machines
  shards, exporter             show who owns each shard; serve metrics
  init, doctor, check, bench   set up and test a store
  move, completions, manual    migrate a store; generate completions, man pages

See `dlock COMMAND -h` for options, `dlock --help` for stores and exit codes.
";

const EXAMPLES: &str = "\
Examples:
  export DLOCK_URL=redis://locks.internal:6379
  dlock run deploy -- ./deploy         wait for the lock, then run ./deploy
  dlock run --try deploy -- ./deploy   give up if another client holds it
  dlock show deploy                    see who holds the lock and who waits
  dlock run --once-per day report -c ./report   once a day, on any machine";

const MORE: &str = "\
See also:
  `dlock run -h`, `man dlock-run`, and the guides in dlock's manual";

pub(crate) const RUN_USAGE: &str = "dlock run [OPTIONS] <KEY> -- <CMD>...";

pub(crate) const RUN_EXAMPLES: &str = "\
Examples:
  dlock run deploy -- ./deploy                  a second caller waits its turn
  dlock run --try sync -- ./sync                a second caller exits with 75
  dlock run --once-per day report -c ./report   once a day, on any machine";

/// The options that `dlock run -h` shows, by their ids. Each text fits beside its option in 80 columns.
const USUAL_RUN_OPTIONS: [(&str, &str); 9] = [
    ("try_once", "Give up immediately if the lock is held"),
    ("wait", "Limit the wait, but not CMD (alias: --timeout)"),
    ("once_per", "Succeed once per hour, day or '0 3 * * *'"),
    ("time_zone", "The time zone of --once-per [default: local]"),
    ("once_for", "Succeed once for this id, such as a version"),
    ("permits", "Let up to N callers run at the same time"),
    ("max_hold", "Stop CMD so that it ends within this time"),
    ("ttl", "How long the lock outlasts a crash [default: 30s]"),
    ("url", "The store, such as redis://host"),
];

pub(crate) const RUN_SEE_MORE: &str = "`dlock run --help` has all options, the signals and the exit codes.";

const RUN_FORMS: &str = "\
Other forms:
  dlock run [OPTIONS] <KEY> -c <LINE>                      a line for the shell
  dlock run [OPTIONS] <--any|--all> <KEY>... -- <CMD>...   several locks
  dlock run [OPTIONS] <TICKET> -- <CMD>...                 a step of a pipeline

More examples:
  dlock run --wait 10m backup -c 'pg_dump shop | gzip > shop.gz'
  dlock run --once-per '0 3 * * *' --time-zone UTC nightly -c './dump | ./send'
  dlock run --once-for v42 schema -- ./migrate
  dlock run --any gpu/0 gpu/1 -c './train --device $DLOCK_KEY'";

const RUN: &str = "\
Time limits:
  --wait and its alias --timeout limit only the wait for the lock, as in flock.
  To limit how long CMD runs, as timeout= does in a crontab, use --max-hold.

Processes:
  The lock covers CMD and every process that it starts, except daemons that
  call setsid, and helpers such as a daemon's tee, ssh's proxy or git's cache.
  If the lock is lost, the covered processes get SIGTERM, and SIGKILL after
  --grace. A nested `dlock run` reuses the locks of the outer one.

Background processes:
  After CMD has succeeded, dlock waits for them for up to an hour. If it must
  then end them, it exits with 76, and a job waits for `dlock retry`. After a
  failure or a terminating signal, they get 10s. Start a daemon with setsid -f,
  and pass --linger 10s to end what is no work, such as a tunnel, after CMD.

Other users:
  As root, use /usr/sbin/runuser -u USER -- sh -c 'COMMAND', and --url-file,
  because that user would inherit DLOCK_URL. Under su -c, the lock covers a
  background process only while it shares the command's output.

Signals:
  dlock forwards TERM, INT, HUP, QUIT, USR1 and USR2 to CMD. If a terminating
  signal N then ends CMD (status 128+N), its remaining processes get SIGTERM
  immediately. Ctrl-C works as it does without dlock. Ctrl-Z does not suspend
  a command that holds the lock.

Environment of CMD:
  DLOCK_KEY          the lock's key; with --all, the first one
  DLOCK_PREFIX       the value of --prefix, if given
  DLOCK_TOKEN        the fencing token, which grows with each holder
  DLOCK_TOKENS       the tokens of all keys, in their order
  DLOCK_FENCE_FLOOR  replaces the token under --shared and --permits
  DLOCK_HOLDER       the holder's id, as `dlock show` prints it
  DLOCK_SCHEDULED_AT with --once-per, when the period began (RFC 3339, UTC)

Options of flock:
  -n, -w, -E, -s, -x, -c and their long forms work as in flock(1). The exit
  status for a held lock is 75, and not 1. Giving up prints a line, unless you
  pass -E 0.";

const EXIT_CODES: &str = "\
Exit status:
  0-255  the exit status of CMD; 128+N if signal N ended it
  64     wrong usage, key, TTL or crontab
  69     the store is down, or can't serve requests now
  70     a check failed, commands deadlocked, or an unexpected error occurred
  75     others hold the lock (`run` returns --skip-code instead)
  76     the lock or the ticket was lost, or the work reached a time limit
  77     the job has no --attempts left or waits for `dlock retry`, or a job
         with --once-for is paused
  78     the store is not set up: its URL, credentials, permissions or table
  126    CMD can't be executed
  127    CMD was not found";

pub(crate) const CRON: &str = "\
Examples:
  dlock cron --check ./crontab
  dlock --url redis://locks.internal --prefix shop cron ./crontab

Options in a comment above a line:
  # dlock: everywhere    run it on each replica, as log rotation needs
  # dlock: name=report   its key is cron/report, even if its command changes
  # dlock: attempts=3    start it up to 3 times for each scheduled time
  # dlock: overlap       start a run even if earlier runs are still going
  # dlock: late=10m      skip a run that can't start within 10 minutes
  # dlock: timeout=1h    end a run and its processes after an hour, as a failure

Signals:
  At SIGTERM, dlock starts no new runs, and waits for the current ones. A
  second signal ends them, and another replica runs them again. dlock reloads
  the file when it changes, and at SIGUSR2.";

pub(crate) const TICKETS: &str = "\
Examples:
  TICKET=$(dlock acquire deploy --for 30m --wait 1h)
  dlock run \"$TICKET\" -- ./deploy
  dlock renew \"$TICKET\" --for 30m
  dlock release \"$TICKET\"

Tickets:
  A ticket holds the lock without a running process. `dlock run TICKET` renews
  the ticket while its step runs, and stops the step if the lock is lost. If
  the ticket has expired or was already released or adopted, `run`, `renew` and
  `release` exit with 76. If the store is down, they retry for 30s. ZooKeeper,
  and Consul with consul_lock=true, don't support tickets.";

pub(crate) const MOVE: &str = "\
Examples:
  dlock move redis://old.internal etcd://new.internal
  dlock move --switch redis://old.internal 'etcd://new.internal?token_offset=N'

Steps:
  First, all clients get a URL with which they hold each lock in both stores.
  Then --switch changes their fencing tokens to larger ones of the new store.
  Last, all clients get the new URL. The switch can't be undone.

Exit status:
  0   done
  69  a store is down
  75  locks are held only in the old store; the switch may have been made, but
      don't begin the last step until --switch exits with 0
  78  a store can't be used, both URLs lead to the same locks, or the old store
      was switched with another token_offset";

pub(crate) const SHARDS: &str = "\
Examples:
  dlock shards          one line for each fleet
  dlock shards orders   its replicas, and the shards that are in trouble

Exit status:
  0  each shard has an owner, or is moving
  1  a shard is failing, stuck or ownerless, or the fleet has no replica";

pub(crate) const EXPORTER: &str = "\
Examples:
  dlock exporter
  dlock exporter --listen :9797 --group users/ --group jobs/

Groups:
  Each metric has the label `group`, which is the key with * in place of each
  word that has a digit: the group of invoices/42 is invoices/*.

Security:
  The page shows keys and holders' labels, and has no authentication or TLS.";

pub(crate) const BENCH: &str = "\
Load:
  The benchmark sends as many requests as it can for about half a minute. That
  slows down the store's other users, and a cloud store bills each request.

Results:
  A pair is one acquisition and its release. In a hand-over, a lock passes to a
  waiter. Between clients, each hand-over goes through the store, as it does
  for `dlock run`. The tasks of one client mostly pass the lock on in memory.";

/// Each store's name, and the form of its URL.
fn stores(registry: &Registry) -> impl Iterator<Item = &(&'static str, &'static str)> {
    registry.drivers().iter().filter_map(Driver::table).flat_map(|table| table.examples)
}

pub(crate) fn overview(registry: &Registry) -> String {
    let stores: String = stores(registry).map(|(name, url)| format!("\n  {name:<14} {url}")).collect();
    format!("{EXAMPLES}\n\nStores in this build:{stores}\n\n{EXIT_CODES}\n\n{MORE}")
}

pub(crate) fn run() -> String {
    format!("{RUN_FORMS}\n\n{RUN}\n\n{EXIT_CODES}")
}

/// Makes `dlock run -h` fit a screen: it shows the examples, and then only the usual options. `--help` begins with the
/// same ones.
pub(crate) fn with_usual_options_first(run: Command) -> Command {
    run.help_template("{about}\n\n{usage-heading} {usage}\n\n{before-help}{all-args}{after-help}")
        .mut_args(place_option)
}

fn place_option(option: Arg) -> Arg {
    if let Some(place) = USUAL_RUN_OPTIONS.iter().position(|(id, _)| option.get_id() == id) {
        let long_help = option.get_help().cloned().unwrap_or_default();
        return option.long_help(long_help).help(USUAL_RUN_OPTIONS[place].1).help_heading(None).display_order(place);
    }
    let needs_heading = option.get_help_heading().is_none() && !option.is_positional();
    let option = option.hide_short_help(true);
    if needs_heading { option.help_heading("More options") } else { option }
}

/// Describes a global option for `dlock cron`, which requires a store and a prefix.
pub(crate) fn for_cron(option: Arg) -> Arg {
    match option.get_id().as_str() {
        "url" => option.help("The store that all replicas share, for example redis://host:6379"),
        "prefix" => option.help("The prefix of this crontab's keys; required, unless the URL has one"),
        _ => option,
    }
}

/// The text of `--version`. `-V` prints only the first line.
pub(crate) fn version(registry: &Registry) -> String {
    let stores: Vec<_> = stores(registry).map(|(name, _)| *name).collect();
    format!("{}\nstores: {}", env!("CARGO_PKG_VERSION"), stores.join(", "))
}
