//! [`Requests`]: sends requests, and tells the connection about their failures.

use crate::connection::{ClientHandle, Connection};
use crate::error::{classify, from_etcd, is_token_refused, may_be_of_one_member};
use dlock_core::{Clock, ErrorKind, Result};
use etcd_client::{Client, Error as EtcdError, GetOptions, KeyValue, ResponseHeader, Txn, TxnResponse};
use std::sync::Arc;
use std::time::Duration;

/// The maximum length of a response, in bytes.
pub(crate) const LONGEST: usize = 256 * 1024 * 1024;

#[derive(Clone)]
pub(crate) struct Requests {
    pub(crate) connection: Arc<Connection>,
    pub(crate) op_timeout: Duration,
}

impl Requests {
    pub(crate) async fn answer<T, F>(&self, request: impl FnMut(Client) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        self.answer_within(self.op_timeout * 3 / 4, request).await
    }

    /// Waits for the reply to a request, and replaces outdated credentials. A server that is silent for `max_silence`
    /// gets a new connection.
    pub(crate) async fn answer_within<T, F>(
        &self,
        max_silence: Duration,
        request: impl FnMut(Client) -> F,
    ) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let sent = Clock::system().now();
        // The box keeps the callers' futures small, because the driver's clients are large.
        let Some(answer) = self.connection.answer(max_silence, Box::pin(self.with_token(request))).await else {
            return Err(EtcdError::EndpointError("the client has left a member that did not answer".into()));
        };
        if let Err(error) = &answer
            && self.connection.reload(sent)
            && classify(error).0 == ErrorKind::Unauthorized
        {
            return Err(EtcdError::EndpointError("the client is logging in with its new credentials".into()));
        }
        if let Err(error) = &answer {
            self.connection.replace_if_dead(sent, error);
        }
        if answer.as_ref().is_err_and(may_be_of_one_member) {
            self.connection.doubt();
        }
        answer
    }

    /// Sends a request. If the server wants a new auth token, logs in and sends the request once more.
    async fn with_token<T, F>(&self, mut request: impl FnMut(Client) -> F) -> Result<T, EtcdError>
    where
        F: Future<Output = Result<T, EtcdError>>,
    {
        let ClientHandle { client, user, .. } = self.connection.current();
        let Some(user) = user else { return request(client).await };
        let sent = Clock::system().now();
        let logins = user.logins();
        let had_token = user.has_token();
        let needs_login =
            |error: &EtcdError| is_token_refused(error) || (!had_token && classify(error).0 == ErrorKind::Unauthorized);
        let refusal = match request(client.clone()).await {
            Err(error) if needs_login(&error) => error,
            answer => return answer,
        };
        // A server that many clients log in to after its restart is slow. A new connection would only cost it another
        // login.
        self.connection.record_answer();
        // Another refused login would only delay the new password, if the file has one by now.
        if user.is_refused() && self.connection.reload(sent) {
            return Err(refusal);
        }
        if user.logins() == logins
            && let Err(error) = Box::pin(user.log_in(&client, Clock::system().now() + self.op_timeout)).await
        {
            let failed = || EtcdError::EndpointError(format!("the client could not log in again: {}", error.chain()));
            return Err(if error.is_retryable() { failed() } else { refusal });
        }
        request(client).await
    }

    pub(crate) async fn txn(&self, txn: Txn) -> Result<TxnResponse, EtcdError> {
        let txn = &txn;
        self.answer(
            |client| async move { client.kv_client().max_decoding_message_size(LONGEST).txn(txn.clone()).await },
        )
        .await
    }

    /// Reads a key that every user may read. Like every request, this replaces a refused auth token.
    pub(crate) async fn probe(&self) -> Result<()> {
        self.get(self.connection.probe_key(), GetOptions::new()).await.map(drop)
    }

    /// Returns keys together with the revision at which they were read.
    pub(crate) async fn get(&self, key: String, options: GetOptions) -> Result<(i64, Vec<KeyValue>)> {
        let key = key.as_str();
        let options = &options;
        let get = |client: Client| async move {
            client.kv_client().max_decoding_message_size(LONGEST).get(key, Some(options.clone())).await
        };
        loop {
            let member = self.connection.member();
            match self.answer(get).await {
                Ok(mut response) => return Ok((revision(response.header()), response.take_kvs())),
                // A read may be repeated, and `dlock-core` does not repeat all of them.
                Err(error) if may_be_of_one_member(&error) && self.connection.has_left(member).await => {}
                Err(error) => return Err(from_etcd(error)),
            }
        }
    }
}

pub(crate) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, ResponseHeader::revision)
}
