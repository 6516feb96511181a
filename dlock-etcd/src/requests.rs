//! [`Requests`]: sends requests, and tells the connection about their failures.

use crate::connection::Connection;
use crate::error::{classify, from_etcd, is_token_old, may_be_of_one_member};
use dlock_core::{Clock, ErrorKind, Result};
use etcd_client::{Error as EtcdError, GetOptions, KeyValue, ResponseHeader, Txn, TxnResponse};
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
    pub(crate) async fn answer<T>(&self, request: impl Future<Output = Result<T, EtcdError>>) -> Result<T, EtcdError> {
        self.answer_within(self.op_timeout * 3 / 4, request).await
    }

    /// Waits for the reply to a request, and replaces outdated credentials. A server that is silent for `max_silence` gets a new
    /// connection.
    pub(crate) async fn answer_within<T>(
        &self,
        max_silence: Duration,
        request: impl Future<Output = Result<T, EtcdError>>,
    ) -> Result<T, EtcdError> {
        let sent = Clock::system().now();
        let Some(answer) = self.connection.answer(max_silence, request).await else {
            return Err(EtcdError::EndpointError("the client has left a member that did not answer".into()));
        };
        if answer.as_ref().is_err_and(is_token_old) {
            // Get a new auth token for the next attempt.
            let _ = Box::pin(self.connection.client().refresh_token()).await;
        }
        if let Err(error) = &answer
            && self.connection.reload(sent)
            && classify(error).0 == ErrorKind::Unauthorized
        {
            return Err(EtcdError::EndpointError("the client is logging in with its new credentials".into()));
        }
        if answer.as_ref().is_err_and(may_be_of_one_member) {
            self.connection.doubt();
        }
        answer
    }

    pub(crate) async fn txn(&self, txn: Txn) -> Result<TxnResponse, EtcdError> {
        let mut client = self.connection.client().kv_client().max_decoding_message_size(LONGEST);
        self.answer(client.txn(txn)).await
    }

    /// Returns keys together with the revision at which they were read.
    pub(crate) async fn get(&self, key: String, options: GetOptions) -> Result<(i64, Vec<KeyValue>)> {
        loop {
            let handle = self.connection.current();
            let mut client = handle.client.kv_client().max_decoding_message_size(LONGEST);
            match self.answer(client.get(key.as_str(), Some(options.clone()))).await {
                Ok(mut response) => return Ok((revision(response.header()), response.take_kvs())),
                // A read may be repeated, and `dlock-core` does not repeat all of them.
                Err(error) if may_be_of_one_member(&error) && self.connection.has_left(handle.member).await => {}
                Err(error) => return Err(from_etcd(error)),
            }
        }
    }
}

pub(crate) fn revision(header: Option<&ResponseHeader>) -> i64 {
    header.map_or(0, ResponseHeader::revision)
}
