//! [`Ticket`]: hands a held lock to another process.

mod borrowed;
mod steps;

use crate::api::options::check_parking;
use crate::backend::Parked;
use crate::backend::parked::cannot_park;
use crate::client::Client;
use crate::client::store::Store;
use crate::user_input::{bare, is_wrapping};
use crate::{Error, ErrorKind, FencingToken, HolderId, LockGuard, LockKey, Locks, LostCause, Mode, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

/// The right to take over a held lock, once. Its text is one word, which fits into a message or a variable.
///
/// A ticket is no secret: whoever can inspect the lock can write its ticket.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), dlock_core::Error> {
/// # let locks = dlock_core::Locks::new(dlock_core::memory::Memory::new())?;
/// // The web request:
/// let guard = locks.lock("invoices/42").acquire().await?;
/// let message = guard.into_ticket(std::time::Duration::from_secs(600)).await?.to_string();
/// // The worker, in another process:
/// let guard = locks.adopt(&message.parse()?).await?;
/// assert!(locks.adopt(&message.parse()?).await.is_err());
/// guard.release().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub struct Ticket {
    key: LockKey,
    parked: Parked,
}

/// The first part of a ticket's text. The number is the version of the format.
const BEGINNING: &str = "dlock1.";

impl Ticket {
    /// Whether a text begins like a ticket or contains one, so that it is surely not meant as a key.
    #[doc(hidden)]
    pub fn is_meant_by(text: &str) -> bool {
        let has_ticket = |word: &str| word.find(BEGINNING).is_some_and(|start| word[start..].parse::<Self>().is_ok());
        bare(text).starts_with(BEGINNING) || text.split(is_wrapping).any(has_ticket)
    }

    /// The lock's key, including the prefix of the client that made the ticket.
    pub fn key(&self) -> &LockKey {
        &self.key
    }

    /// The holder id that `inspect` shows for this ticket.
    #[doc(hidden)]
    pub fn holder(&self) -> &HolderId {
        &self.parked.holder
    }

    /// A fencing token for the time until the adoption. It is at least as large as the guard's, and smaller than the
    /// adopter's.
    pub fn token(&self) -> FencingToken {
        self.parked.token
    }
}

impl fmt::Display for Ticket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{BEGINNING}{}.{}.{}", self.key.to_plain_text("/"), self.parked.token, self.parked.holder)
    }
}

impl FromStr for Ticket {
    type Err = Error;

    /// Ignores white space, quotes and a byte order mark around the text.
    fn from_str(text: &str) -> Result<Self> {
        let text = bare(text);
        let read = || {
            let (key, rest) = text.strip_prefix(BEGINNING)?.split_once('.')?;
            let (token, holder) = rest.split_once('.')?;
            // The length of the id shows that the text was not cut off.
            let holder = Some(holder).filter(|id| id.len() == 32 && id.bytes().all(|byte| byte.is_ascii_hexdigit()))?;
            let parked = Parked::new(HolderId::from_store(holder), FencingToken(token.parse().ok()?));
            Some(Self { key: LockKey::from_plain_text(key, "/")?, parked })
        };
        read().ok_or_else(|| {
            Error::invalid_config(match text {
                "" => "the ticket is empty; pass the text that into_ticket or `dlock acquire` gave",
                _ if text.starts_with(BEGINNING) => "the ticket is damaged or cut off; pass its whole text",
                _ => {
                    "this is not a ticket, which begins with dlock1; pass the text that into_ticket or `dlock acquire` \
                     gave"
                }
            })
        })
    }
}

impl Serialize for Ticket {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for Ticket {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// Frees the lock if the caller never receives its ticket.
struct Undelivered {
    store: Arc<Store>,
    ticket: Ticket,
    time: Duration,
    is_delivered: bool,
}

impl Drop for Undelivered {
    fn drop(&mut self) {
        if !self.is_delivered && self.store.runtime().is_in_this_process() {
            let Ticket { key, parked } = self.ticket.clone();
            self.store.free(key, parked, self.time);
        }
    }
}

impl LockGuard {
    /// Ends this guard, but leaves the lock in the store for `time`, or until a client [adopts](Locks::adopt) it. The
    /// lock is never free in between, and this process may exit.
    ///
    /// The lock must be exclusive, and the time at most a day. The store rounds the time up as it does a TTL. On etcd
    /// and Consul, a lock can be handed over 256 times in a row.
    ///
    /// No client's clock can end a ticket early, but the lock may stay longer. On Consul, it may stay twice as long.
    /// Its whole lifetime starts again after a restart or an election in etcd or Consul, and after a reboot with
    /// `local:`. A client that is already waiting may need five seconds to learn the ticket's expiry time.
    ///
    /// # Cancel safety
    /// Cancel-safe: if the future is dropped, the lock is released in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// After each error, the lock is released. If the store is unreachable, the client keeps trying that in the
    /// background until `time` is over.
    /// - [`LeaseLost`](ErrorKind::LeaseLost): the lock was lost before this call.
    /// - [`Unavailable`](ErrorKind::Unavailable): the store did not reply within `op_timeout`.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): the lock is not exclusive, the time is out of range, or the
    ///   guard's [`at_least`](crate::Lock::at_least) is not over. A ticket can't pass that on.
    /// - [`Unsupported`](ErrorKind::Unsupported): the store has no tickets. That is ZooKeeper, and Consul with
    ///   `consul_lock=true`.
    pub async fn into_ticket(self, time: Duration) -> Result<Ticket> {
        let held = self.held();
        let store = held.store().clone();
        let key = held.key().clone();
        let in_context = |error| held.store().in_context(error, "hand over", held.key());
        let has_at_least = held.has_at_least();
        held.cancel_at_least();
        check_parking(&*store.backend, held.mode(), time).map_err(in_context)?;
        if has_at_least && self.is_valid() {
            let message = "a ticket can't keep the lock's at_least; leave out at_least, or call cancel_at_least first";
            return Err(in_context(Error::invalid_config(message)));
        }
        let (lost, ending) = self.into_claim().end(Some(store.parking_time(time)));
        let park = async move {
            let parked = match ending {
                Some(ending) => ending.carry_out(store.clone()).await,
                None => Ok(None),
            };
            let parked = lost.map_or(parked, |cause| Err(Error::lost(cause)))?;
            let parked = parked.ok_or_else(|| Error::lost(LostCause::Released))?;
            Ok(Undelivered { store, ticket: Ticket { key, parked }, time, is_delivered: false })
        };
        let park = held.store().calls.call(park).holding(&held.store().cleanups, held.key());
        let mut made = park.await.map_err(in_context)?;
        made.is_delivered = true;
        Ok(made.ticket.clone())
    }
}

impl Locks {
    /// Takes over the lock of a ticket, with the client's TTL and label, and with a larger token. Of all calls with one
    /// ticket, only one succeeds. To give up a ticket, adopt it and release the guard. A step of `dlock run TICKET`
    /// that still runs is told to stop, and the call takes the lock only after that.
    ///
    /// # Cancel safety
    /// If the future is dropped, the steps may have stopped, and the ticket may be consumed. The lock is then released
    /// in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// - [`LeaseLost`](ErrorKind::LeaseLost): the ticket was already adopted or has expired, or its lock was broken.
    /// - [`Unavailable`](ErrorKind::Unavailable): the store did not reply within `op_timeout`. The ticket may be
    ///   consumed.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): the ticket's key lacks this client's prefix.
    pub async fn adopt(&self, ticket: &Ticket) -> Result<LockGuard> {
        self.take_over(ticket, None, "adopt").await
    }

    /// Keeps the lock of a ticket for `time` from now, but for at least 30 s, because a step of `dlock run TICKET` may
    /// count on that time. The ticket's text stays the same.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`adopt`](Self::adopt), but the ticket is never consumed.
    pub async fn renew_ticket(&self, ticket: &Ticket, time: Duration) -> Result<()> {
        let granted = self.renew_ticket_beside_steps(ticket, time).await?;
        if granted != time {
            tracing::warn!(
                key = %ticket.key,
                ?granted,
                "the ticket stays longer than requested; renew it for at least 30 s"
            );
        }
        Ok(())
    }

    /// Like [`renew_ticket`](Self::renew_ticket), but returns the time that the ticket has got.
    ///
    /// # Cancel safety
    /// Cancel-safe: a call that has started is completed in the [background](crate::Locks#shutdown).
    ///
    /// # Errors
    /// The same errors as [`renew_ticket`](Self::renew_ticket).
    #[doc(hidden)]
    pub async fn renew_ticket_beside_steps(&self, ticket: &Ticket, time: Duration) -> Result<Duration> {
        let client = self.0.clone();
        let own = ticket.clone();
        let renew = async move {
            key_for(&client, &own).await?;
            check_parking(&*client.store.backend, Mode::Exclusive, time)?;
            // The request may arrive late, when a step has begun (rule P6).
            let time = time.max(Ticket::STEP_TTL);
            client.store.prolong(&own.key, &own.parked, time).await?.then_some(time).ok_or_else(used_up)
        };
        let store = &self.0.store;
        store.calls.call(renew).await.map_err(|error| store.in_context(error, "renew", &ticket.key))
    }
}

/// Connects the client, and returns the ticket's key without the client's prefix.
async fn key_for(client: &Client, ticket: &Ticket) -> Result<String> {
    client.connect().await?;
    if !client.store.backend.can_park() {
        return Err(cannot_park());
    }
    let key = ticket.key.as_str();
    let prefix = &client.store.settings.prefix;
    let own =
        if prefix.is_empty() { Some(key) } else { key.strip_prefix(prefix).and_then(|key| key.strip_prefix('/')) };
    own.map(str::to_owned).ok_or_else(|| {
        Error::invalid_config(format!(
            "the ticket is not for the prefix {prefix:?}; use the prefix with which it was made"
        ))
    })
}

fn used_up() -> Error {
    let message = "the store has no lock for this ticket: it was adopted, released or broken, it has expired, or it \
                   is for another store";
    Error::new(ErrorKind::LeaseLost, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_of_a_ticket_is_one_word_and_never_changes() {
        let holder = HolderId::from_store("0123456789abcdef0123456789abcdef");
        let ticket =
            Ticket { key: LockKey::new("shop/a b.$é").unwrap(), parked: Parked::new(holder, FencingToken(7)) };
        let text = "dlock1.shop/a=20b=2e=24=c3=a9.7.0123456789abcdef0123456789abcdef";
        assert_eq!(ticket.to_string(), text);
        for saved in [text.to_owned(), format!("\u{feff}{text}\r\n"), format!(" \"{text}\"")] {
            assert_eq!(saved.parse::<Ticket>().unwrap(), ticket);
        }
        assert_eq!(serde_json::from_str::<Ticket>(&serde_json::to_string(&ticket).unwrap()).unwrap(), ticket);
        for end in 0..text.len() {
            assert_eq!(text[..end].parse::<Ticket>().unwrap_err().kind(), ErrorKind::InvalidConfig);
        }
    }
}
