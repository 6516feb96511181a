//! Converts the error replies of Consul's API into an [`Error`].

use dlock_core::{Effect, Error, ErrorKind};
use std::fmt;

/// The text of an error reply, as the source of an [`Error`].
#[derive(Debug)]
struct ServerError(String);

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.0.trim())
    }
}

impl std::error::Error for ServerError {}

/// The URL settings that appear in error messages.
#[derive(Debug, Default)]
pub(crate) struct Scope {
    /// `None` means the datacenter of the server.
    pub(crate) datacenter: Option<String>,
    /// The prefix of all keys.
    pub(crate) prefix: String,
}

/// Whether a request failed because its session no longer exists.
pub(crate) fn is_session_gone(text: &str) -> bool {
    text.contains("invalid session")
}

/// Whether the error is a reply of a server, or of a proxy in front of it.
pub(crate) fn is_from_server(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<ServerError>())
}

/// Names the address from `CONSUL_HTTP_ADDR` in the error of a first connection. `dlock-core` knows only the hosts of a
/// URL.
pub(crate) fn with_address(error: Error, address: &str) -> Error {
    let chain = error.chain();
    let message = if chain.contains("InvalidContentType") {
        format!("the port of {address} has no TLS; write http:// in CONSUL_HTTP_ADDR, and unset CONSUL_HTTP_SSL")
    } else if chain.contains("HTTP request to an HTTPS server") {
        format!("the port of {address} speaks TLS; write https:// in CONSUL_HTTP_ADDR")
    } else if error.is_retryable() {
        let message = format!("the server {address} in CONSUL_HTTP_ADDR can't be used");
        return Error::new(error.kind(), message).with_effect(error.effect()).with_source(error);
    } else {
        return error;
    };
    Error::invalid_config(message).with_effect(Effect::NotApplied)
}

/// The error for a status 404 that Consul did not send. A proxy may send it while Consul restarts.
pub(crate) fn not_from_consul() -> Error {
    let message =
        "the reply is not from a Consul server; check the host and the port in the URL, and the proxy if there is one";
    Error::new(ErrorKind::Unavailable, message).with_effect(Effect::Unknown)
}

/// Creates the error for an HTTP status and text. The status of a refused transaction is 409.
pub(crate) fn from_reply(status: u16, text: &str, scope: &Scope) -> Error {
    let (kind, effect, message) = classify(status, text, scope);
    Error::new(kind, message).with_effect(effect).with_source(ServerError(text.to_owned()))
}

fn classify(status: u16, text: &str, scope: &Scope) -> (ErrorKind, Effect, String) {
    let is = |part: &str| text.contains(part);
    let datacenter = scope.datacenter.as_deref().unwrap_or_default();
    let prefix = &scope.prefix;
    match status {
        _ if is("ACL not found") => (
            ErrorKind::Unauthorized,
            Effect::NotApplied,
            "the servers rejected the credentials; check the ACL token in the URL or in CONSUL_HTTP_TOKEN".to_owned(),
        ),
        401 => (
            ErrorKind::Unauthorized,
            Effect::NotApplied,
            "the server, or a proxy in front of it, rejected the credentials; check CONSUL_HTTP_AUTH and the ACL token"
                .to_owned(),
        ),
        _ if is("Enterprise feature") => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            "only Consul Enterprise has namespaces and partitions; remove ns and partition from the URL, or unset \
             CONSUL_NAMESPACE and CONSUL_PARTITION"
                .to_owned(),
        ),
        403 | 409 | 500 if is("Permission denied: anonymous token") => (
            ErrorKind::Unauthorized,
            Effect::NotApplied,
            "the servers need credentials; set an ACL token in the URL or in CONSUL_HTTP_TOKEN".to_owned(),
        ),
        403 | 409 | 500 if status == 403 || is("Permission denied") => (
            ErrorKind::Unauthorized,
            Effect::NotApplied,
            format!(
                "the ACL token lacks a permission; give it the rules in the README of dlock-consul: write for \
                 key_prefix {prefix:?}, session \"dlock\" and node \"dlock\""
            ),
        ),
        _ if is("Invalid Session TTL") => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            "the TTL is below the servers' minimum; set session_ttl_min in the URL to the value in the servers' \
             configuration"
                .to_owned(),
        ),
        _ if is_session_gone(text) => {
            (ErrorKind::Unavailable, Effect::NotApplied, "the session with the servers has ended".to_owned())
        }
        _ if is("No cluster leader") => (
            ErrorKind::Unavailable,
            Effect::Unknown,
            "the Consul servers have no leader; check that most of them are running and can reach each other"
                .to_owned(),
        ),
        _ if is("No path to datacenter") => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            format!("the datacenter {datacenter:?} does not exist; check the parameter dc in the URL"),
        ),
        _ if is("invalid key name") => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            format!(
                "the servers reject the key prefix {prefix:?}; use only letters, digits, hyphens, underscores and \
                 slashes"
            ),
        ),
        _ if is("cross datacenter lock") => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            "this agent can't create sessions in another datacenter; connect to a server, or to an agent of that \
             datacenter"
                .to_owned(),
        ),
        429 => (
            ErrorKind::Unavailable,
            Effect::NotApplied,
            "the server gets too many requests or connections; raise limits.http_max_conns_per_client or \
             limits.request_limits"
                .to_owned(),
        ),
        400 | 404 | 405 | 409 | 413 => {
            (ErrorKind::Unexpected, Effect::NotApplied, "the server rejected a request".to_owned())
        }
        _ => (ErrorKind::Unavailable, Effect::Unknown, "the server responded with an error".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_names_the_address_of_the_environment() {
        for (cause, kind) in [("InvalidContentType", ErrorKind::InvalidConfig), ("refused", ErrorKind::Unavailable)] {
            let error = with_address(Error::new(ErrorKind::Unavailable, "failed").with_source(cause), "https://h:8500");
            assert!(error.kind() == kind && error.to_string().contains("https://h:8500"), "{error}");
        }
    }

    #[test]
    fn each_reply_has_its_kind_and_effect() {
        use Effect::{NotApplied, Unknown};
        use ErrorKind::{InvalidConfig, Unauthorized, Unavailable, Unexpected};
        for (status, text, kind, effect) in [
            (403, "ACL not found", Unauthorized, NotApplied),
            (500, "rpc error making call: ACL not found", Unauthorized, NotApplied),
            (403, "Permission denied: token lacks permission 'session:write'", Unauthorized, NotApplied),
            (409, "Permission denied: token lacks permission 'key:write'", Unauthorized, NotApplied),
            (500, "Invalid Session TTL '1000000000', must be between [10s=24h0m0s]", InvalidConfig, NotApplied),
            (409, "invalid session \"694d\"", Unavailable, NotApplied),
            (500, "No cluster leader", Unavailable, Unknown),
            (500, "No path to datacenter", InvalidConfig, NotApplied),
            (
                500,
                "invalid key name, keys should respect the \"^[a-zA-Z0-9,_./\\-?&=]+$\" format",
                InvalidConfig,
                NotApplied,
            ),
            (429, "Your IP is issuing too many concurrent connections", Unavailable, NotApplied),
            (409, "key \"a\" doesn't exist", Unexpected, NotApplied),
            (500, "raft apply failed: leadership lost while committing log", Unavailable, Unknown),
            (502, "Bad Gateway", Unavailable, Unknown),
        ] {
            let error = from_reply(status, text, &Scope::default());
            assert_eq!((error.kind(), error.effect()), (kind, effect), "{status} {text}");
        }
    }
}
