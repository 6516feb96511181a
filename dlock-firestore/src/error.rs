//! [`Refusal`]: an error returned by the service.

use dlock_core::{Effect, Error, ErrorKind};
use dlock_http::Reply;
use serde::Deserialize;
use serde_json::Value;
use std::time::Duration;

/// An error returned by the service. With some of these errors, the request may still have taken effect.
#[derive(Debug)]
pub(crate) struct Refusal {
    code: u16,
    /// The name of the error, such as `NOT_FOUND`. Empty if the reply comes from a proxy.
    status: String,
    message: String,
    /// How long the service asks the client to wait before it retries.
    pub(crate) pause: Option<Duration>,
}

#[derive(Deserialize)]
struct Body {
    error: Status,
}

#[derive(Deserialize)]
struct Status {
    status: String,
    message: String,
    #[serde(default)]
    details: Vec<Value>,
}

impl Refusal {
    pub(crate) fn new(reply: &Reply) -> Self {
        let code = reply.status.as_u16();
        // Firestore replies to `batchGet` and `runQuery` with a list. If such a request fails, the error is the only
        // element of this list.
        let body = serde_json::from_slice::<[Body; 1]>(&reply.body).map(|[body]| body);
        match body.or_else(|_| serde_json::from_slice::<Body>(&reply.body)) {
            Ok(Body { error: Status { status, message, details } }) => {
                let seconds =
                    details.iter().find_map(|detail| detail["retryDelay"].as_str()?.strip_suffix('s')?.parse().ok());
                Self {
                    code,
                    status,
                    message,
                    pause: seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
                }
            }
            Err(_) => Self { code, status: String::new(), message: format!("HTTP status {code}"), pause: None },
        }
    }

    /// Whether the service rejected the request because of overload.
    pub(crate) fn is_throttled(&self) -> bool {
        // `ABORTED` means that too many requests wrote to the document at the same time.
        matches!(&*self.status, "RESOURCE_EXHAUSTED" | "ABORTED") || (self.status.is_empty() && self.code == 429)
    }

    pub(crate) fn is_unauthenticated(&self) -> bool {
        self.status == "UNAUTHENTICATED"
    }

    /// Whether the service refused a write because its condition was not met.
    pub(crate) fn is_conflict(&self) -> bool {
        matches!(&*self.status, "FAILED_PRECONDITION" | "ALREADY_EXISTS" | "NOT_FOUND")
    }

    /// Classifies the error by its kind and by whether the request may have taken effect.
    fn classify(&self) -> (ErrorKind, Effect) {
        let kind = match &*self.status {
            _ if self.is_throttled() => ErrorKind::Unavailable,
            "UNAUTHENTICATED" | "PERMISSION_DENIED" => ErrorKind::Unauthorized,
            "NOT_FOUND" | "FAILED_PRECONDITION" | "INVALID_ARGUMENT" => ErrorKind::InvalidConfig,
            // The service may have carried out the request. Status 499 means that the request was cancelled.
            _ if self.code >= 500 || matches!(self.code, 408 | 499) => {
                return (ErrorKind::Unavailable, Effect::Unknown);
            }
            _ => ErrorKind::Unexpected,
        };
        (kind, Effect::NotApplied)
    }

    pub(crate) fn into_error(self) -> Error {
        let (kind, effect) = self.classify();
        let message = match (&*self.status, kind) {
            _ if self.is_throttled() => {
                "the service throttles the lock's document or the project; use fewer clients per lock, or check the \
                 quota"
            }
            ("PERMISSION_DENIED", _) if self.message.contains("serviceusage.services.use") => {
                "these credentials may not use their quota project; grant roles/serviceusage.serviceUsageConsumer on it"
            }
            ("PERMISSION_DENIED", _) => {
                "these credentials may not use the database; locks need the role roles/datastore.user, or \
                 roles/datastore.viewer to list them"
            }
            (_, ErrorKind::Unauthorized) => {
                "the service rejected the credentials; check the credentials file and this machine's clock"
            }
            (_, ErrorKind::InvalidConfig) => {
                "the database does not exist, or is not in native mode; create it with: gcloud firestore databases \
                 create --location=REGION"
            }
            (_, ErrorKind::Unavailable) => "the service can't serve requests now",
            _ => "the service responded with an error",
        };
        let source = format!("{} {}", self.status, self.message);
        Error::new(kind, message).with_effect(effect).with_source(source.trim_start().to_owned())
    }
}

pub(crate) fn unexpected_reply(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    let message = "the reply is not from Firestore; check the parameter endpoint and FIRESTORE_EMULATOR_HOST";
    // If the request was a write, the service may have carried it out.
    Error::new(ErrorKind::Unexpected, message).with_effect(Effect::Unknown).with_source(why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn refusals_are_classified() {
        for (code, status, kind, effect) in [
            (429, "RESOURCE_EXHAUSTED", ErrorKind::Unavailable, Effect::NotApplied),
            (429, "", ErrorKind::Unavailable, Effect::NotApplied),
            (409, "ABORTED", ErrorKind::Unavailable, Effect::NotApplied),
            (500, "INTERNAL", ErrorKind::Unavailable, Effect::Unknown),
            (503, "UNAVAILABLE", ErrorKind::Unavailable, Effect::Unknown),
            (504, "", ErrorKind::Unavailable, Effect::Unknown),
            (499, "CANCELLED", ErrorKind::Unavailable, Effect::Unknown),
            (408, "", ErrorKind::Unavailable, Effect::Unknown),
            (401, "UNAUTHENTICATED", ErrorKind::Unauthorized, Effect::NotApplied),
            (403, "PERMISSION_DENIED", ErrorKind::Unauthorized, Effect::NotApplied),
            (404, "NOT_FOUND", ErrorKind::InvalidConfig, Effect::NotApplied),
            (400, "FAILED_PRECONDITION", ErrorKind::InvalidConfig, Effect::NotApplied),
            (418, "SOMETHING_ELSE", ErrorKind::Unexpected, Effect::NotApplied),
        ] {
            let refusal = Refusal { code, status: status.to_owned(), message: String::new(), pause: None };
            assert_eq!(refusal.classify(), (kind, effect), "{code} {status}");
            assert_eq!(refusal.into_error().kind(), kind);
        }
    }
}
