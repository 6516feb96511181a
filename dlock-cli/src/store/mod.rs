//! How all commands connect to their store, retry, and close it.

mod url;

pub(crate) use url::{given_url, has_url_option, known_url, read_ahead, url};

use crate::cli::StoreArgs;
use crate::exit::Failure;
use crate::messages;
use dlocks::__private::{Retry, Risk, Verdict};
use dlocks::backend::{PathKind, locked};
use dlocks::{Clock, Config, Locks, Moment, StoreUrl};
use futures_util::future::join_all;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// How long a command that is otherwise done waits to learn whether its URL is out of date.
const MOVE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Connects for a command that takes a lock.
pub(crate) async fn connect(store: &StoreArgs, label: Option<String>) -> Result<Locks, Failure> {
    let mut config = config(url(store)?, store);
    config.ttl = store.context.ttl_of_attempt;
    config.label = label.inspect(|label| drop(store.context.label.set(label.clone())));
    connect_with(store, &config, messages::queue).await
}

/// Connects for a command that only looks, and so creates nothing. `note` gets the doubts about whether this is the
/// right store.
pub(crate) async fn connect_to_look(store: &StoreArgs, note: fn(&str)) -> Result<Locks, Failure> {
    let url = existing_url(store, note)?;
    let locks = match connect_with(store, &config(url.read_only(), store), note).await {
        Err(failure) if awaits_first_lock(&url, &failure) => {
            note("the store is not set up yet, so it has no locks; with create=true, the first lock sets it up");
            open(store, &config("memory:".parse()?, store)).await?
        }
        connected => connected?,
    };
    finish_move_check(store).await;
    Ok(locks)
}

/// In a move, the other store may have locks.
fn awaits_first_lock(url: &StoreUrl, failure: &Failure) -> bool {
    failure.is_not_set_up && url.stores_of_move().is_none() && url.flag("create").unwrap_or(false)
}

/// Like [`connect_to_look`], but also returns a client while the store is down.
#[cfg(feature = "exporter")]
pub(crate) async fn connect_to_watch(store: &StoreArgs) -> Result<Locks, Failure> {
    let url = url(store)?;
    // The default file may also lack its folder until the first job runs.
    let is_unused = url.path().is_empty() && lacks_its_file(store)?;
    let mut config = config(url.read_only(), store);
    match connect_with(store, &config, messages::queue).await {
        Err(failure) if failure.is_outage() || is_unused || awaits_first_lock(&url, &failure) => {
            config.lazy = Some(true);
            Ok(store.context.registry.connect_with(&config).await?)
        }
        connected => connected,
    }
}

/// Connects for a command that changes only what exists, and so creates no lock file.
pub(crate) async fn connect_existing(store: &StoreArgs, note: fn(&str)) -> Result<Locks, Failure> {
    let url = Risk::waive_at_connect(&existing_url(store, note)?);
    let locks = connect_with(store, &config(url, store), note).await?;
    finish_move_check(store).await;
    Ok(locks)
}

/// Connects once and without warnings, for a command that examines the store itself.
pub(crate) async fn connect_to(url: StoreUrl, store: &StoreArgs, label: Option<String>) -> Result<Locks, Failure> {
    let mut config = config(url, store);
    config.label = label;
    Ok(open(store, &config).await?)
}

/// A script may ask before the first run has made the lock file, and must then find an empty store.
pub(crate) fn existing_url(store: &StoreArgs, note: fn(&str)) -> Result<StoreUrl, Failure> {
    let url = url(store)?;
    let Some(file) = missing_file(&url)? else { return Ok(url) };
    note(&format!("the lock file {} does not exist, so it has no locks; check its name", file.display()));
    Ok("memory:".parse()?)
}

/// Whether the store is a file that does not exist yet.
pub(crate) fn lacks_its_file(store: &StoreArgs) -> Result<bool, Failure> {
    Ok(missing_file(&url(store)?)?.is_some())
}

/// A missing folder in the user's URL is a mistake, which connecting reports.
fn missing_file(url: &StoreUrl) -> Result<Option<PathBuf>, Failure> {
    if url.path_kind() != Some(PathKind::File) || !url.hosts().is_empty() {
        return Ok(None);
    }
    let is_missing = |file: &Path| matches!(file.try_exists(), Ok(false));
    #[cfg(feature = "local")]
    if url.scheme() == "local" && url.path().is_empty() {
        let file = dlocks::local::default_file()?;
        return Ok(is_missing(&file).then_some(file));
    }
    let file = PathBuf::from(url.path());
    let has_folder = file.parent().is_some_and(|folder| folder.is_dir() || folder == Path::new(""));
    Ok((has_folder && is_missing(&file)).then_some(file))
}

pub(crate) fn config(url: StoreUrl, store: &StoreArgs) -> Config {
    let mut config = Config::new(url);
    config.prefix = store.prefix.clone();
    if config.url.param("own_thread").is_none() {
        // The command's work runs in other processes, and it closes its client. So a thread would only cost time.
        config.own_thread = Some(false);
    }
    config.is_prefix_checked = true;
    // A URL that is shared with a service may have `lazy=true`, but every command needs the store at once.
    config.lazy = Some(false);
    config.leaves_pause_to_calls = store.context.wait_until.is_some();
    config.wait_through_outages = Some(true);
    config
}

/// Retries until the command's limit. The check for a move runs beside the command's own requests, except in SQL.
pub(crate) async fn connect_with(store: &StoreArgs, config: &Config, note: fn(&str)) -> Result<Locks, Failure> {
    if store.context.wait_until.is_some() {
        store.context.registry.read_pipes(&config.url, url::read_by(store)).await?;
    }
    let locks = retry(store, || open(store, config)).await?;
    let client = locks.clone();
    let url = config.url.clone();
    let (checked, is_checked) = tokio::sync::oneshot::channel::<()>();
    *locked(&store.context.move_check) = Some(tokio::spawn(async move {
        let _checked = checked;
        if let Some(warning) = client.move_warning(&url).await {
            note(&format!("warning: {warning}"));
        }
    }));
    // There, two requests at once would need two connections.
    if ["postgres", "postgresql", "mysql", "mariadb"].contains(&config.url.scheme()) {
        let _ = tokio::time::timeout(std::time::Duration::from_secs(1), is_checked).await;
    }
    Ok(locks)
}

pub(crate) async fn open(store: &StoreArgs, config: &Config) -> dlocks::Result<Locks> {
    let locks = store.context.registry.connect_with(config).await?;
    locked(&store.context.clients).push(locks.clone());
    Ok(locks)
}

/// Repeats a request while the store is down, until the command's limit.
pub(crate) async fn retry<T, F: Future<Output = dlocks::Result<T>>>(
    store: &StoreArgs,
    mut request: impl FnMut() -> F,
) -> Result<T, Failure> {
    let clock = Clock::system();
    let until = store.context.wait_until.unwrap_or(Moment::MIN);
    let locks = locked(&store.context.clients).last().cloned();
    let mut retry = Retry::for_command(&clock, locks.as_ref(), until);
    let mut is_reported = false;
    loop {
        match request().await.map_err(|error| retry.judge(error)) {
            Ok(answer) => return Ok(answer),
            Err(Verdict::TooLate(error) | Verdict::Final(error)) => return Err(error.into()),
            Err(Verdict::Again(error)) if !std::mem::replace(&mut is_reported, true) => {
                messages::queue(&format!("{}; trying again", Failure::from(error).message));
            }
            Err(_) => {}
        }
        retry.sleep().await;
    }
}

async fn finish_move_check(store: &StoreArgs) {
    let check = locked(&store.context.move_check).take();
    if let Some(check) = check {
        let _ = tokio::time::timeout(MOVE_CHECK_TIMEOUT, check).await;
    }
}

/// Closes all clients. This removes their queue entries, ends their sessions, and frees a lock whose ticket nobody has
/// seen. What fails here ends with its TTL.
pub(crate) async fn close(store: &StoreArgs) {
    let clients = std::mem::take(&mut *locked(&store.context.clients));
    finish_move_check(store).await;
    join_all(clients.iter().map(Locks::close)).await;
}
