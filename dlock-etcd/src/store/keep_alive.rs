//! Renews a lease, and proves that the present leader has done so (rule V5).
//!
//! The leader renews a lease without the other members. Before 3.4.31 and 3.5.13, a leader whose disk has stalled keeps
//! doing that after they have replaced it. Such a member can't answer a linearizable read.

use super::EtcdStore;
use crate::error::{classify, from_etcd, is_token_refused};
use crate::session::EtcdSession;
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, Result};
use etcd_client::{GetOptions, ResponseHeader};
use futures_util::FutureExt;
use futures_util::future::try_join;
use std::sync::atomic::Ordering;
use std::time::Duration;

impl EtcdStore {
    pub(super) async fn renew_at_leader(&self, session: &EtcdSession) -> Result<()> {
        if session.stream.try_lock().is_err() {
            // An earlier keep-alive still waits for its reply.
            let sent = *locked(&session.stream_used);
            self.requests.connection.replace_if_silent(sent, self.max_silence(session)).await;
        }
        let member = self.requests.connection.member();
        let known_term = session.term.load(Ordering::Relaxed);
        // A failed read must not cancel the renewal, whose reply may say that the lease is gone.
        let read = self.read_term(session).map(Ok);
        let term = try_join(self.renew_lease(session), read).await?.1?;
        if term != Some(known_term) {
            // The member may have learned of a new leader only after it had renewed the lease by itself.
            self.renew_lease(session).await?;
        }
        if self.requests.connection.member() != member {
            return Err(left_member_error());
        }
        session.term.store(term.unwrap_or(known_term), Ordering::Relaxed);
        Ok(())
    }

    /// All of the session's locks depend on the keep-alives, so replace the connection early if the server stops
    /// replying.
    fn max_silence(&self, session: &EtcdSession) -> Duration {
        (session.ttl / 6).min(self.requests.op_timeout * 3 / 4)
    }

    /// Succeeds only if the member reaches a leader with a quorum. Returns the leader's term, unless the server refuses
    /// the user. The server checks the user last, so a keep-alive needs neither a permission nor a new login.
    async fn read_term(&self, session: &EtcdSession) -> Result<Option<u64>> {
        let connection = &self.requests.connection;
        let mut client = connection.client().kv_client();
        let read = client.get(connection.probe_key(), Some(GetOptions::new().with_count_only()));
        match connection.answer(self.max_silence(session), Box::pin(read)).await.ok_or_else(left_member_error)? {
            Ok(response) => Ok(response.header().map(ResponseHeader::raft_term)),
            Err(error) if is_token_refused(&error) || classify(&error).0 == ErrorKind::Unauthorized => Ok(None),
            Err(error) => {
                connection.doubt();
                Err(from_etcd(error))
            }
        }
    }

    async fn renew_lease(&self, session: &EtcdSession) -> Result<()> {
        let max_silence = self.max_silence(session);
        let Ok(mut slot) = session.stream.try_lock() else {
            // An earlier keep-alive still waits for its reply, so this one needs a stream of its own (rule V5).
            let kept = |client| session.keep_alive(client, None);
            return session.check(self.requests.answer_within(max_silence, kept).await).map(drop);
        };
        *locked(&session.stream_used) = Clock::system().now();
        // If this future is dropped, the stream must be dropped as well. Otherwise, a late reply would be mistaken for
        // the reply to the next keep-alive (rule V5).
        // A proxy answers on an old stream only after its own next keep-alive, which is up to a third of the TTL later.
        let member = self.requests.connection.member();
        let is_proxied = self.requests.connection.is_proxied.load(Ordering::Relaxed);
        let mut stream = slot.take().filter(|(of, _)| *of == member && !is_proxied).map(|(_, stream)| stream);
        let kept = |client| session.keep_alive(client, stream.take());
        *slot = Some((member, session.check(self.requests.answer_within(max_silence, kept).await)?));
        Ok(())
    }
}

fn left_member_error() -> Error {
    Error::new(ErrorKind::Unavailable, "the client has moved to another member during a keep-alive")
}
