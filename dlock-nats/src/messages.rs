//! [`Messages`]: reads and writes the messages of a bucket.
//!
//! It builds its few kinds of JetStream requests itself, because the API of the driver's JetStream module changes
//! often.

use crate::config::Settings;
use crate::connection::Connection;
use crate::error::{ApiError, no_responder, too_old};
use crate::reply::{MessageReply, Published, StoredMessage, StreamInfo, parse};
use async_nats::HeaderMap;
use dlock_core::backend::record::ClockReading;
use dlock_core::{Error, Moment, Result};
use serde::de::DeserializeOwned;
use serde_json::json;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The number of messages that a listing reads at the same time.
pub(crate) const SCAN_REQUESTS: usize = 64;

/// How long to wait if the server is still replicating another write to the same record.
const REPLICATION_PAUSE: Duration = Duration::from_millis(2);

/// With this header, the server accepts a message only if the subject's latest message has the given sequence number.
pub(crate) const EXPECTED_SEQUENCE: &str = "Nats-Expected-Last-Subject-Sequence";

#[derive(Clone, Debug)]
pub(crate) struct Messages {
    pub(crate) connection: Arc<Connection>,
    pub(crate) settings: Arc<Settings>,
}

impl Messages {
    /// Sends a request to JetStream's API. `Ok(Err(_))` contains an error that JetStream has reported in its reply.
    pub(crate) async fn api<T: DeserializeOwned>(
        &self,
        operation: &str,
        request: &serde_json::Value,
        answer_by: Moment,
    ) -> Result<Result<T, ApiError>> {
        let subject = self.settings.subjects.api(operation);
        let reply = self.connection.request(&subject, HeaderMap::new(), request.to_string().into(), answer_by).await?;
        parse(&reply.ok_or_else(|| no_responder(&self.settings.subjects.bucket))?)
    }

    /// Returns the last message on the given subject. NATS also has faster direct reads, but these may return outdated
    /// data.
    pub(crate) async fn message(&self, subject: &str, answer_by: Moment) -> Result<Option<StoredMessage>> {
        let found = self.api::<MessageReply>("MSG.GET", &json!({ "last_by_subj": subject }), answer_by).await?;
        match found {
            Ok(found) => Ok(Some(found.message)),
            Err(error) if error.is_no_message() => Ok(None),
            Err(error) => Err(error.explain(&self.settings.subjects.bucket)),
        }
    }

    /// Reads the state of the stream and the server's clock. No other reply contains the server's time. Message TTLs
    /// can't replace it: they count whole seconds, and queue entries need the time too.
    pub(crate) async fn info(
        &self,
        request: &serde_json::Value,
        answer_by: Moment,
    ) -> Result<(StreamInfo, ClockReading)> {
        let sent = self.connection.clock.now();
        let info: Result<StreamInfo, _> = self.api("INFO", request, answer_by).await?;
        let info = info.map_err(|error| error.explain(&self.settings.subjects.bucket))?;
        // An administrator can change most settings of a bucket that is in use.
        info.config.check(&self.settings.subjects)?;
        let reading = info.reading(sent, self.connection.clock.now());
        Ok((info, reading.ok_or_else(|| too_old("that stores the bucket"))?))
    }

    /// Returns the subjects that match a pattern, in alphabetical order. Also returns a reading of the server's clock.
    pub(crate) async fn subjects(&self, pattern: &str) -> Result<(Vec<String>, ClockReading)> {
        let mut subjects = BTreeSet::new();
        let mut offset = 0;
        loop {
            // One reply contains only a limited number of subjects.
            let request = json!({ "subjects_filter": pattern, "offset": offset });
            let (info, reading) = self.info(&request, Moment::MAX).await?;
            let count = info.state.subjects.len();
            subjects.extend(info.state.subjects.into_keys());
            if offset + count >= info.total || count == 0 {
                return Ok((subjects.into_iter().collect(), reading));
            }
            // The replies overlap, because a purge in between moves the later subjects forward.
            offset += count - count / 10;
        }
    }

    /// A server that is cut off from the others reports that the bucket has no leader.
    pub(crate) fn doubt_server(&self, error: &Error) {
        if error.is_retryable() {
            self.connection.doubts.notify_waiters();
        }
    }

    /// Writes a message if the subject's last one has the `expected` sequence number, or zero for no message. Returns
    /// the new number.
    pub(crate) async fn replace(
        &self,
        subject: &str,
        expected: u64,
        text: &str,
        answer_by: Moment,
    ) -> Result<Option<u64>> {
        let mut headers = HeaderMap::new();
        headers.insert(EXPECTED_SEQUENCE, expected.to_string());
        let subject = self.settings.subjects.write(subject);
        let bucket = &self.settings.subjects.bucket;
        let clock = &self.connection.clock;
        loop {
            let request = self.connection.request(&subject, headers.clone(), text.into(), answer_by);
            match parse::<Published>(&request.await?.ok_or_else(|| no_responder(bucket))?)? {
                Ok(published) => return Ok(Some(published.sequence)),
                Err(error) if error.is_conflict() => return Ok(None),
                // The server is still replicating another write to this subject, and refuses further writes until it
                // has finished.
                Err(error) if error.is_write_in_flight() && clock.now() < answer_by => {
                    clock.sleep(REPLICATION_PAUSE).await
                }
                Err(error) => return Err(error.explain(bucket)),
            }
        }
    }
}
