//! [`Bell`]: the first waiter's read already stands at the server, so that a hand-over takes one round trip instead of two (rule D9).
//!
//! The waiter sends `BLPOP` on the lock's bell and `GET` of the lock in one pipeline. The release that hands the lock over rings the bell.
//! Only the reply to `GET` grants the lock. The pipeline extends nothing, because the waiter may have died since it was sent.

use crate::call::Form;
use crate::keys;
use crate::link::Link;
use crate::reply::parse;
use crate::snapshot::split_exclusive;
use dlock_core::{FencingToken, HolderId, LockKey, Moment, Request};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use redis::Value;
use std::sync::Arc;

/// Limits how long the request of a waiter that has vanished can take the ring from a later waiter.
const LONGEST_BLOCK_SECONDS: u8 = 15;

/// The first and the last token of a lease.
pub(crate) type Tokens = (FencingToken, FencingToken);

/// Dropping a bell closes its connection, which ends the request.
pub(crate) struct Bell {
    pub(crate) link: Arc<Link>,
    begun: Moment,
    /// `None` once it has ended.
    listening: Option<BoxFuture<'static, Option<Tokens>>>,
}

impl Bell {
    pub(crate) fn new(link: Arc<Link>, form: Form, request: &Request) -> Self {
        let listening = listen(link.clone(), form, request.key().clone(), request.holder()).boxed();
        Self { begun: link.context.clock.now(), link, listening: Some(listening) }
    }

    pub(crate) fn is_listening_on(&self, link: &Arc<Link>) -> bool {
        self.listening.is_some() && Arc::ptr_eq(&self.link, link)
    }

    /// Resolves when the server shows the waiter as the holder. After a failure, it never resolves.
    ///
    /// # Cancel safety
    /// Cancel-safe.
    pub(crate) async fn granted(&mut self) -> Tokens {
        match self.ended().await {
            Some(tokens) => tokens,
            None => std::future::pending().await,
        }
    }

    /// A notification may arrive just before the reply. It may also come from a client that rings no bell.
    pub(crate) async fn granted_soon(&mut self) -> Option<Tokens> {
        let clock = self.link.context.clock.clone();
        let round_trip = self.link.round_trip();
        clock.timeout_at(clock.now().max(self.begun + round_trip) + round_trip / 4, self.ended()).await?
    }

    async fn ended(&mut self) -> Option<Tokens> {
        let tokens = self.listening.as_mut()?.await;
        self.listening = None;
        tokens
    }
}

async fn listen(link: Arc<Link>, form: Form, key: LockKey, id: HolderId) -> Option<Tokens> {
    let mut spare = link.spares.take(&link.context, &link.address).await?;
    let mut wait = redis::cmd("BLPOP");
    keys::write_helpers(&mut wait, key.as_str(), &[keys::BELL], form == Form::Sharded);
    let mut request = redis::pipe();
    request.add_command(wait).arg(LONGEST_BLOCK_SECONDS).cmd("GET").arg(key.as_str());
    loop {
        // A server that becomes a replica, or gives the slot away, ends `BLPOP` with an error.
        let replies = request.query_async::<Vec<Value>>(&mut spare.socket.connection).await;
        let replies = replies.inspect_err(|error| tracing::debug!(%error, "could not wait at the server")).ok()?;
        let value: String = replies.last().and_then(parse).unwrap_or_default();
        if let Some([_, token, last, _]) = split_exclusive(&value).filter(|[holder, ..]| *holder == id.as_str()) {
            link.spares.put_back(spare);
            return Some((FencingToken(token.parse().ok()?), FencingToken(last.parse().ok()?)));
        }
    }
}
