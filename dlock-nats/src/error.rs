//! The errors of this backend.

use async_nats::{ConnectError, ConnectErrorKind};
use dlock_core::{Effect, Error, ErrorKind};
use serde::Deserialize;
use std::error::Error as StdError;

/// An error that JetStream reports in a reply.
#[derive(Clone, Debug, Deserialize)]
pub(crate) struct ApiError {
    #[serde(default)]
    pub(crate) err_code: u32,
    #[serde(default)]
    description: String,
}

impl ApiError {
    /// Whether the server refused a write because the record's version is not the expected one.
    pub(crate) fn is_conflict(&self) -> bool {
        self.err_code == 10071
    }

    /// Whether the server refused a write because it is still replicating another write to the same record.
    pub(crate) fn is_write_in_flight(&self) -> bool {
        self.err_code == 10164
    }

    /// Whether the error means that the key has no record.
    pub(crate) fn is_no_message(&self) -> bool {
        self.err_code == 10037
    }

    /// Whether the bucket is missing.
    pub(crate) fn is_no_stream(&self) -> bool {
        self.err_code == 10059
    }

    /// Whether a single server was asked for several replicas.
    pub(crate) fn is_not_clustered(&self) -> bool {
        self.err_code == 10074
    }

    /// What to do if the limits of the account or the servers don't allow a new bucket.
    fn advice_for_new_bucket(&self) -> Option<&'static str> {
        Some(match self.err_code {
            10113 => "the account demands a size limit; add max_bytes=64MiB to the URL",
            10122 => "the account allows only smaller buckets; lower max_bytes in the URL",
            10027 => "the account has as many streams as it may have; delete one, or raise the account's max_streams",
            10120 => "the account has no storage for this number of replicas; add replicas=1 or replicas=3 to the URL",
            10074 => "the server is not in a cluster; remove replicas from the URL",
            10065 => "another stream already receives its subjects; name another bucket",
            _ => return None,
        })
    }

    fn classify(&self) -> (ErrorKind, Effect) {
        match self.err_code {
            // JetStream is disabled for the server or the account, or the bucket does not exist.
            10076 | 10039 | 10059 => (ErrorKind::InvalidConfig, Effect::NotApplied),
            _ if self.advice_for_new_bucket().is_some() => (ErrorKind::InvalidConfig, Effect::NotApplied),
            // Possible causes: the cluster has no leader, the bucket is offline, the servers are overloaded or out of
            // space, or a write is still being replicated.
            10002 | 10005 | 10008 | 10009 | 10023 | 10028 | 10047 | 10118 | 10164 | 10167 | 10194 => {
                (ErrorKind::Unavailable, Effect::NotApplied)
            }
            // The server could not store the message.
            10077 => (ErrorKind::Unavailable, Effect::Unknown),
            _ => (ErrorKind::Unexpected, Effect::Unknown),
        }
    }

    /// Converts JetStream's error to an [`Error`] that says what to do.
    pub(crate) fn explain(self, bucket: &str) -> Error {
        let (kind, effect) = self.classify();
        let is_full = ["maximum bytes exceeded", "maximum messages exceeded"].contains(&self.description.as_str());
        let message = match (self.err_code, kind) {
            (10076 | 10039, _) => return jetstream_off().with_source(self.description),
            (10059, _) => format!(
                "the bucket {bucket} does not exist; run `dlock init` with this URL, add create=true to it, or run: \
                 nats kv add {bucket}"
            ),
            (10077, _) if is_full => format!(
                "the bucket {bucket} is full; raise its limit with: nats kv edit {bucket} --max-bucket-size SIZE"
            ),
            (10002 | 10047, _) => format!(
                "the account or the server has too little storage for the bucket {bucket}; raise its limit, or lower \
                 max_bytes in the URL"
            ),
            (10005, _) => format!(
                "too few servers can store the bucket {bucket}; start the others, or lower replicas or max_bytes in \
                 the URL"
            ),
            (_, ErrorKind::InvalidConfig) => {
                format!(
                    "the bucket {bucket} can't be created, because {}",
                    self.advice_for_new_bucket().unwrap_or_default()
                )
            }
            (_, ErrorKind::Unavailable) => format!("the servers can't read or write the bucket {bucket} at the moment"),
            _ => "the server responded with an error".to_owned(),
        };
        let error = Error::new(kind, message).with_effect(effect);
        let error = if self.is_no_stream() { error.not_set_up() } else { error };
        error.with_source(self.description)
    }

    /// The error for a missing bucket on a server with a JetStream domain. A second bucket with the name of the hub's
    /// would have its own locks.
    pub(crate) fn explain_in_domain(self, bucket: &str, domain: &str) -> Error {
        let message = format!(
            "the bucket {bucket} does not exist in this server's JetStream domain {domain:?}; to share the locks of \
             another domain, add js_domain=NAME to the URL, or else run `dlock init` with this URL"
        );
        Error::invalid_config(message).with_effect(Effect::NotApplied).with_source(self.description)
    }
}

pub(crate) fn jetstream_off() -> Error {
    let message = "JetStream is off for this server or account; on a leaf node, add js_domain= with the hub's \
                   JetStream domain to the URL, or else add `jetstream {}` to the server's configuration";
    Error::new(ErrorKind::InvalidConfig, message).with_effect(Effect::NotApplied)
}

/// The error for a JetStream domain that does not answer. A leaf node may be cut off from its hub for a while.
pub(crate) fn no_domain(domain: &str) -> Error {
    let message = format!(
        "no server of the JetStream domain {domain:?} answers; check js_domain in the URL, and the leaf node's \
         connection to its hub"
    );
    Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied)
}

/// The error for a server that is too old. `server` describes the server, for example `with version 2.10.3`.
pub(crate) fn too_old(server: &str) -> Error {
    let message = format!("the NATS server {server} is too old; locks need version 2.11 or newer");
    Error::new(ErrorKind::Unsupported, message).with_effect(Effect::NotApplied)
}

/// Converts the driver's error to an [`Error`] that says why the client could not connect.
pub(crate) fn from_connect(error: ConnectError) -> Error {
    let (kind, message) = match error.kind() {
        ConnectErrorKind::AuthorizationViolation | ConnectErrorKind::Authentication => {
            return login_refused().with_source(error);
        }
        ConnectErrorKind::ServerParse | ConnectErrorKind::Configuration => {
            (ErrorKind::InvalidConfig, "the NATS URL can't be used; check its hosts and parameters")
        }
        _ if error.to_string().to_lowercase().contains("connections exceeded") => {
            (ErrorKind::Unavailable, "the server or the account has too many clients; raise its max_connections")
        }
        ConnectErrorKind::Tls => {
            (ErrorKind::Unavailable, "the TLS connection failed; check the server's certificate, and ca in the URL")
        }
        ConnectErrorKind::TimedOut => return no_greeting().with_source(error),
        ConnectErrorKind::Dns | ConnectErrorKind::Io | ConnectErrorKind::MaxReconnects => {
            (ErrorKind::Unavailable, "no server can be reached")
        }
    };
    Error::new(kind, message).with_effect(Effect::NotApplied).with_source(error)
}

/// Whether the server or the account has refused a connection, because it has as many as it may have.
pub(crate) fn has_too_many_clients(error: &Error) -> bool {
    error.chain().to_lowercase().contains("connections exceeded")
}

/// The error for a request that was not sent, because the client has no connection.
pub(crate) fn not_connected(last_error: &str) -> Error {
    if last_error.contains(&ConnectErrorKind::AuthorizationViolation.to_string()) {
        return login_refused().with_source(last_error.to_owned());
    }
    let error = Error::new(ErrorKind::Unavailable, "no server can be reached").with_effect(Effect::NotApplied);
    if last_error.is_empty() { error } else { error.with_source(last_error.to_owned()) }
}

/// The error for a first connection that timed out. A server with `handshake_first` waits for the client, which waits
/// for its greeting.
pub(crate) fn no_greeting() -> Error {
    let message = "no server can be reached; check the hosts, or write tls:// and add tls_first=true if the server \
                   has handshake_first";
    Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied)
}

fn login_refused() -> Error {
    let message =
        "the server rejected the login; check the credentials in the URL (dlock reads no NATS_ variables or contexts)";
    Error::new(ErrorKind::Unauthorized, message).with_effect(Effect::NotApplied)
}

pub(crate) fn no_answer() -> Error {
    Error::new(ErrorKind::Unavailable, "the server did not respond in time").with_effect(Effect::Unknown)
}

/// The error for a request to a subject that no server handles.
pub(crate) fn no_responder(bucket: &str) -> Error {
    let message = format!(
        "no server stores the bucket {bucket} now; if that does not change, check that the bucket still exists"
    );
    Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied)
}

/// The error for a subject that the user is not allowed to use.
pub(crate) fn denied(subject: &str) -> Error {
    let message = format!("this user is not allowed to use the subject {subject:?}; add it to the user's permissions");
    Error::new(ErrorKind::Unauthorized, message).with_effect(Effect::NotApplied)
}

/// The error for a request that the driver refused to send.
pub(crate) fn not_sent(error: impl StdError + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Unexpected, "the request could not be sent")
        .with_effect(Effect::NotApplied)
        .with_source(error)
}

pub(crate) fn closed(error: impl StdError + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Closed, "the connection is closed").with_effect(Effect::Unknown).with_source(error)
}

pub(crate) fn unreadable(error: impl StdError + Send + Sync + 'static) -> Error {
    Error::new(ErrorKind::Unexpected, "the server's reply can't be read")
        .with_effect(Effect::Unknown)
        .with_source(error)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_api_error_has_its_kind_and_effect() {
        for (err_code, kind, effect) in [
            (10059, ErrorKind::InvalidConfig, Effect::NotApplied),
            (10002, ErrorKind::Unavailable, Effect::NotApplied),
            (10008, ErrorKind::Unavailable, Effect::NotApplied),
            (10118, ErrorKind::Unavailable, Effect::NotApplied),
            (10194, ErrorKind::Unavailable, Effect::NotApplied),
            (10077, ErrorKind::Unavailable, Effect::Unknown),
            (10000, ErrorKind::Unexpected, Effect::Unknown),
        ] {
            let error = ApiError { err_code, description: String::new() }.explain("locks");
            assert_eq!((error.kind(), error.effect()), (kind, effect), "{err_code}");
        }
    }
}
