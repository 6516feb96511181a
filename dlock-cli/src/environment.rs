//! The variables that `dlock run` sets for its command, and what a nested `dlock` reads from them.

use crate::cli::StoreArgs;
use crate::exit::print_message;
#[cfg(unix)]
use crate::supervisor::Purpose;
use dlocks::{FencingToken, Held, HolderId, JobGuard};
use std::fmt;

/// Has one word for each [`Holding`] of the jobs around a command.
const SCOPE: &str = "DLOCK_SCOPE";

/// The option that gave the job its store, and the [`url_variables`] at that time.
const URL_OPTION: &str = "DLOCK_SCOPE_STORE";

/// A lock that this `dlock run` holds, or one around it.
#[derive(Clone, Debug)]
pub(crate) struct Holding {
    pub(crate) holder: HolderId,
    pub(crate) token: FencingToken,
    floor: Option<FencingToken>,
    /// The process id of that `dlock run`.
    process: u32,
}

impl Holding {
    pub(crate) fn of(held: &Held) -> Self {
        Self { holder: held.holder(), token: held.token(), floor: held.fence_floor(), process: std::process::id() }
    }

    fn parse(word: &str) -> Option<Self> {
        let mut fields = word.splitn(4, ':');
        Some(Self {
            process: fields.next()?.parse().ok()?,
            token: FencingToken(fields.next()?.parse().ok()?),
            floor: fields.next()?.parse().ok().map(FencingToken),
            holder: HolderId::from_store(fields.next()?),
        })
    }
}

impl fmt::Display for Holding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let floor = self.floor.map(|floor| floor.to_string()).unwrap_or_default();
        write!(f, "{}:{}:{floor}:{}", self.process, self.token, self.holder)
    }
}

/// `named` has the command's locks in the user's order. A value of `None` removes the variable, which may be left over
/// from an outer `dlock run`.
pub(crate) fn for_command(
    store: &StoreArgs,
    named: &[(String, Holding)],
    outer: &[Holding],
) -> [(&'static str, Option<String>); 8] {
    let (key, first) = &named[0];
    let holdings = named.iter().map(|(_, holding)| holding);
    let tokens: Vec<_> = holdings.clone().map(|holding| holding.token.to_string()).collect();
    let mut scope: Vec<_> = outer.iter().chain(holdings).map(Holding::to_string).collect();
    scope.sort();
    scope.dedup();
    [
        ("DLOCK_KEY", Some(key.clone())),
        ("DLOCK_PREFIX", store.prefix.clone()),
        ("DLOCK_TOKEN", Some(first.token.to_string())),
        ("DLOCK_TOKENS", Some(tokens.join(" "))),
        ("DLOCK_HOLDER", Some(first.holder.to_string())),
        ("DLOCK_FENCE_FLOOR", first.floor.map(|floor| floor.to_string())),
        (SCOPE, Some(scope.join(" "))),
        (URL_OPTION, url_option(store).map(|option| format!("{option} {}", url_variables()))),
    ]
}

/// Only a recorded run sets or removes this variable, so that a plain lock inside a job passes it on.
pub(crate) fn of_job(job: &JobGuard) -> (&'static str, Option<String>) {
    scheduled_at(job)
}

pub(crate) fn scheduled_at(held: &Held) -> (&'static str, Option<String>) {
    ("DLOCK_SCHEDULED_AT", held.scheduled_at().map(crate::text::time))
}

fn inherited() -> Vec<Holding> {
    std::env::var(SCOPE).unwrap_or_default().split(' ').filter_map(Holding::parse).collect()
}

/// The locks of the jobs that this process is a part of. A daemon inherits the variable too, but nothing would end it
/// with the lock.
pub(crate) fn outer_locks() -> Vec<Holding> {
    #[cfg(unix)]
    {
        let mut holdings = inherited();
        let mut processes: std::collections::HashSet<_> = holdings.iter().map(|outer| outer.process).collect();
        processes.retain(|process| crate::supervisor::is_in_job_of(*process, Purpose::Know));
        holdings.retain(|outer| processes.contains(&outer.process));
        holdings
    }
    #[cfg(not(unix))]
    Vec::new()
}

/// Tells the jobs of the `used` holders that this process relies on their locks. If it has become a daemon since
/// [`outer_locks`], this function removes that job's locks from `outer`.
#[cfg(unix)]
pub(crate) fn claim(outer: &mut Vec<Holding>, used: &[Option<HolderId>]) {
    let is_used = |holding: &&Holding| used.iter().flatten().any(|holder| *holder == holding.holder);
    let processes: std::collections::HashSet<_> = outer.iter().filter(is_used).map(|used| used.process).collect();
    for process in processes {
        if !crate::supervisor::is_in_job_of(process, Purpose::UseLock) {
            outer.retain(|holding| holding.process != process);
        }
    }
}

/// Whether this process has its environment from the job of this holder.
pub(crate) fn is_from(holder: &HolderId) -> bool {
    inherited().iter().any(|outer| outer.holder == *holder)
}

fn prefix_of_url(store: &StoreArgs) -> Option<String> {
    crate::store::given_url(store).ok()??.param("prefix").map(str::to_owned)
}

/// Outside a job, the user has set `DLOCK_PREFIX`, and expects it to work like `--prefix`.
pub(crate) fn warn_about_prefix(store: &StoreArgs) {
    let variable = std::env::var("DLOCK_PREFIX").ok().filter(|prefix| !prefix.is_empty());
    if variable.is_some()
        && std::env::var_os("DLOCK_HOLDER").is_none()
        && store.prefix.is_none()
        && variable != prefix_of_url(store)
    {
        print_message("warning: DLOCK_PREFIX has no effect; use --prefix, or add the parameter prefix to the URL");
    }
}

/// The option that overrides the URL of the environment.
fn url_option(store: &StoreArgs) -> Option<&'static str> {
    store.url_file.as_ref().map(|_| "--url-file").or(crate::store::has_url_option(store).then_some("--url"))
}

/// Changes if a job sets the URL for its inner commands. It has too few bits to show a password.
fn url_variables() -> u16 {
    let values = ["DLOCK_URL", "DLOCK_URL_FILE"].map(|name| std::env::var_os(name).unwrap_or_default());
    let bytes = values.iter().flat_map(|value| value.as_encoded_bytes());
    bytes.fold(0, |sum: u16, byte| sum.wrapping_mul(31).wrapping_add((*byte).into()))
}

/// An inner command inherits no options, so it may use other locks than its author thinks. `keys` are the keys that it
/// names.
pub(crate) fn warn_about_outer_options(store: &StoreArgs, keys: &[String]) {
    let outer_option = std::env::var(URL_OPTION).unwrap_or_default();
    if let Some(option) = outer_option.strip_suffix(&format!(" {}", url_variables()))
        && store.url_file.is_none()
        && !store.is_url_on_command_line
    {
        print_message(&format!(
            "warning: the outer `dlock run` has {option}, which this command does not inherit; repeat it, or set \
             DLOCK_URL"
        ));
    }
    let prefix = std::env::var("DLOCK_PREFIX").unwrap_or_default();
    let is_meant = |key: &String| key.starts_with(&format!("{prefix}/")) || key.parse::<dlocks::Ticket>().is_ok();
    if !prefix.is_empty()
        && std::env::var_os("DLOCK_HOLDER").is_some()
        && store.prefix.is_none()
        && prefix_of_url(store).is_none()
        && !keys.iter().all(is_meant)
    {
        print_message(&format!(
            "warning: the outer `dlock run` has the prefix {prefix:?}, and this command has none; repeat --prefix, or \
             write --prefix ''"
        ));
    }
}

/// Whether this is the key of the job around this process.
pub(crate) fn is_own_key(key: &str) -> bool {
    std::env::var("DLOCK_KEY").is_ok_and(|outer| outer == key)
}

/// Lets `dlock show "$DLOCK_KEY"` find the job's own lock. Other keys and `dlock run` never inherit the prefix, because
/// they would then name other locks than the same command outside the job.
pub(crate) fn with_own_prefix(mut store: StoreArgs, key: &str) -> StoreArgs {
    if store.prefix.is_none() && is_own_key(key) && prefix_of_url(&store).is_none() {
        store.prefix = std::env::var("DLOCK_PREFIX").ok();
    }
    store
}
