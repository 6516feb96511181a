//! The replies of JetStream.

use crate::error::{ApiError, unreadable};
use crate::stream_config::StreamConfig;
use async_nats::Message;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use dlock_core::backend::record::{ClockReading, StoreTime};
use dlock_core::{Moment, Result};
use serde::de::{DeserializeOwned, Error as _};
use serde::{Deserialize, Deserializer};
use std::collections::HashMap;
use std::time::{Duration, SystemTime};

/// Decodes a reply. `Ok(Err(_))` contains an error that JetStream has reported in the reply.
pub(crate) fn parse<T: DeserializeOwned>(message: &Message) -> Result<Result<T, ApiError>> {
    #[derive(Deserialize)]
    struct Failure {
        error: Option<ApiError>,
    }
    let failure: Failure = serde_json::from_slice(&message.payload).map_err(unreadable)?;
    match failure.error {
        Some(error) => Ok(Err(error)),
        None => serde_json::from_slice(&message.payload).map(Ok).map_err(unreadable),
    }
}

/// The reply to a published message.
#[derive(Debug, Deserialize)]
pub(crate) struct Published {
    #[serde(rename = "seq")]
    pub(crate) sequence: u64,
}

/// The reply to a request for a stored message.
#[derive(Debug, Deserialize)]
pub(crate) struct MessageReply {
    pub(crate) message: StoredMessage,
}

#[derive(Debug, Deserialize)]
pub(crate) struct StoredMessage {
    #[serde(rename = "seq")]
    pub(crate) sequence: u64,
    #[serde(default, deserialize_with = "base64_text")]
    pub(crate) data: Vec<u8>,
    time: Option<String>,
}

impl StoredMessage {
    pub(crate) fn written(&self) -> Option<StoreTime> {
        unix_micros(self.time.as_ref()?).map(StoreTime)
    }
}

#[derive(Debug, Deserialize)]
pub(crate) struct Purged {
    #[serde(default)]
    pub(crate) purged: u64,
}

fn unix_micros(time: &str) -> Option<u64> {
    humantime::parse_rfc3339(time).ok()?.duration_since(SystemTime::UNIX_EPOCH).ok()?.as_micros().try_into().ok()
}

fn base64_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<u8>, D::Error> {
    BASE64_STANDARD.decode(String::deserialize(deserializer)?).map_err(D::Error::custom)
}

#[derive(Debug, Deserialize)]
pub(crate) struct StreamInfo {
    pub(crate) config: StreamConfig,
    pub(crate) state: StreamState,
    /// The server's time. NATS servers before version 2.10 do not send it.
    #[serde(rename = "ts")]
    time: Option<String>,
    /// The total number of subjects. If the stream has many subjects, one reply contains only some of them.
    #[serde(default)]
    pub(crate) total: usize,
}

#[derive(Debug, Deserialize)]
pub(crate) struct StreamState {
    #[serde(default)]
    pub(crate) subjects: HashMap<String, u64>,
}

impl StreamInfo {
    /// The server's time. `None` if the server is too old to report it.
    pub(crate) fn reading(&self, sent: Moment, received: Moment) -> Option<ClockReading> {
        let micros = unix_micros(self.time.as_ref()?)?;
        let granularity = Duration::from_micros(1);
        Some(ClockReading { at: StoreTime(micros), granularity, unix_micros: micros, sent, received })
    }
}
