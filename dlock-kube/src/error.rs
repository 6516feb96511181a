//! Converts error replies of the API server to [`Error`]s.

use dlock_core::{Effect, Error, ErrorKind};
use dlock_http::Reply;
use dlock_http::http::StatusCode;
use serde::Deserialize;
use std::fmt;

#[derive(Deserialize)]
struct Status {
    message: String,
    #[serde(default)]
    reason: String,
}

/// The text of an error reply, as the source of an [`Error`].
#[derive(Debug)]
struct ServerError(String);

impl fmt::Display for ServerError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for ServerError {}

/// Whether the API server reports that an object does not exist. A proxy can also answer with status 404, for example
/// while the API server restarts. Such a reply does not mean that the object is gone.
pub(crate) fn is_not_found(reply: &Reply) -> bool {
    let reason = || serde_json::from_slice::<Status>(&reply.body).map(|status| status.reason);
    reply.status == StatusCode::NOT_FOUND && reason().is_ok_and(|reason| reason == "NotFound")
}

/// Whether the API server knows the user, and refuses a request only because no role allows it.
pub(crate) fn lacks_only_a_role(reply: &Reply) -> bool {
    let status = serde_json::from_slice::<Status>(&reply.body);
    let is_about_a_role = |status: Status| status.reason == "Forbidden" && cause_of_denial(&status.message).is_none();
    reply.status == StatusCode::FORBIDDEN && status.is_ok_and(is_about_a_role)
}

/// Whether the error is a reply of the API server, or of a proxy in front of it.
pub(crate) fn is_from_server(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<ServerError>())
}

/// The error for a reply with an error status. `had_access` is `true` if the server accepted a write to the same Lease
/// within the last few minutes.
pub(crate) fn refusal(reply: &Reply, namespace: &str, had_access: bool) -> Error {
    if reply.status == StatusCode::NOT_FOUND && !is_not_found(reply) {
        let message = "the reply is not from a Kubernetes API server; check the address, and the proxy if there is one";
        return Error::new(ErrorKind::Unavailable, message).with_effect(Effect::Unknown);
    }
    let text = serde_json::from_slice::<Status>(&reply.body).map(|status| status.message);
    let text = text.unwrap_or_else(|_| format!("HTTP status {}", reply.status));
    let (kind, effect, message) = match cause_of_denial(&text).filter(|_| reply.status.is_client_error()) {
        Some((kind, message)) => (kind, Effect::NotApplied, message),
        None => classify(reply.status.as_u16(), had_access),
    };
    Error::new(kind, message.replace("{}", namespace)).with_effect(effect).with_source(ServerError(text))
}

/// The API server refuses requests for many reasons besides a missing role. Only its message tells them apart.
fn cause_of_denial(text: &str) -> Option<(ErrorKind, &'static str)> {
    let has = |phrase| text.contains(phrase);
    Some(if has("exceeded quota") {
        let message = "the namespace {} has as many Leases as its quota allows; raise \
                       count/leases.coordination.k8s.io in its ResourceQuota, or delete unused Leases";
        (ErrorKind::Unauthorized, message)
    } else if has("status unknown for quota") {
        (
            ErrorKind::Unavailable,
            "the cluster has not yet counted the Leases for the quota of the namespace {}; try again",
        )
    } else if has("is being terminated") {
        (ErrorKind::Unauthorized, "the namespace {} is being deleted; use another one")
    } else if has("cannot impersonate") {
        (
            ErrorKind::Unauthorized,
            "the user may not act as another one; allow the verb impersonate, or remove `as` from the kubeconfig",
        )
    } else if has("\"system:anonymous\"") {
        (
            ErrorKind::Unauthorized,
            "the API server got no credentials; log in, or add token_file= to a URL with an endpoint",
        )
    } else if has("denied the request") || has("denied request") {
        (
            ErrorKind::Unauthorized,
            "an admission policy or webhook rejects the Lease in the namespace {}; exempt Leases from it",
        )
    } else {
        return None;
    })
}

/// The error for a reply from a server that is not a Kubernetes API server.
pub(crate) fn unexpected_reply(why: serde_json::Error) -> Error {
    // If the request was a write, the server may still have carried it out.
    Error::new(ErrorKind::Unexpected, "the reply is not from a Kubernetes API server; check the address")
        .with_effect(Effect::Unknown)
        .with_source(why)
}

fn classify(status: u16, had_access: bool) -> (ErrorKind, Effect, &'static str) {
    let (kind, message) = match status {
        401 => (
            ErrorKind::Unauthorized,
            "the API server rejected the credentials; log in again, or check the token, and that the \
             server has https://",
        ),
        // After a restart, an API server denies access until it has loaded all roles.
        403 if had_access => (
            ErrorKind::Unavailable,
            "the API server no longer allows access to the Leases in the namespace {}; if it was not restarted, check \
             the role of the service account",
        ),
        403 => (
            ErrorKind::Unauthorized,
            "the API server denies access to the Leases in the namespace {}; give the service account the role in \
             the README of dlock-kube",
        ),
        404 => {
            (ErrorKind::InvalidConfig, "the API server has no namespace {}, or does not support Leases; check the URL")
        }
        429 => (ErrorKind::Unavailable, "the API server throttles requests; use fewer locks, or longer TTLs"),
        408 => (ErrorKind::Unavailable, "the request did not reach the API server in time"),
        // The API server does not say whether it carried out the request.
        500.. => return (ErrorKind::Unavailable, Effect::Unknown, "the API server can't serve requests at the moment"),
        _ => (ErrorKind::Unexpected, "the API server rejected a request"),
    };
    (kind, Effect::NotApplied, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_says_whether_the_request_may_have_been_carried_out() {
        for (status, kind, effect) in [
            (401, ErrorKind::Unauthorized, Effect::NotApplied),
            (403, ErrorKind::Unauthorized, Effect::NotApplied),
            (404, ErrorKind::InvalidConfig, Effect::NotApplied),
            (422, ErrorKind::Unexpected, Effect::NotApplied),
            (429, ErrorKind::Unavailable, Effect::NotApplied),
            (500, ErrorKind::Unavailable, Effect::Unknown),
            (504, ErrorKind::Unavailable, Effect::Unknown),
        ] {
            let (found_kind, found_effect, _) = classify(status, false);
            assert_eq!((found_kind, found_effect), (kind, effect), "{status}");
        }
    }
}
