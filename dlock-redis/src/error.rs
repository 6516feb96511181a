//! Converts the Redis client's errors to [`Error`]s.

use crate::topology::address::Address;
use dlock_core::__private::Risk;
use dlock_core::{Effect, Error, ErrorKind};
use redis::{ErrorKind as Kind, RedisError, ServerErrorKind};
use std::error::Error as StdError;
use std::sync::Arc;

/// Why a call has no reply from the script.
pub(crate) enum Failure {
    NotSent(Error),
    Sent(RedisError),
}

/// The code of the error for a write that too few replicas have confirmed.
const UNREPLICATED: &str = "DLOCKREPLICAS";
/// The same, if no witness has confirmed the write either.
const CUT_OFF: &str = "DLOCKCUTOFF";
/// The codes of the errors of `lock.lua`.
pub(crate) const CORRUPT: &str = "DLOCKCORRUPT";
pub(crate) const NEWER: &str = "DLOCKNEWER";

/// Classifies an error, and determines whether the server may have run the script.
fn classify(error: &RedisError) -> (ErrorKind, Effect) {
    match (error.kind(), error.code()) {
        (_, Some("WRONGTYPE" | CORRUPT)) => (ErrorKind::Corrupt, Effect::NotApplied),
        (_, Some(NEWER | "NOPROTO")) => (ErrorKind::Unsupported, Effect::NotApplied),
        (_, Some(UNREPLICATED | CUT_OFF)) => (ErrorKind::Unavailable, Effect::Unknown),
        _ if unknown_command(error).is_some() || lacks_lua(error) => (ErrorKind::Unsupported, Effect::NotApplied),
        _ if is_about_the_database(error) => (ErrorKind::InvalidConfig, Effect::NotApplied),
        (_, Some("NOAUTH" | "WRONGPASS" | "NOPERM")) | (Kind::AuthenticationFailed, _) => {
            (ErrorKind::Unauthorized, Effect::NotApplied)
        }
        (
            _,
            Some(
                "LOADING" | "READONLY" | "MASTERDOWN" | "CLUSTERDOWN" | "TRYAGAIN" | "OOM" | "BUSY" | "NOREPLICAS"
                | "MISCONF" | "CROSSSLOT" | "MOVED" | "ASK",
            ),
        ) => (ErrorKind::Unavailable, Effect::NotApplied),
        // A command inside the script needs a permission that the user does not have.
        _ if error.detail().is_some_and(|text| FORBIDDEN_IN_SCRIPT.iter().any(|start| text.starts_with(start))) => {
            (ErrorKind::Unauthorized, Effect::NotApplied)
        }
        (Kind::RESP3NotSupported, _) => (ErrorKind::Unsupported, Effect::NotApplied),
        (Kind::InvalidClientConfig, _) => (ErrorKind::InvalidConfig, Effect::NotApplied),
        _ if error.is_connection_refusal() => (ErrorKind::Unavailable, Effect::NotApplied),
        _ if error.is_io_error() || error.is_timeout() || error.is_connection_dropped() => {
            (ErrorKind::Unavailable, Effect::Unknown)
        }
        // The server closed the connection in the middle of a reply, or is not a Redis server.
        (Kind::Parse, _) => (ErrorKind::Unavailable, Effect::Unknown),
        _ => (ErrorKind::Unexpected, Effect::Unknown),
    }
}

/// Whether the script is missing from the server's cache.
pub(crate) fn is_unknown_script(error: &RedisError) -> bool {
    error.kind() == Kind::Server(ServerErrorKind::NoScript)
}

/// Returns `true` if the server refused the request because the server is not the primary or the credentials are no
/// longer valid. A refused request has no effect.
pub(crate) fn needs_reconnect(error: &RedisError) -> bool {
    matches!(
        error.code(),
        Some("READONLY" | "LOADING" | "MASTERDOWN" | "CLUSTERDOWN" | "NOREPLICAS" | "NOAUTH" | "MOVED")
    )
}

/// Whether a cluster node has refused a request because the slot is not there, or not completely.
pub(crate) fn is_redirect(error: &RedisError) -> bool {
    matches!(error.code(), Some("MOVED" | "ASK" | "TRYAGAIN"))
}

/// Whether a cluster node refuses all keys, and not only those of a slot without a primary.
pub(crate) fn is_cluster_down(error: &RedisError) -> bool {
    error.code() == Some("CLUSTERDOWN") && error.detail().is_some_and(|text| text.starts_with("The cluster is down"))
}

pub(crate) fn is_unreplicated(error: &RedisError) -> bool {
    matches!(error.code(), Some(UNREPLICATED | CUT_OFF))
}

/// Whether the server could not answer at that moment, as while it loads its data or runs a slow script.
pub(crate) fn is_passing_refusal(error: &RedisError) -> bool {
    classify(error).0 == ErrorKind::Unavailable
}

/// Whether the server does not have a command, or the user may not run it.
pub(crate) fn lacks_command(error: &RedisError) -> bool {
    let is_forbidden = error.code() == Some("NOPERM") && error.detail().is_some_and(|text| text.contains("to run the"));
    is_forbidden || unknown_command(error).is_some() || lacks_lua(error)
}

/// In Valkey, Lua is a module that an operator can unload.
fn lacks_lua(error: &RedisError) -> bool {
    error.detail().is_some_and(|text| text.starts_with("Could not find scripting engine"))
}

/// The name of the command that the server does not know, in upper case.
fn unknown_command(error: &RedisError) -> Option<String> {
    let rest = error.detail()?.strip_prefix("unknown command")?;
    let name = rest.split(|c: char| !c.is_ascii_alphabetic()).find(|word| !word.is_empty());
    Some(name.unwrap_or_default().to_ascii_uppercase())
}

/// The command inside the script that has failed. `lock.lua` appends its name to the server's error.
fn failed_command(error: &RedisError) -> Option<&str> {
    Some(error.detail()?.strip_suffix(')')?.rsplit_once(" (in the script's ")?.1)
}

fn is_about_the_database(error: &RedisError) -> bool {
    error.detail().is_some_and(|text| text.starts_with("SELECT is not allowed") || text.starts_with("DB index is out"))
}

/// Returns `true` if the user is not allowed to access a key, or if a key belongs to another cluster node.
pub(crate) fn is_about_a_key(error: &RedisError) -> bool {
    matches!(error.code(), Some("NOPERM" | "CROSSSLOT"))
}

/// The wording of Redis 7.0, and that of later versions.
const FORBIDDEN_IN_SCRIPT: [&str; 2] = ["The user executing the script can't", "ACL failure in script"];

const NO_RESP3: &str =
    "the server does not support RESP3; use Redis 6.2 or newer, or Valkey, without a proxy that lacks HELLO";

pub(crate) fn from_redis(error: RedisError) -> Error {
    let (kind, effect) = classify(&error);
    if let (Some(name), ErrorKind::Unauthorized | ErrorKind::Unsupported | ErrorKind::Unexpected) =
        (failed_command(&error), kind)
    {
        let advice =
            if kind == ErrorKind::Unauthorized { "grant the user this permission" } else { "allow it in scripts" };
        let message = format!("the server rejected the command {name}, which the lock's script needs; {advice}");
        return Error::new(kind, message).with_effect(effect).with_source(error);
    }
    // The server repeats the arguments of an unknown command, and those of `HELLO` include the password. So leave out
    // the source.
    match unknown_command(&error).as_deref() {
        None => {}
        Some("HELLO") => return Error::new(kind, NO_RESP3),
        Some(name @ ("SCRIPT" | "EVALSHA")) => {
            return Error::new(
                kind,
                format!("the server does not run Lua scripts, which locks need; enable the command {name}"),
            );
        }
        Some(name) => return Error::new(kind, format!("the server does not have the command {name}; enable it")),
    }
    let message = match kind {
        ErrorKind::Corrupt => {
            "the key does not contain a lock of dlock, but other data or a lock that dlock can't share, such as \
             Redisson's hash; give all clients a prefix, and because that excludes no other library, hold both locks \
             for as long as such a library runs"
        }
        ErrorKind::Unauthorized => return unauthorized(error),
        ErrorKind::Unsupported if error.code() == Some(NEWER) => {
            "a newer version of dlock has written this lock in a format that this version can't read; upgrade this \
             client"
        }
        ErrorKind::Unsupported if lacks_lua(&error) => {
            "the server does not run Lua scripts, which locks need; load its module lua"
        }
        ErrorKind::Unsupported => NO_RESP3,
        ErrorKind::Unavailable if error.code() == Some(CUT_OFF) => {
            let message = format!(
                "a replica lacks the write, and the primary may be cut off or replaced; restore its connections to the \
                 replicas and to the Sentinels or other primaries, allow an op_timeout of at least 3s, or accept the \
                 risk with {}",
                Risk::Failover.setting()
            );
            return Error::new(kind, message).with_effect(effect).with_source(error);
        }
        ErrorKind::Unavailable if error.code() == Some("BUSY") => {
            "a script of another program blocks the server; wait for it, or end it with SCRIPT KILL or FUNCTION KILL"
        }
        ErrorKind::Unavailable if is_unreplicated(&error) => {
            "too few replicas have confirmed the write; start the missing replicas, or lower wait_replicas"
        }
        ErrorKind::Unavailable if error.code() == Some("OOM") => {
            "the server's memory is full; free some, or raise maxmemory"
        }
        ErrorKind::Unavailable if error.code() == Some("MOVED") => {
            "the lock is on another node of a cluster; check that the user may run CLUSTER SLOTS, and that the nodes \
             agree"
        }
        ErrorKind::Unavailable if is_redirect(&error) => {
            "the cluster is moving this lock's slot; try again, and finish the move if it is stuck"
        }
        ErrorKind::Unavailable if error.is_connection_refusal() => {
            "nothing listens at this address; check the URL, and that the server is running"
        }
        ErrorKind::Unavailable if is_tls(&error) => {
            "the TLS connection failed; check the server's certificate, and the parameter ca of the URL"
        }
        ErrorKind::Unavailable => "the server did not answer, or can't serve requests now",
        ErrorKind::InvalidConfig if is_about_the_database(&error) => {
            "the server does not have this database, and a cluster has only database 0 unless Valkey's \
             cluster-databases is larger; use ?prefix=name to separate locks"
        }
        ErrorKind::InvalidConfig => {
            "the server rejected the settings of the connection; check the parameters of the URL"
        }
        _ => "the server responded with an error",
    };
    Error::new(kind, message).with_effect(effect).with_source(error)
}

fn unauthorized(mut error: RedisError) -> Error {
    let says = |words| error.detail().is_some_and(|text| text.contains(words));
    let message = if error.code() == Some("NOAUTH") {
        // The server's own text explains the syntax of `HELLO` at length, which the user does not send.
        if says("HELLO") {
            error = redis::make_extension_error("NOAUTH".to_owned(), Some("Authentication required.".to_owned()));
        }
        "the server requires credentials; put the password in the URL, or set password_file"
    } else if error.code() == Some("WRONGPASS") || error.kind() == Kind::AuthenticationFailed {
        "the server rejected the credentials; check the user and the password"
    } else if lacks_command(&error) {
        "the user lacks a permission for a command; grant +@scripting +@read +@write +@fast +@pubsub +@connection \
         +scan +cluster|slots"
    } else if says("to access database") {
        "the user lacks a permission for the URL's database; add its number to the user's rule db=, or use another one"
    } else if says(" channel") {
        "the user lacks a permission for dlock's channels; grant &dlock:*"
    } else if says(" key") {
        "the user lacks a permission for the lock's keys; with the prefix P, grant ~P/* and ~{P/*"
    } else {
        "the user lacks a permission; grant those that the README of dlock-redis lists"
    };
    Error::new(ErrorKind::Unauthorized, message).with_source(error)
}

/// Picks one of the errors of several servers. A server that is down says less than one that refuses the client.
pub(crate) fn most_telling(errors: Vec<Error>) -> Error {
    errors.into_iter().min_by_key(Error::is_retryable).unwrap_or_else(|| from_redis(no_answer()))
}

/// The error for a node whose address comes from the cluster, and not from the URL.
pub(crate) fn unreachable_node(address: &Address, cause: &Error) -> Error {
    let message = format!(
        "the cluster's node {address} can't be reached; if it is running, make it announce an address that clients \
         can reach (cluster-announce-ip and cluster-announce-port)"
    );
    let cause = cause.source().map_or_else(|| cause.to_string(), ToString::to_string);
    Error::new(ErrorKind::Unavailable, message).with_effect(Effect::NotApplied).with_source(cause)
}

pub(crate) fn unreplicated(detail: String) -> RedisError {
    redis::make_extension_error(UNREPLICATED.to_owned(), Some(detail))
}

pub(crate) fn cut_off() -> RedisError {
    redis::make_extension_error(CUT_OFF.to_owned(), Some("too few other servers have heard the primary".to_owned()))
}

/// Like [`cut_off`], with a likely cause.
pub(crate) fn cut_off_because(cause: &str) -> RedisError {
    let detail = format!("too few other servers have heard the primary, and {cause}");
    redis::make_extension_error(CUT_OFF.to_owned(), Some(detail))
}

pub(crate) fn no_answer() -> RedisError {
    std::io::Error::new(std::io::ErrorKind::TimedOut, "the server did not answer in time").into()
}

pub(crate) fn runtime_ended() -> RedisError {
    std::io::Error::new(std::io::ErrorKind::ConnectionAborted, "the tokio runtime of this client has shut down").into()
}

/// The error for a reply that does not come from dlock's scripts.
pub(crate) fn not_understood(what: &str) -> Error {
    let message = format!(
        "the server's reply does not contain the {what}; check that the server is a Redis, and that only dlock writes \
         the keys of its locks"
    );
    Error::new(ErrorKind::Corrupt, message).with_effect(Effect::Unknown)
}

/// Whether the TLS connection failed. The Redis client reports a rejected certificate as invalid data.
fn is_tls(error: &RedisError) -> bool {
    let shared = error.source().and_then(|source| source.downcast_ref::<Arc<dyn StdError + Send + Sync>>());
    let source = shared.and_then(|source| source.downcast_ref::<std::io::Error>());
    source.is_some_and(|error| error.kind() == std::io::ErrorKind::InvalidData)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn server(code: &str) -> RedisError {
        redis::make_extension_error(code.to_owned(), Some("detail".to_owned()))
    }

    #[test]
    fn errors_are_classified() {
        for (error, kind, effect) in [
            (server("WRONGTYPE"), ErrorKind::Corrupt, Effect::NotApplied),
            (server("DLOCKCORRUPT"), ErrorKind::Corrupt, Effect::NotApplied),
            (server("NOAUTH"), ErrorKind::Unauthorized, Effect::NotApplied),
            (server("WRONGPASS"), ErrorKind::Unauthorized, Effect::NotApplied),
            (server("NOPERM"), ErrorKind::Unauthorized, Effect::NotApplied),
            (server("LOADING"), ErrorKind::Unavailable, Effect::NotApplied),
            (server("READONLY"), ErrorKind::Unavailable, Effect::NotApplied),
            (server("OOM"), ErrorKind::Unavailable, Effect::NotApplied),
            (server("MOVED"), ErrorKind::Unavailable, Effect::NotApplied),
            (server("TRYAGAIN"), ErrorKind::Unavailable, Effect::NotApplied),
            (server("DLOCKNEWER"), ErrorKind::Unsupported, Effect::NotApplied),
            (unreplicated(String::new()), ErrorKind::Unavailable, Effect::Unknown),
            (cut_off(), ErrorKind::Unavailable, Effect::Unknown),
            (server("BUSY"), ErrorKind::Unavailable, Effect::NotApplied),
            (server("ERR"), ErrorKind::Unexpected, Effect::Unknown),
            (
                std::io::Error::from(std::io::ErrorKind::ConnectionRefused).into(),
                ErrorKind::Unavailable,
                Effect::NotApplied,
            ),
            (std::io::Error::from(std::io::ErrorKind::BrokenPipe).into(), ErrorKind::Unavailable, Effect::Unknown),
            (std::io::Error::from(std::io::ErrorKind::TimedOut).into(), ErrorKind::Unavailable, Effect::Unknown),
        ] {
            assert_eq!(classify(&error), (kind, effect), "{error}");
        }
    }
}
