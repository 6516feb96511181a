//! `dlock move`: checks two stores, prints the steps of a move between them, and makes the switch.

use crate::cli::{MoveArgs, StoreArgs};
use crate::exit::{CONFIG, Failure, HELD_BY_OTHERS, LOST, USAGE, print_message};
use crate::text::quoted;
use crate::{store, switches, text};
use dlocks::{HolderInfo, LockGuard, LockInfo, Registry, Severity, StoreMove, StoreUrl, Switch};
use futures_util::TryStreamExt;
use std::collections::BTreeSet;
use std::process::ExitCode;

/// How many locks a message names.
const MOST_NAMED: usize = 10;
const HIDDEN: &str = "***";

/// A store's URL, and the text that stands for it in the output.
struct Named {
    url: StoreUrl,
    shown: String,
}

impl Named {
    /// The output repeats the user's own text, unless that has a secret.
    fn new(registry: &Registry, url: StoreUrl, typed: Option<&str>) -> Self {
        let harmless = format!("{url:#}");
        let is_exact = harmless.contains(HIDDEN) || registry.parse(&harmless).ok().as_ref() == Some(&url);
        let shown = match typed {
            Some(typed) if !is_exact => typed.trim().to_owned(),
            _ => harmless,
        };
        Self { url, shown: shown.replace('|', "%7C") }
    }
}

pub(crate) async fn move_store(store: &StoreArgs, args: MoveArgs) -> Result<ExitCode, Failure> {
    let [old, mut new] = read_urls(store, &args)?;
    let has_offset = new.url.param("token_offset").is_some();
    if args.switch && !has_offset {
        let message = "--switch needs the new URL with the token_offset that the clients have; `dlock move OLD NEW` \
                       prints the steps";
        return Err(Failure::new(USAGE, message));
    }
    let plan = StoreMove::prepare(&store.context.registry, &old.url, &new.url).await.map_err(about_the_stores)?;
    let plan = plan.for_prefix(store.prefix.clone());
    let plan = if args.force { plan.refusing_nobody() } else { plan };
    if !has_offset {
        let separator = if new.shown.contains('?') { '&' } else { '?' };
        new.shown = format!("{}{separator}token_offset={}", new.shown, plan.token_offset());
    }
    let others = other_switches(store, &old.url, &plan).await?;
    if !others.is_empty() && !plan.is_switched().await? {
        let message = format!(
            "the old store has already been switched with token_offset={}; if that was this move, put that number \
             into the new URL, because clients with another number would get smaller tokens",
            others.join(" and token_offset=")
        );
        if args.switch && !args.force && !args.separate {
            let _ = plan.backend().close().await;
            return Err(Failure::new(
                CONFIG,
                format!("{message}; for the separate move of another program, add --separate"),
            ));
        }
        print_message(&format!("warning: {message}"));
    }
    if !has_offset {
        print_message(
            "this token_offset is new, and each run chooses another; if clients already have a move: URL, pass that \
             URL instead",
        );
    }
    let done = match args.switch {
        true => switch(&plan, store, &args, [&old, &new]).await,
        false => check(&plan, store, &args, [&old, &new]).await,
    };
    // The command holds no lock any more, so a failure here changes nothing.
    let _ = plan.backend().close().await;
    done.map(|()| ExitCode::SUCCESS)
}

/// The offsets with which other moves from the old URL have been switched. A stored switch may be only a lock.
async fn other_switches(store: &StoreArgs, old: &StoreUrl, plan: &StoreMove) -> Result<Vec<String>, Failure> {
    let url = dlocks::__private::Risk::waive_at_connect(old).with_prefix_handled();
    let backend = store.context.registry.connect_backend(&url).await?;
    let found = switches::stored(&*backend, dlocks::Config::op_timeout_of(old)?).await;
    let _ = backend.close().await;
    let from = switches::offset_of(old);
    let mut offsets: BTreeSet<_> = found.iter().filter(|switch| switch.old == from).map(|switch| switch.new).collect();
    offsets.extend(plan.noted_offsets().await?);
    offsets.remove(&plan.token_offset());
    Ok(offsets.iter().map(u64::to_string).collect())
}

/// The command line has no key or TTL, so only a URL can be wrong.
fn about_the_stores(error: dlocks::Error) -> Failure {
    let failure = Failure::from(error);
    if failure.code == USAGE { Failure::new(CONFIG, failure.message) } else { failure }
}

fn read_urls(store: &StoreArgs, args: &MoveArgs) -> Result<[Named; 2], Failure> {
    let registry = &store.context.registry;
    let named = |text: &String, which: &str| -> Result<Named, Failure> {
        let url = registry.parse(text).map_err(|error| Failure::new(CONFIG, format!("in {which}, {error}")))?;
        for warning in url.warnings().into_iter().chain(url.swallowed_parameters()) {
            print_message(&format!("warning: {warning}"));
        }
        Ok(Named::new(registry, url, Some(text)))
    };
    let halves = |url: &StoreUrl| url.stores_of_move().map(|urls| urls.map(|url| Named::new(registry, url, None)));
    let missing =
        || Failure::new(USAGE, "name both stores, as in: dlock move redis://old.internal etcd://new.internal");
    match (&args.old, &args.new) {
        (Some(old), Some(new)) => Ok([named(old, "OLD")?, named(new, "NEW")?]),
        (Some(only), None) => halves(&named(only, "the argument")?.url).ok_or_else(missing),
        _ => store::given_url(store)?.as_ref().and_then(halves).ok_or_else(missing),
    }
}

async fn check(plan: &StoreMove, store: &StoreArgs, args: &MoveArgs, [old, new]: [&Named; 2]) -> Result<(), Failure> {
    let backend = plan.backend();
    let diagnosis = backend.diagnose().await.map_err(about_the_stores)?;
    for finding in &diagnosis.findings {
        match finding.severity {
            Severity::Failure => return Err(Failure::new(CONFIG, finding.message.clone())),
            Severity::Warning => print_message(&format!("warning: {}", finding.message)),
            _ => {}
        }
    }
    if !backend.can_park() {
        print_message("warning: one of the stores has no at_least and no tickets, so clients of both have none either");
    }
    if plan.token_offset() > 1 << 52 {
        print_message("warning: tokens may pass 2^53, so programs that read them from JSON need 64-bit integers");
    }
    let is_switched = plan.is_switched().await?;
    if args.json {
        return print_json(plan, [old, new], is_switched);
    }
    let both = quoted(&format!("move:{}|{}", old.shown, new.shown));
    let [old, new] = [old, new].map(|store| quoted(&store.shown));
    let state = if is_switched {
        "The switch has been made. When step 2 succeeds, continue with step 3."
    } else {
        "The switch for this token_offset is not made yet."
    };
    let secrets = if both.contains(HIDDEN) { "\nIn each URL, put back what *** hides.\n" } else { "" };
    let stores = diagnosis.version.unwrap_or_default();
    let prefix = store.prefix.as_ref().map(|prefix| format!("--prefix={} ", quoted(prefix))).unwrap_or_default();
    let refused = refused_clients(plan, store);
    let steps = format!(
        "Locks work in both stores: {stores}. {state}

1. Upgrade all clients, and roll out this URL. Until step 2, the old URL rolls it back.

     DLOCK_URL={both}

2. When no client has the old URL any more, make the switch. It can't be undone.
   From then on, the old store gives no lock to new clients {refused}, even if they are another program's.
   If such a program stays there, add --force. Repeating the switch with --force or --prefix also lifts this refusal.

     dlock {prefix}move --switch {old} {new}

3. Roll out this URL, and keep its token_offset permanently. To roll back, use the URL of step 1.

     DLOCK_URL={new}
{secrets}"
    );
    text::print(&steps.lines().map(|line| text::printable(line) + "\n").collect::<String>())?;
    Ok(())
}

/// The prefix of the clients that move.
fn prefix_of<'a>(plan: &'a StoreMove, store: &'a StoreArgs) -> Option<&'a str> {
    store.prefix.as_deref().or(plan.both().param("prefix")).filter(|prefix| !prefix.is_empty())
}

fn refused_clients(plan: &StoreMove, store: &StoreArgs) -> String {
    prefix_of(plan, store).map_or_else(|| "without a prefix".to_owned(), |prefix| format!("with the prefix {prefix:?}"))
}

fn print_json(plan: &StoreMove, [old, new]: [&Named; 2], is_switched: bool) -> Result<(), Failure> {
    let report = serde_json::json!({
        "old": old.shown,
        "both": format!("move:{}|{}", old.shown, new.shown),
        "new": new.shown,
        // Many JSON readers would round the number.
        "token_offset": plan.token_offset().to_string(),
        "switched": is_switched,
    });
    Ok(text::print(&text::printable_json(&format!("{report:#}\n")))?)
}

async fn switch(plan: &StoreMove, store: &StoreArgs, args: &MoveArgs, stores: [&Named; 2]) -> Result<(), Failure> {
    let prefix = prefix_of(plan, store).map_or_else(String::new, |prefix| format!("{prefix}/"));
    if !args.force && !plan.is_switched().await? {
        let is_running = |holder: &HolderInfo| !holder.is_finished_job() && !holder.is_ticket();
        let mut locks = plan.only_in_old_store(&prefix).await?;
        locks.retain(|lock| lock.holders.iter().any(is_running));
        if !locks.is_empty() {
            let message = format!(
                "the switch was not made, because these locks are held only in the old store; finish step 1, or if \
                 their clients never get this token_offset, add --prefix or --force{}",
                describe(&locks)
            );
            return Err(Failure::new(HELD_BY_OTHERS, message));
        }
        warn_about_waiters(plan, &prefix).await?;
    }
    let switch = plan.switch().await.map_err(about_the_stores)?;
    let locks = plan.only_in_old_store(&prefix).await?;
    let wait = format!(
        "the switch is made, but don't begin step 3 yet, because these locks are held only in the old store; run this \
         command again when they have ended, or with --prefix if they belong to another program{}",
        describe(&locks)
    );
    match (locks.is_empty(), &switch) {
        (true, _) if args.json => print_json(plan, stores, true)?,
        (true, _) => {
            let url = text::printable(&quoted(&stores[1].shown));
            if !prefix.is_empty() {
                print_message(&format!("only the locks under {prefix:?} were checked"));
            }
            text::print(&format!(
                "The switch is made for all clients that have this token_offset. Check that yours do, and then roll \
                 out this URL:\n\n     DLOCK_URL={url}\n"
            ))?;
        }
        (false, Switch::Held(_)) => print_message(&wait),
        (false, _) => return Err(Failure::new(HELD_BY_OTHERS, wait)),
    }
    if let Switch::Held(guard) = switch { hold(guard).await } else { Ok(()) }
}

/// A store does not show which URL a waiter has, and a standby may wait for months.
async fn warn_about_waiters(plan: &StoreMove, prefix: &str) -> Result<(), Failure> {
    let mut locks: Vec<LockInfo> = plan.backend().list(prefix).try_collect().await?;
    locks.retain(|lock| lock.waiters.as_ref().is_some_and(|waiters| !waiters.is_empty()));
    if let Some(first) = locks.first() {
        print_message(&format!(
            "warning: clients wait for locks such as {:?}, and this command can't see their URL; before step 3, check \
             that none has the old one",
            first.key.as_str()
        ));
    }
    Ok(())
}

async fn hold(guard: LockGuard) -> Result<(), Failure> {
    print_message(
        "these stores keep the switch only while this command runs; stop it with Ctrl-C when no client has the move \
         URL",
    );
    tokio::select! {
        cause = guard.lost() => {
            Err(Failure::new(LOST, format!("the switch was lost, because {cause}; run this command again immediately")))
        }
        stopped = super::stop_signal() => Ok(stopped.and(Ok(guard.release().await))??),
    }
}

fn describe(locks: &[LockInfo]) -> String {
    let holders = locks.iter().flat_map(|lock| lock.holders.iter().map(|holder| (&lock.key, holder)));
    let mut lines: String =
        holders.take(MOST_NAMED).map(|(key, holder)| format!("\n  {key}: {}", text::holder(holder))).collect();
    if locks.len() > MOST_NAMED {
        lines.push_str(&format!("\n  … {} locks in all", locks.len()));
    }
    lines
}
