//! [`Settings`]: dlock's own settings in a URL.

use crate::urls::OVERRIDDEN;
use dlock_core::backend::record::{Polling, Purger};
use dlock_core::backend::{Capabilities, Wake};
use dlock_core::{Config, Error, Result, StoreUrl};
use std::time::Duration;

const DATABASE: &str = "dlock";
const COLLECTION: &str = "dlock_locks";
/// The resolution of the server's clock.
pub(crate) const GRANULARITY: Duration = Duration::from_millis(1);
/// How long an expired lease may still block other clients, in addition to the clock margin.
const LATENESS: Duration = Duration::from_millis(200);
/// Each poll costs a write.
const POLLING: Polling = Polling {
    interval: Duration::from_millis(250),
    clock_margin: Duration::from_millis(200),
    granularity: GRANULARITY,
};

/// The capabilities of this backend on a replica set, with the default settings. Elsewhere, waiters poll.
pub const MONGO_CAPABILITIES: Capabilities = Capabilities { wake: Wake::Event, ..capabilities(&POLLING) };

pub(crate) const fn capabilities(polling: &Polling) -> Capabilities {
    Capabilities { lateness: polling.clock_margin.saturating_add(LATENESS), ..polling.capabilities() }
}

#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) database: String,
    pub(crate) collection: String,
    pub(crate) polling: Polling,
    pub(crate) op_timeout: Duration,
    /// The TTL in the URL, for `dlock doctor`.
    pub(crate) ttl: Option<Duration>,
    pub(crate) purges: bool,
    pub(crate) is_read_only: bool,
    /// The parameters of the URL that dlock does not obey.
    pub(crate) overridden: Vec<&'static str>,
}

impl Settings {
    /// Parses a translated URL. `of_client` is the default database of the program's own client.
    pub(crate) fn read(url: &StoreUrl, of_client: Option<&str>) -> Result<Self> {
        let path = path_of(url)?.or(of_client);
        // Many URLs name `admin` only to log in there.
        let database = url.param("database").or(path.filter(|path| *path != "admin")).unwrap_or(DATABASE);
        check_database(database)?;
        if ["admin", "config", "local"].contains(&database) {
            return Err(Error::invalid_config(format!(
                "the database {database} belongs to the server, and can't keep locks; name another one with database="
            )));
        }
        let collection = url.param("collection").unwrap_or(COLLECTION);
        let is_name = |c: char| c.is_ascii_alphanumeric() || "_-".contains(c);
        if !(1..=100).contains(&collection.len()) || !collection.chars().all(is_name) || collection == "system" {
            return Err(Error::invalid_config(
                "the parameter collection is not a valid name; use up to 100 letters, digits, underscores and hyphens",
            ));
        }
        // A single server has one clock, so the margin may be smaller than its default.
        let least = if url.param("clock_margin").is_some() { Duration::ZERO } else { POLLING.clock_margin };
        Ok(Self {
            database: database.to_owned(),
            collection: collection.to_owned(),
            polling: Polling { clock_margin: least, ..POLLING }.with_url(url)?,
            op_timeout: Config::op_timeout_of(url)?,
            ttl: url.duration("ttl").ok().flatten(),
            purges: Purger::after_of(url)?.is_some(),
            is_read_only: url.is_read_only(),
            overridden: OVERRIDDEN.iter().copied().filter(|name| url.param(name).is_some()).collect(),
        })
    }
}

/// The database in the path of a URL.
pub(crate) fn path_of(url: &StoreUrl) -> Result<Option<&str>> {
    let path = Some(url.path().trim_matches('/')).filter(|path| !path.is_empty());
    path.map(check_database).transpose()?;
    Ok(path)
}

/// The error does not show the name, which may be a piece of a password.
fn check_database(name: &str) -> Result<()> {
    if (1..64).contains(&name.len()) && !name.contains(|c: char| c.is_control() || "/\\. \"$".contains(c)) {
        return Ok(());
    }
    Err(Error::invalid_config(
        "the URL does not name a valid database; use up to 63 bytes without spaces, dots, slashes, quotes and $, and \
         name a collection with collection=",
    ))
}
