//! [`StoreMove`]: what an operator does to move locks to another store.

use super::backend::{MovingBackend, check_different, own_request};
use super::pair::{Pair, SWITCH_LABEL, Side, both, switch_in};
use super::permissions::Access;
use super::switches::{Mark, StoredSwitch, Switches};
use crate::api::locks::checked_in_flight;
use crate::types::note::MOVE_KEYS;
use crate::url::risks::Risk;
use crate::{
    Attempt, Config, Effect, Error, ErrorKind, FencingToken, HolderId, LockBackend, LockGuard, LockInfo, LockKey,
    Locks, Registry, Result, StoreUrl, Ttl,
};
use futures_util::future::join;
use std::sync::Arc;
use std::time::Duration;

/// How far the offset is above the old store's tokens. Tokens that count microseconds need three years for this
/// distance.
const HEADROOM: u64 = 100_000_000_000_000;
/// How much of the distance must be left at the switch.
const LEAST_HEADROOM: u64 = HEADROOM / 10;
/// How long a store keeps the switch for clients that read no notes.
const TEN_YEARS: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// Moves locks to another store while clients keep running, as `dlock move` does.
///
/// 1. Give all clients the URL [`both`](Self::both).
/// 2. Call [`switch`](Self::switch), and wait until [`only_in_old_store`](Self::only_in_old_store) is empty.
/// 3. Give all clients the URL [`new_url`](Self::new_url).
///
/// ```
/// # mod dlocks { pub use dlock_core::*; pub fn registry() -> Registry { Registry::new() } }
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), dlock_core::Error> {
/// use dlocks::{Config, StoreMove};
/// let registry = dlocks::registry();
/// let plan = StoreMove::prepare(&registry, &"memory:old".parse()?, &"memory:new".parse()?).await?;
/// let locks = registry.connect_with(&Config::new(plan.both().clone())).await?;
/// let before = locks.lock("invoices/42").run(async |held| held.token()).await?;
///
/// let _switch = plan.switch().await?;
/// let locks = registry.connect_with(&Config::new(plan.new_url().clone())).await?;
/// assert!(locks.lock("invoices/42").acquire().await?.token() > before);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
#[non_exhaustive]
pub struct StoreMove {
    pair: Arc<Pair>,
    both: StoreUrl,
    new: StoreUrl,
    prefix: Option<String>,
    refuses_old_url: bool,
}

/// The result of [`StoreMove::switch`].
#[derive(Debug)]
#[must_use = "some stores keep the switch only while this value exists"]
#[non_exhaustive]
pub enum Switch {
    /// The stores keep the switch.
    Stored,
    /// Neither store has notes, or can keep a lock for years, so clients see the switch only through this guard. Keep
    /// it until no client has the `move:` URL. If the guard is lost, call `switch` again.
    Held(LockGuard),
}

impl StoreMove {
    /// Connects to both stores, and takes a lock in each. If `new` has no `token_offset`, each call chooses another
    /// one. To continue a move, pass the same `new` as the clients have.
    ///
    /// # Cancel safety
    /// If the future is dropped, a lock that no other client needs may stay for 30 s.
    ///
    /// # Errors
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): the URLs lead to the same locks or have different prefixes, or
    ///   the offset is too small.
    /// - [`Unauthorized`](ErrorKind::Unauthorized): a store's user may not write the keys under `dlock-move/`.
    /// - The errors of [`Registry::connect_with`]. They say which store has failed.
    pub async fn prepare(registry: &Registry, old: &StoreUrl, new: &StoreUrl) -> Result<Self> {
        StoreUrl::check_move(old, new)?;
        let op_timeout = Config::op_timeout_of(old)?.max(Config::op_timeout_of(new)?);
        let mut new = registry.described(new.clone())?;
        let [old_side, new_side] = connect_sides(registry, &[old, &new].map(Risk::waive_at_connect)).await?;
        let checked = async {
            check_different(&old_side, &new_side, op_timeout).await?;
            let (old, new) = join(next_token(&old_side, op_timeout), next_token(&new_side, op_timeout)).await;
            both(old, new)
        };
        let checked = checked.await;
        let _ = join(old_side.backend.close(), new_side.backend.close()).await;
        let (token, _) = checked?;
        if new.token_offset()? == 0 {
            // The random part keeps apart the switches of moves from stores with equal tokens.
            let offset = token.0.saturating_add(HEADROOM + rand::random_range(0..1_000_000_000_000));
            new.set_param("token_offset", offset.to_string());
        }
        let both = StoreUrl::of_move(old.clone(), new.clone())?;
        let pair = MovingBackend::connect(registry, &both, [old.clone(), new.clone()]).await?.0;
        let plan = Self { pair, prefix: both.param("prefix").map(str::to_owned), both, new, refuses_old_url: true };
        if !plan.is_switched().await? {
            plan.check_headroom(token)?;
        }
        Ok(plan)
    }

    /// A move between two backends that have no URLs.
    #[cfg(test)]
    pub(crate) fn between([old, new]: [Arc<dyn LockBackend>; 2], offset: u64, op_timeout: Duration) -> Result<Self> {
        let new = Side::new(super::offset::OffsetBackend::wrap(new, offset));
        let pair = Arc::new(Pair::new(Side::old(old), new, [0, offset], op_timeout)?);
        Ok(Self { pair, both: "memory:".parse()?, new: "memory:".parse()?, prefix: None, refuses_old_url: true })
    }

    /// Names the prefix of clients that set it outside their URL. Only they are then refused with the old URL.
    #[doc(hidden)]
    #[must_use]
    pub fn for_prefix(self, prefix: Option<String>) -> Self {
        Self { prefix: prefix.or(self.prefix), ..self }
    }

    /// Makes the [switch](Self::switch) refuse no client that has the old URL, because another program keeps using it.
    /// If the switch was made before, repeating it lifts its refusal.
    #[must_use]
    pub fn refusing_nobody(self) -> Self {
        Self { refuses_old_url: false, ..self }
    }

    /// The offsets of all switches from the old URL that its note has.
    ///
    /// # Errors
    /// Fails if the old store can't be reached.
    #[doc(hidden)]
    pub async fn noted_offsets(&self) -> Result<Vec<u64>> {
        let pair = &self.pair;
        let (switches, _) = pair.old.read(pair.read_by(), Switches::read(&*pair.old.backend)).await?;
        Ok(switches.left_with(pair.old_offset).collect())
    }

    /// The URL with which a client holds each lock in both stores.
    pub fn both(&self) -> &StoreUrl {
        &self.both
    }

    /// The URL of the new store, with its `token_offset`.
    pub fn new_url(&self) -> &StoreUrl {
        &self.new
    }

    /// The number that clients add to the tokens of the new store.
    pub fn token_offset(&self) -> u64 {
        self.pair.boundary
    }

    /// A backend that holds each lock in both stores. Close it when you are done.
    pub fn backend(&self) -> Arc<dyn LockBackend> {
        Arc::new(MovingBackend(self.pair.clone()))
    }

    /// Whether the switch has been made.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if a store can't be reached.
    pub async fn is_switched(&self) -> Result<bool> {
        self.pair.is_switched(self.pair.read_by()).await
    }

    /// Returns the locks that a client of the new store alone would take although they are held. Their holders are
    /// clients that don't have the `move:` URL yet, and tickets or finished jobs from before the switch. The call
    /// takes a second if it finds any, and misses holders that release their locks sooner. Only keys that begin
    /// with `prefix` count.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    ///
    /// # Errors
    /// Fails if a store can't be reached.
    pub async fn only_in_old_store(&self, prefix: &str) -> Result<Vec<LockInfo>> {
        super::left_behind::find(&self.pair, prefix).await
    }

    /// Makes all clients of both stores use the new store's tokens. Call it only when no client has the old URL alone,
    /// because resources reject the tokens of such a client from now on. A switch can't be undone, but it can be made
    /// again. The call also copies the runs of all jobs to the new store.
    ///
    /// A client that starts later with the old URL and the same prefix gets no lock, unless you call
    /// [`refusing_nobody`](Self::refusing_nobody).
    ///
    /// # Cancel safety
    /// If the future is dropped, the switch may have been made. Call `switch` again.
    ///
    /// # Errors
    /// Fails if a store can't be reached, or if the offset is too small. After an outage, the switch may have been
    /// made.
    pub async fn switch(&self) -> Result<Switch> {
        let pair = &self.pair;
        if !self.is_switched().await? {
            self.check_headroom(next_token(&pair.old, pair.op_timeout).await?)?;
        }
        let prefix = self.prefix.as_deref().filter(|prefix| !prefix.is_empty());
        let in_flight = self.both.param("in_flight").and_then(|text| text.trim().parse().ok());
        let carried = pair.carry_notes(prefix, in_flight.map(checked_in_flight).transpose()?).await;
        carried.map_err(|error| error.during("copy the runs of the jobs", None))?;
        // The lock comes first, so that all clients switch at the same moment.
        let switch = self.switch_as_lock().await?;
        let refused = self.update_refusals(prefix).await;
        refused.map_err(|error| error.with_effect(Effect::Unknown).during("make the switch", None))?;
        for (side, is_new) in [(&pair.new, true), (&pair.old, false)] {
            let mark = match pair.mark_in(side, pair.read_by()).await? {
                Some(mark) => mark,
                None => Mark { token: Some(next_token(side, pair.op_timeout).await?), since: Some(pair.clock.wall()) },
            };
            let offsets = [pair.old_offset, pair.boundary];
            let stored = StoredSwitch { offsets, is_new, prefix: prefix.map(str::to_owned), mark };
            let add = side.on_own_keys(Access::Write, Switches::add(&*side.backend, stored));
            let added = side.read(pair.read_by(), add).await;
            added.map_err(|error| error.with_effect(Effect::Unknown).during("make the switch", None))?;
        }
        Ok(switch)
    }

    async fn update_refusals(&self, prefix: Option<&str>) -> Result<()> {
        self.pair.admit_returning_clients().await?;
        if self.refuses_old_url {
            self.pair.refuse_old_url(prefix, &self.new).await
        } else {
            self.pair.admit_old_url().await
        }
    }

    async fn switch_as_lock(&self) -> Result<Switch> {
        let pair = &self.pair;
        let can_keep = |side: &&Side| side.backend.can_park() && side.backend.longest_parking() >= TEN_YEARS;
        let sides: Vec<_> = [&pair.new, &pair.old].into_iter().filter(can_keep).collect();
        for side in &sides {
            self.store_switch(side).await.map_err(|error| side.blame(error).during("make the switch", None))?;
        }
        if !sides.is_empty() || [&pair.new, &pair.old].iter().any(|side| side.backend.notes().is_some()) {
            return Ok(Switch::Stored);
        }
        // Several processes can hold a shared lock, so one can relieve another.
        let mut lock =
            Locks::builder(self.backend()).op_timeout(pair.op_timeout).build()?.lock(pair.switch_key.as_str());
        lock.0.label = Some(SWITCH_LABEL.into());
        lock.shared().acquire().await.map(Switch::Held)
    }

    async fn store_switch(&self, side: &Side) -> Result<()> {
        let pair = &self.pair;
        let request = || own_request(pair.switch_key.clone(), pair.op_timeout);
        let lease = match side.backend.try_acquire(&request()).await? {
            Attempt::Acquired(lease) => lease,
            Attempt::Held(_) if switch_in(&side.inspect(&pair.switch_key, pair.read_by()).await?).is_some() => {
                return Ok(());
            }
            Attempt::Held(_) => return Err(busy()),
        };
        // The label appears only together with the long TTL, so a crash can't leave a switch that soon expires.
        let parked = lease.park(&request().with_label(SWITCH_LABEL).with_ttl(Ttl::unchecked(TEN_YEARS))).await;
        if !matches!(parked, Ok(Some(_))) {
            let _ = lease.release(pair.clock.now() + pair.op_timeout).await;
        }
        parked?.map(drop).ok_or_else(busy)
    }

    fn check_headroom(&self, old: FencingToken) -> Result<()> {
        if old.0.saturating_add(LEAST_HEADROOM) <= self.pair.boundary {
            return Ok(());
        }
        Err(Error::invalid_config(format!(
            "the token_offset of the new store is too small, because the old store's tokens have reached {old}; \
             remove it from the new URL to get another one, and start the move again"
        )))
    }
}

fn busy() -> Error {
    Error::new(ErrorKind::Unavailable, "another process is making the switch; try again in half a minute")
}

/// Takes and releases a new lock. The tokens of all keys of a store are close to each other, because they count its
/// time or its writes.
async fn next_token(side: &Side, op_timeout: Duration) -> Result<FencingToken> {
    let request = own_request(LockKey::new(format!("{MOVE_KEYS}{}", HolderId::random()))?, op_timeout);
    let token = async {
        let lease = match side.backend.try_acquire(&request).await? {
            Attempt::Acquired(lease) => lease,
            Attempt::Held(_) => return Err(Error::new(ErrorKind::Unexpected, "the store reports a new lock as held")),
        };
        lease.release(side.backend.clock().now() + op_timeout).await.map(|_| lease.last_token())
    };
    side.call(side.on_own_keys(Access::Write, token)).await.map_err(|error| error.during("take a lock", None))
}

impl MovingBackend {
    /// `url` has the settings that both stores share.
    pub(crate) async fn connect(registry: &Registry, url: &StoreUrl, urls: [StoreUrl; 2]) -> Result<Self> {
        let op_timeout = url.op_timeout()?;
        let offsets = [urls[0].token_offset()?, urls[1].token_offset()?];
        let [old, new] = connect_sides(registry, &with_settings_of(url, urls)).await?;
        let pair = Pair::new(old, new, offsets, op_timeout)?;
        // A client that may not read the switch fails now, and not at its first lock.
        let checked = async {
            pair.is_switched(pair.read_by()).await?;
            check_different(&pair.old, &pair.new, op_timeout).await
        };
        match checked.await {
            Ok(()) => Ok(Self(Arc::new(pair))),
            Err(error) => {
                let _ = pair.close().await;
                Err(error.during("connect", None))
            }
        }
    }
}

/// These settings of the client decide how long a store's `connect` waits after a failover.
fn with_settings_of(client: &StoreUrl, mut urls: [StoreUrl; 2]) -> [StoreUrl; 2] {
    for name in ["ttl", "lazy"] {
        if let Some(value) = client.param(name) {
            urls.iter_mut().for_each(|url| url.set_param(name, value.to_owned()));
        }
    }
    urls
}

async fn connect_sides(registry: &Registry, [old, new]: &[StoreUrl; 2]) -> Result<[Side; 2]> {
    let [at_old, at_new] = [old, new].map(|url| registry.location_of(url));
    // A user must be able to leave a store that is unsafe.
    match join(registry.connect_store(&Risk::waive_at_connect(old)), registry.connect_store(new)).await {
        (Ok(from), Ok(to)) => Ok([Side::old(from).at(old, at_old), Side::new(to).at(new, at_new)]),
        (Err(error), _) => Err(error.in_store("old")),
        (_, Err(error)) => Err(error.in_store("new")),
    }
}
