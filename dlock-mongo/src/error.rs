//! Turns the errors of the driver and of the server into dlock's.
//!
//! No error keeps the driver's own value as its source, because that value prints the server's whole reply.

use dlock_core::{Effect, Error, ErrorKind};
use mongodb::bson::Document;
use mongodb::error::ErrorKind as Cause;

pub(crate) const BAD_VALUE: i32 = 2;
pub(crate) const DUPLICATE_KEY: i32 = 11_000;
pub(crate) const FAILED_CONVERSION: i32 = 241;
pub(crate) const NAMESPACE_NOT_FOUND: i32 = 26;
pub(crate) const NOT_AUTHORIZED: i32 = 13;
/// The server has `requireApiVersion`.
pub(crate) const NO_API_VERSION: i32 = 498_870;

pub(crate) const NO_PRIMARY: &str = "the client reaches only a secondary, but locks need the primary; list all \
                                     members of the replica set without directConnection, and check that most of them \
                                     run";

/// A failed command.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The server's error code, if the server has refused the command.
    pub(crate) code: Option<i32>,
    pub(crate) error: Error,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self { code: None, error }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl From<mongodb::error::Error> for Failure {
    fn from(error: mongodb::error::Error) -> Self {
        Self { code: refusal_of(&error).map(|(code, _)| code), error: explain(&error) }
    }
}

/// The code and the reason, if the server has refused a command.
pub(crate) fn refusal_of(error: &mongodb::error::Error) -> Option<(i32, &str)> {
    match &*error.kind {
        Cause::Command(refusal) => Some((refusal.code, &refusal.message)),
        // The server shortens the texts that it quotes. If it cuts a character in two, the driver can't decode the
        // reply.
        Cause::InvalidResponse { .. } => {
            Some((error.server_response()?.get_i32("code").ok()?, "the reason is unreadable"))
        }
        _ => None,
    }
}

/// The driver reports each failure of a login alike, also if the server was shutting down, stepping down, or out of
/// time or of reach.
fn interruption_of_login(error: &mongodb::error::Error) -> Option<(i32, &str)> {
    const CODES: [i32; 15] = [6, 7, 50, 89, 91, 133, 189, 262, 9_001, 10_107, 11_600, 11_601, 11_602, 13_435, 13_436];
    let Cause::Authentication { .. } = &*error.kind else { return None };
    let cause = std::error::Error::source(error)?.downcast_ref::<Box<mongodb::error::Error>>()?;
    refusal_of(cause).filter(|(code, _)| CODES.contains(code))
}

/// The effect is that of a write.
pub(crate) fn explain(error: &mongodb::error::Error) -> Error {
    if let Some((code, reason)) = refusal_of(error) {
        return refused(code, reason);
    }
    if let Some((code, reason)) = interruption_of_login(error) {
        return refused(code, reason).with_effect(Effect::NotApplied);
    }
    let (kind, effect, message) = match &*error.kind {
        // The driver has no kind of error for a cargo feature that is off.
        Cause::InvalidArgument { message, .. } | Cause::Authentication { message, .. }
            if message.contains("feature flag") =>
        {
            (
                ErrorKind::Unsupported,
                Effect::NotApplied,
                "this build lacks the URL's authMechanism; log in with a password or a certificate, or enable the \
                 mechanism's feature of the crate mongodb",
            )
        }
        Cause::Authentication { .. } => (ErrorKind::Unauthorized, Effect::NotApplied, WRONG_LOGIN),
        Cause::InvalidArgument { message, .. } => {
            return Error::invalid_config(format!("MongoDB's driver rejects the URL ({message}); correct it"));
        }
        Cause::InvalidTlsConfig { .. } => {
            (ErrorKind::InvalidConfig, Effect::NotApplied, "the ca file or the cert file can't be used; check them")
        }
        Cause::DnsResolve { .. } => {
            (ErrorKind::Unavailable, Effect::NotApplied, "DNS does not give the servers of this name; check the name")
        }
        Cause::ServerSelection { .. } => {
            (ErrorKind::Unavailable, Effect::NotApplied, "no primary can be reached; check the servers")
        }
        Cause::IncompatibleServer { .. } => {
            (ErrorKind::Unsupported, Effect::NotApplied, "the server is too old; use MongoDB 5.0 or newer")
        }
        Cause::Shutdown => (ErrorKind::Closed, Effect::NotApplied, "the MongoDB client was shut down"),
        Cause::Io(_) | Cause::ConnectionPoolCleared { .. } | Cause::InvalidResponse { .. } => {
            (ErrorKind::Unavailable, Effect::Unknown, "the connection to the server failed")
        }
        _ => (ErrorKind::Unexpected, Effect::Unknown, "MongoDB's driver failed"),
    };
    Error::new(kind, message).with_effect(effect).with_source(error.kind.to_string())
}

const LACKS_FEATURE: &str = "the server lacks a feature that locks need; use MongoDB itself, version 5.0 or newer";
pub(crate) const NO_LOGIN: &str = "the server needs credentials; log in with a user and a password in the URL";
const WRONG_LOGIN: &str = "the server rejected the credentials; check the user, the password and authSource";

/// Explains an error code of the server.
pub(crate) fn refused(code: i32, reason: &str) -> Error {
    let (kind, effect, message) = match code {
        NOT_AUTHORIZED if reason.ends_with("requires authentication") => {
            return Error::new(ErrorKind::Unauthorized, NO_LOGIN);
        }
        // The reason quotes the whole command.
        NOT_AUTHORIZED => {
            return Error::new(ErrorKind::Unauthorized, "the user lacks a permission; run `dlock doctor`");
        }
        18 => (ErrorKind::Unauthorized, Effect::NotApplied, WRONG_LOGIN),
        8_000 if reason.starts_with("bad auth") => (ErrorKind::Unauthorized, Effect::NotApplied, WRONG_LOGIN),
        8_000 => {
            (ErrorKind::Unauthorized, Effect::NotApplied, "Atlas rejected the request; check the user and its roles")
        }
        10_107 | 13_435 | 13_436 => (ErrorKind::Unavailable, Effect::Unknown, NO_PRIMARY),
        50 | 64 => (
            ErrorKind::Unavailable,
            Effect::Unknown,
            "the server did not confirm the request in time; check its load, and that most members of a replica set \
             run",
        ),
        73 | 121 | 166 | 13_297 => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            "the server rejects this collection for locks; name another one with database= and collection=",
        ),
        NO_API_VERSION => (
            ErrorKind::InvalidConfig,
            Effect::NotApplied,
            "the server has requireApiVersion; give the client that you pass to driver_with the option server_api",
        ),
        // An unknown command, stage, option or concern.
        2 | 9 | 59 | 72 | 115 | 168 | 238 | 303 | 40_324 | 40_415 | 40_573 => {
            (ErrorKind::Unsupported, Effect::Unknown, LACKS_FEATURE)
        }
        // DocumentDB's code for an unknown stage. In MongoDB itself, it means that a chunk is moving.
        304 if !reason.to_ascii_lowercase().contains("shard") => {
            (ErrorKind::Unsupported, Effect::Unknown, LACKS_FEATURE)
        }
        // Elections, shutdowns and moving chunks have dozens of codes.
        _ => (ErrorKind::Unavailable, Effect::Unknown, "the server can't serve the request at the moment"),
    };
    Error::new(kind, message).with_effect(effect).with_source(format!("error {code}: {reason}"))
}

/// Fails if a reply with `ok: 1` says that a write has failed with a code that is not `expected`, or that a failover
/// may still undo it.
pub(crate) fn check_write(reply: &Document, expected: &[i32]) -> Result<(), Failure> {
    let of_statement =
        failed_statements(reply).find(|failed| !failed.get_i32("code").is_ok_and(|code| expected.contains(&code)));
    let Some(failed) = reply.get_document("writeConcernError").ok().or(of_statement) else { return Ok(()) };
    let error = refused(failed.get_i32("code").unwrap_or_default(), failed.get_str("errmsg").unwrap_or_default());
    Err(error.with_effect(Effect::Unknown).into())
}

pub(crate) fn failed_statements(reply: &Document) -> impl Iterator<Item = &Document> {
    reply.get_array("writeErrors").into_iter().flatten().filter_map(|failed| failed.as_document())
}

pub(crate) fn no_answer() -> Error {
    Error::new(ErrorKind::Unavailable, "the server did not reply in time").with_effect(Effect::Unknown)
}

pub(crate) fn strange_reply() -> Error {
    let message = "the server's reply lacks a field; use MongoDB itself, version 5.0 or newer";
    Error::new(ErrorKind::Unexpected, message).with_effect(Effect::Unknown)
}

/// The error of a request that `close` has cut off.
pub(crate) fn shut_down() -> Error {
    Error::new(ErrorKind::Closed, "the MongoDB client was shut down").with_effect(Effect::Unknown)
}
