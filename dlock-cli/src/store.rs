//! Connects to the store specified on the command line.

use crate::cli::StoreArgs;
use crate::exit::{CONFIG, Failure, print_message};
use dlocks::{Config, Locks, StoreUrl};
use std::path::Path;
use std::sync::{Once, OnceLock};

pub(crate) const PRIVATE: &str =
    "no --url, --url-file or DLOCK_URL is given, so these are only the locks of this user on this machine";

/// Connects to the given store, or to the lock file in the user's state folder.
pub(crate) async fn connect(store: &StoreArgs, label: Option<String>) -> Result<Locks, Failure> {
    connect_to(url(store)?, store, label).await
}

/// Returns a client that connects when it is first used.
#[cfg(feature = "exporter")]
pub(crate) async fn connect_later(store: &StoreArgs) -> Result<Locks, Failure> {
    let mut config = Config::new(url(store)?);
    config.prefix = store.prefix.clone();
    config.lazy = Some(true);
    Ok(store.context.registry.connect_with(&config).await?)
}

/// Says which store a command that takes a lock uses, if the user has named none.
pub(crate) fn note_private_store(store: &StoreArgs) -> Result<(), Failure> {
    if given_url(store)?.is_none() {
        let url = url(store)?;
        print_message(&format!(
            "no --url, --url-file or DLOCK_URL: this lock only excludes processes of this user on this machine ({url}); \
             name the store to silence this notice"
        ));
    }
    Ok(())
}

/// Connects for a command that only looks at existing locks. Creates no lock file. Calls `note` if there is no such file, or if
/// the user gave no URL.
pub(crate) async fn connect_existing(store: &StoreArgs, note: fn(&str)) -> Result<Locks, Failure> {
    let mut url = url(store)?;
    let file = Path::new(url.path());
    if given_url(store)?.is_none() {
        note(&format!("{PRIVATE} ({url})"));
    } else if url.scheme() == "local"
        && url.hosts().is_empty()
        && matches!(file.try_exists(), Ok(false))
        && file.parent().is_some_and(|folder| folder.is_dir() || folder == Path::new(""))
    {
        note(&format!("the lock file {} does not exist, so it has no locks; check its name", file.display()));
        // A script may ask before the first run has made the file, and must then find every lock free.
        url = "memory:".parse()?;
    }
    connect_to(url, store, None).await
}

pub(crate) async fn connect_to(url: StoreUrl, store: &StoreArgs, label: Option<String>) -> Result<Locks, Failure> {
    let mut config = Config::new(url);
    config.prefix = store.prefix.clone();
    config.label = label;
    // A URL that is shared with a service may have `lazy=true`, but every command needs the store at once.
    config.lazy = Some(false);
    config.wait_through_outages = Some(true);
    Ok(store.context.registry.connect_with(&config).await?)
}

pub(crate) fn url(store: &StoreArgs) -> Result<StoreUrl, Failure> {
    given_url(store)?.map_or_else(default_url, Ok)
}

/// The URL that the user gave, if any. The first call prints the warnings about it.
pub(crate) fn given_url(store: &StoreArgs) -> Result<Option<StoreUrl>, Failure> {
    // The file may be a pipe, which can be read only once.
    static GIVEN: OnceLock<dlocks::Result<Option<StoreUrl>>> = OnceLock::new();
    static WARNED: Once = Once::new();
    let url = GIVEN.get_or_init(|| read_url(store)).clone()?;
    if let Some(url) = &url {
        WARNED.call_once(|| {
            url.warnings().iter().for_each(|warning| print_message(&format!("warning: {warning}")));
            if store.prefix.as_deref().is_some_and(|prefix| prefix.trim() != prefix) {
                print_message(
                    "warning: --prefix has white space at its start or end, so clients without it get other locks",
                );
            }
            if store.prefix.as_deref().zip(url.param("prefix")).is_some_and(|(option, parameter)| option != parameter) {
                print_message(
                    "warning: --prefix and the URL's parameter prefix differ, and --prefix counts; remove one",
                );
            }
        });
    }
    Ok(url)
}

/// The first of `--url-file`, `--url`, `DLOCK_URL` and `DLOCK_URL_FILE` counts. Released versions ignore `DLOCK_URL_FILE`, so it must
/// not override a setting that they obey.
fn read_url(store: &StoreArgs) -> dlocks::Result<Option<StoreUrl>> {
    let is_option = store.url.is_some() && store.url != std::env::var("DLOCK_URL").ok();
    if let Some(path) = &store.url_file {
        if is_option {
            print_message("warning: both --url and --url-file are given, and --url-file counts; remove one");
        }
        return StoreUrl::from_file(path).map(Some);
    }
    let file = std::env::var_os("DLOCK_URL_FILE").filter(|file| !file.is_empty() && !is_option);
    match (store.url.as_deref(), file) {
        (None, None) => Ok(None),
        (None | Some(""), Some(file)) => StoreUrl::from_file(file).map(Some),
        (Some(url), _) if url.trim().is_empty() => {
            let setting = if is_option { "--url" } else { "DLOCK_URL" };
            Err(dlocks::Error::invalid_config(format!("{setting} is empty; set it to the store's URL")))
        }
        (Some(url), file) => {
            let url = url.parse()?;
            if file.is_some_and(|file| StoreUrl::from_file(file).ok().as_ref() != Some(&url)) {
                print_message("warning: DLOCK_URL and DLOCK_URL_FILE differ, and DLOCK_URL counts; unset one");
            }
            Ok(Some(url))
        }
    }
}

#[cfg(feature = "local")]
fn default_url() -> Result<StoreUrl, Failure> {
    use std::path::PathBuf;
    let absolute = |name: &str| std::env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let Some(state) = absolute("XDG_STATE_HOME").or_else(|| Some(absolute("HOME")?.join(".local/state"))) else {
        return Err(Failure::new(CONFIG, "no store is given, and HOME is not set; set DLOCK_URL or --url"));
    };
    let folder = state.join("dlock");
    make_private(&folder).map_err(|error| {
        let message = format!("can't make the private folder {}: {error}; set DLOCK_URL or --url", folder.display());
        Failure::new(CONFIG, message)
    })?;
    let path = folder.join("locks.db");
    let Some(path) = path.to_str() else {
        let message = format!("the name of the folder {} is not UTF-8; set DLOCK_URL or --url", folder.display());
        return Err(Failure::new(CONFIG, message));
    };
    let escaped = path.replace('%', "%25").replace('?', "%3F").replace('#', "%23");
    Ok(format!("local:{escaped}").parse()?)
}

/// Makes a folder private to this user, because anyone who can read a lock file can block all locks in it.
#[cfg(feature = "local")]
fn make_private(folder: &std::path::Path) -> std::io::Result<()> {
    use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
    std::fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let found = std::fs::metadata(folder)?;
    let user = rustix::process::geteuid().as_raw();
    if found.uid() != user {
        return Err(std::io::Error::other(format!("it belongs to user {}, and this is user {user}", found.uid())));
    }
    if found.mode() & 0o077 != 0 {
        std::fs::set_permissions(folder, std::fs::Permissions::from_mode(0o700))?;
    }
    Ok(())
}

#[cfg(not(feature = "local"))]
fn default_url() -> Result<StoreUrl, Failure> {
    Err(Failure::new(CONFIG, "no store is given; set DLOCK_URL or --url (this build has no local store)"))
}
