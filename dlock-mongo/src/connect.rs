//! The driver, and the other ways to connect.

use crate::client::OwnClient;
use crate::collection::Collection;
use crate::deployment::{Deployment, Source};
use crate::error::NO_PRIMARY;
use crate::notes::Notes;
use crate::settings::{MONGO_CAPABILITIES, Settings};
use crate::sharding::check_shard_key;
use crate::store::{MongoBackend, MongoStore, StoreInner};
use crate::urls::{ALIASES, FLAGS, IGNORED, OVERRIDDEN, PASSED_ON, REFUSED, TABLE, UNVERIFIED};
use crate::watcher::Watcher;
use async_trait::async_trait;
use dlock_core::backend::record::{Connect, Purger, RecordStore, WaiterNotifier};
use dlock_core::backend::{Capabilities, Driver, LockBackend, retry_connect};
use dlock_core::{Clock, Error, ErrorKind, LockKey, Moment, Result, StoreUrl};
use mongodb::Client;
use mongodb::bson::Document;
use std::sync::Arc;

/// The driver for `mongodb:` and `mongodb+srv:` URLs.
pub fn driver() -> Driver {
    driver_for(None)
}

/// Like [`driver`], but with the program's own client.
///
/// The client serves each URL without a host, such as `mongodb://?prefix=shop`. Without a path, its default database
/// has the locks. A URL with a host, such as the other half of a move, gets connections of its own.
///
/// dlock ignores the client's concerns and read preference, and never shuts the client down. While tasks wait for a
/// lock on a replica set, a change stream takes one connection of its pool.
///
/// Call [`Locks::close`](dlock_core::Locks::close) before [`Client::shutdown`]. Otherwise the shutdown hangs for as
/// long as a task waits for a lock, for example on a standby, because the change stream keeps a session open.
///
/// The client's connections may depend on your runtime, so `own_thread` does not protect the locks while that runtime
/// is blocked.
pub fn driver_with(client: Client) -> Driver {
    driver_for(Some(client))
}

fn driver_for(given: Option<Client>) -> Driver {
    // MongoDB ignores the case of a parameter's name, as an alias does.
    let names = [PASSED_ON, FLAGS, OVERRIDDEN, UNVERIFIED].concat();
    let in_any_case: Vec<_> = names.into_iter().map(|name| (name, name)).collect();
    let for_init = given.clone();
    let has_own_connections = given.is_none();
    Driver::from_table(&TABLE, move |url| {
        let given = given.clone().filter(|_| url.hosts().is_empty());
        Box::pin(async move {
            let store = MongoStore::open(&url, given).await?;
            Ok(Arc::new(MongoBackend::with_store(store)) as Arc<dyn LockBackend>)
        })
    })
    .with_init(move |url| {
        let given = for_init.clone().filter(|_| url.hosts().is_empty());
        Box::pin(async move {
            let store = MongoStore::open(&url, given).await?;
            let done = crate::index::add(&store.inner.locks).await;
            store.close().await.and(done)
        })
    })
    .with_own_thread(has_own_connections)
    .with_login()
    .with_changing_credentials(uses_cloud_identity)
    .with_aliases(&in_any_case)
    .with_aliases(ALIASES)
    .with_ignored(IGNORED)
    .with_refused(REFUSED)
}

/// Whether the driver gets its credentials from a cloud's provider, rather than from keys in the environment.
fn uses_cloud_identity(url: &StoreUrl) -> bool {
    let has = |name| std::env::var(name).is_ok_and(|value| !value.trim().is_empty());
    match url.param("authMechanism") {
        Some("MONGODB-OIDC") => true,
        // The AWS SDK skips half of a key.
        Some("MONGODB-AWS") => {
            !(has("AWS_ACCESS_KEY_ID") && (has("AWS_SECRET_ACCESS_KEY") || has("SECRET_ACCESS_KEY")))
        }
        _ => false,
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Topology {
    Standalone,
    ReplicaSet,
    Sharded,
}

impl Topology {
    /// Reads the reply to `hello`. A member that has no configuration yet sets only `isreplicaset`.
    pub(crate) fn of(hello: &Document) -> Self {
        if hello.contains_key("setName") || hello.contains_key("isreplicaset") {
            Self::ReplicaSet
        } else if hello.get_str("msg").is_ok_and(|text| text == "isdbgrid") {
            Self::Sharded
        } else {
            Self::Standalone
        }
    }
}

impl MongoStore {
    /// Connects to the database named in a `mongodb://` or `mongodb+srv://` URL. The server creates the collection with
    /// the first lock.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if the URL is invalid, no primary replies within `op_timeout`, or the user may not read the collection.
    /// Also fails if the collection has a collation, or a shard key other than `_id`.
    pub async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::open(url, None).await
    }

    async fn open(url: &StoreUrl, given: Option<Client>) -> Result<Self> {
        let url = &driver().translate(url)?;
        let of_client = given.as_ref().and_then(Client::default_database);
        let settings = Settings::read(url, of_client.as_ref().map(|database| database.name()))?;
        let clock = Clock::system();
        let answer_by = clock.now() + settings.op_timeout;
        let attempt = || Box::pin(attempt(url, &settings, given.clone(), answer_by));
        let is_temporary =
            |error: &Error| error.message() == NO_PRIMARY && !url.flag("directConnection").unwrap_or(true);
        let (topology, [locks, notes]) = retry_connect(&clock, answer_by, is_temporary, attempt).await?;
        let notifier = WaiterNotifier::default();
        let watcher = (topology == Topology::ReplicaSet).then(|| Watcher::start(locks.clone(), notifier.clone()));
        let inner = Arc::new(StoreInner { settings, locks, notes: Notes::new(notes), notifier, watcher });
        let purger = Purger::for_url(Self { inner: inner.clone(), purger: Purger::default() }, url)?;
        Ok(Self { inner, purger })
    }
}

async fn attempt(
    url: &StoreUrl,
    settings: &Settings,
    given: Option<Client>,
    answer_by: Moment,
) -> Result<(Topology, [Collection; 2])> {
    if let Some(client) = given {
        return check(Source::Given(client), settings, answer_by).await;
    }
    let own = Clock::system().timeout_at(answer_by, Box::pin(OwnClient::new(url, settings.op_timeout))).await;
    let own =
        own.ok_or_else(|| Error::new(ErrorKind::Unavailable, "DNS did not respond in time; check the name"))??;
    match check_own(&own, settings, answer_by).await {
        Err(_) if own.lacks_api_version(None) => check_own(&own.successor(None)?, settings, answer_by).await,
        checked => checked,
    }
}

async fn check_own(own: &OwnClient, settings: &Settings, answer_by: Moment) -> Result<(Topology, [Collection; 2])> {
    tokio::select! {
        biased;
        checked = check(Source::Own(Box::new(own.clone())), settings, answer_by) => checked,
        error = own.outage() => Err(error),
    }
}

/// Checks that the servers can keep locks. Returns the collections of the locks and of the notes.
async fn check(source: Source, settings: &Settings, answer_by: Moment) -> Result<(Topology, [Collection; 2])> {
    let deployment = Deployment::new(source, settings.op_timeout);
    let hello = deployment.hello(answer_by).await?.body;
    let topology = Topology::of(&hello);
    if topology == Topology::Standalone {
        deployment.set_standalone();
    }
    let collection = |name, field| Collection {
        deployment: deployment.clone(),
        database: settings.database.clone(),
        name,
        field,
        is_read_only: settings.is_read_only,
        marks: Arc::default(),
    };
    let locks = collection(settings.collection.clone(), "record");
    let notes = collection(format!("{}.notes", settings.collection), "note");
    let key = LockKey::new("dlock-connect")?;
    if hello.get_bool("isWritablePrimary").is_ok_and(|is_primary| !is_primary) {
        // This query finds the primary, if there is one.
        let no_primary =
            |error: Error| if error.is_retryable() { Error::new(ErrorKind::Unavailable, NO_PRIMARY) } else { error };
        locks.query(&key, answer_by).await.map_err(no_primary)?;
    } else {
        locks.check(&key, answer_by).await?;
    }
    if topology == Topology::Sharded {
        tokio::try_join!(check_shard_key(&locks, answer_by), check_shard_key(&notes, answer_by))?;
    }
    Ok((topology, [locks, notes]))
}

#[async_trait]
impl Connect for MongoStore {
    const CAPABILITIES: Capabilities = MONGO_CAPABILITIES;

    async fn connect(url: &StoreUrl) -> Result<Self> {
        Self::connect(url).await
    }
}
