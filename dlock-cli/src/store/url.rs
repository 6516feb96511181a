//! Finds the store's URL in the options, the environment, or a file.

use crate::cli::StoreArgs;
use crate::exit::{CONFIG, Failure, print_message};
use dlocks::{Clock, Moment, StoreUrl};
use std::sync::{Once, OnceLock};
use std::time::Duration;

/// The file may be a pipe, which can be read only once.
static GIVEN: OnceLock<dlocks::Result<Option<StoreUrl>>> = OnceLock::new();

/// Even a very short `--wait` leaves this much time to read a file.
const SHORTEST_READ: Duration = Duration::from_secs(1);

pub(super) fn read_by(store: &StoreArgs) -> Moment {
    let now = Clock::system().now();
    // A single attempt gives the file as long as the store.
    let otherwise = if store.context.tries_once { now + dlocks::LocksBuilder::OP_TIMEOUT } else { Moment::MAX };
    store.context.wait_until.unwrap_or(otherwise).max(now + SHORTEST_READ)
}

/// Reads the URL on a thread of its own, because a pipe or a network drive may block for ever.
pub(crate) async fn read_ahead(store: &StoreArgs) -> Result<(), Failure> {
    if store.url_file.is_none() && std::env::var_os("DLOCK_URL_FILE").is_none() {
        return Ok(());
    }
    let own = store.clone();
    let read = tokio::task::spawn_blocking(move || GIVEN.get_or_init(|| read_url(&own)));
    let too_late = "the URL file could not be read before the timeout; if it is a pipe, start its writer";
    Clock::system().timeout_at(read_by(store), read).await.map(drop).ok_or_else(|| Failure::new(CONFIG, too_late))
}

/// The URL that the user gave, if it has been read.
pub(crate) fn known_url() -> Option<StoreUrl> {
    GIVEN.get()?.clone().ok()?
}

/// There is no default, because two machines that have lost their URL would each run the job under a lock of their own.
pub(crate) fn url(store: &StoreArgs) -> Result<StoreUrl, Failure> {
    given_url(store)?.ok_or_else(|| {
        let mut message =
            "no store is given; set DLOCK_URL, --url or --url-file to the store that all machines share".to_owned();
        if cfg!(feature = "local") {
            message += ", or write DLOCK_URL=local: for locks among this user's processes on this machine";
        }
        Failure::new(CONFIG, message)
    })
}

/// The URL that the user gave, if any. The first call prints the warnings about it.
pub(crate) fn given_url(store: &StoreArgs) -> Result<Option<StoreUrl>, Failure> {
    static WARNED: Once = Once::new();
    let url = GIVEN.get_or_init(|| read_url(store)).clone()?;
    if let Some(url) = &url {
        WARNED.call_once(|| {
            url.warnings().iter().for_each(|warning| print_message(&format!("warning: {warning}")));
            if let Some(warning) = store.prefix.as_deref().and_then(dlocks::__private::prefix_warning) {
                print_message(&format!("warning: {}", warning.replacen("the prefix", "--prefix", 1)));
            }
            if store.prefix.as_deref().zip(url.param("prefix")).is_some_and(|(option, parameter)| option != parameter) {
                print_message(
                    "warning: --prefix and the URL's parameter prefix differ, and --prefix takes precedence; remove \
                     one",
                );
            }
        });
    }
    Ok(url)
}

/// Whether `--url` names another URL than `DLOCK_URL`.
pub(crate) fn has_url_option(store: &StoreArgs) -> bool {
    store.url.is_some() && store.url != std::env::var("DLOCK_URL").ok()
}

/// The first of `--url-file`, `--url`, `DLOCK_URL` and `DLOCK_URL_FILE` counts. Released versions ignore
/// `DLOCK_URL_FILE`, so it must not override a setting that they obey.
fn read_url(store: &StoreArgs) -> dlocks::Result<Option<StoreUrl>> {
    let registry = &store.context.registry;
    let is_option = has_url_option(store);
    if let Some(path) = &store.url_file {
        if is_option {
            print_message("warning: both --url and --url-file are given, and --url-file takes precedence; remove one");
        }
        return registry.parse_file(path).map(Some);
    }
    let file = std::env::var_os("DLOCK_URL_FILE").filter(|file| !file.is_empty() && !is_option);
    match (store.url.as_deref(), file) {
        (None, None) => Ok(None),
        (None | Some(""), Some(file)) => registry.parse_file(file).map(Some),
        (Some(url), _) if url.trim().is_empty() => {
            let setting = if is_option { "--url" } else { "DLOCK_URL" };
            Err(dlocks::Error::invalid_config(format!("{setting} is empty; set it to the store's URL")))
        }
        (Some(url), file) => {
            let url = registry.parse(url)?;
            if file.is_some_and(|file| registry.parse_file(file).ok().as_ref() != Some(&url)) {
                print_message(
                    "warning: DLOCK_URL and DLOCK_URL_FILE differ, and DLOCK_URL takes precedence; unset one",
                );
            }
            Ok(Some(url))
        }
    }
}
