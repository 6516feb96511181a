//! Converts the service's errors to [`Error`]s.

use crate::schema::{KEY, RIGHTS, advice};
use aws_sdk_dynamodb::error::{ProvideErrorMetadata, SdkError};
use dlock_core::{Effect, Error, ErrorKind};
use dlock_http::causes;
use std::error::Error as StdError;
use std::io;

pub(crate) trait ServiceError: ProvideErrorMetadata + StdError + Send + Sync + 'static {}

impl<E: ProvideErrorMetadata + StdError + Send + Sync + 'static> ServiceError for E {}

/// Whether the service temporarily refused the request.
pub(crate) fn is_throttled(code: &str) -> bool {
    matches!(
        code,
        "ProvisionedThroughputExceededException"
            | "ThrottlingException"
            | "Throttling"
            | "RequestLimitExceeded"
            | "TooManyRequestsException"
            | "SlowDown"
            // Another transaction or region is writing this item.
            | "TransactionConflictException"
            | "ReplicatedWriteConflictException"
    )
}

/// Whether the service rejected the signature, for example because this machine's clock is wrong.
pub(crate) fn is_skewed(code: &str) -> bool {
    matches!(
        code,
        "InvalidSignatureException"
            | "SignatureDoesNotMatch"
            | "RequestTimeTooSkewed"
            | "RequestExpired"
            | "RequestInTheFuture"
            | "AuthFailure"
    )
}

/// Whether newer credentials may be accepted.
pub(crate) fn is_rejected_credential(code: &str) -> bool {
    matches!(code, "ExpiredToken" | "ExpiredTokenException" | "UnrecognizedClientException" | "InvalidClientTokenId")
}

fn classify(code: &str, status: u16) -> (ErrorKind, Effect) {
    let kind = match code {
        _ if is_throttled(code) => ErrorKind::Unavailable,
        "ResourceNotFoundException" => ErrorKind::InvalidConfig,
        "AccessDeniedException"
        | "UnrecognizedClientException"
        | "IncompleteSignatureException"
        | "IncompleteSignature"
        | "MissingAuthenticationToken"
        | "MissingAuthenticationTokenException"
        | "InvalidClientTokenId"
        | "ExpiredToken"
        | "ExpiredTokenException"
        | "NotAuthorized"
        | "OptInRequired" => ErrorKind::Unauthorized,
        _ if is_skewed(code) => ErrorKind::Unauthorized,
        "ValidationException" => ErrorKind::InvalidConfig,
        // After an internal error, the service may have carried out the request.
        _ if status >= 500 || status == 408 => return (ErrorKind::Unavailable, Effect::Unknown),
        _ => ErrorKind::Unexpected,
    };
    (kind, Effect::NotApplied)
}

pub(crate) fn code<E: ServiceError>(error: &SdkError<E>) -> &str {
    match error {
        SdkError::ServiceError(error) => error.err().code().unwrap_or_default(),
        _ => "",
    }
}

/// Whether the service gave no answer, or failed itself.
pub(crate) fn is_server_failure<E>(error: &SdkError<E>) -> bool {
    !matches!(error, SdkError::ServiceError(error) if !matches!(error.raw().status().as_u16(), 408 | 500..))
}

/// Recognises a request that a proxy did not let through. The SDK reports a failed tunnel only as text.
fn from_proxy<E: ServiceError>(error: &SdkError<E>) -> Option<Error> {
    let text = text_of(error);
    let status = error.raw_response().map(|reply| reply.status().as_u16());
    let is_tunnel = matches!(error, SdkError::DispatchFailure(_)) && text.contains("tunnel error");
    let (kind, message) = if status == Some(407) || (is_tunnel && text.contains("proxy authorization required")) {
        (ErrorKind::Unauthorized, "the proxy rejected the login; write its URL as http://user:password@host:port")
    } else if status == Some(403) && code(error).is_empty() {
        (
            ErrorKind::Unauthorized,
            "a proxy or a firewall rejected the request; allow the service there, or add it to NO_PROXY",
        )
    } else if is_tunnel {
        (
            ErrorKind::Unavailable,
            "could not connect through the proxy; check HTTPS_PROXY, or add the service to NO_PROXY",
        )
    } else {
        return None;
    };
    Some(Error::new(kind, message).with_source(status.map_or(text, |status| format!("HTTP status {status}"))))
}

/// Converts an error from the AWS client.
pub(crate) fn from_sdk<E: ServiceError>(error: SdkError<E>, was_sent: bool, table: &str) -> Error {
    if let Some(refusal) = from_proxy(&error) {
        return refusal;
    }
    let (kind, effect) = match &error {
        SdkError::ServiceError(service) => classify(code(&error), service.raw().status().as_u16()),
        SdkError::ConstructionFailure(_) => (ErrorKind::Unexpected, Effect::NotApplied),
        _ if is_connection_refused(&error) => (ErrorKind::Unavailable, Effect::NotApplied),
        // There were no credentials to sign the request with.
        _ if !was_sent => (credentials_error_kind(&error), Effect::NotApplied),
        _ => (ErrorKind::Unavailable, Effect::Unknown),
    };
    let message = match (kind, code(&error)) {
        (ErrorKind::Unauthorized, "AccessDeniedException") => {
            format!(
                "these credentials lack a permission; locks need {} on the table {table}, listing needs \
                 dynamodb:Scan, purge_after also dynamodb:DeleteItem, a table with a KMS key of your own needs \
                 kms:Decrypt, and a policy with dynamodb:LeadingKeys needs its prefix= in the URL",
                RIGHTS.join(", ")
            )
        }
        (ErrorKind::Unauthorized, code) if is_skewed(code) => {
            "the service rejected the signature; check the secret key of the credentials, and this machine's clock"
                .to_owned()
        }
        (ErrorKind::Unauthorized, _) => "there are no credentials, or the service rejected them; check \
                                         AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN"
            .to_owned(),
        (ErrorKind::InvalidConfig, "ResourceNotFoundException") => {
            format!("the table does not exist, or is not active yet; {}", advice(table))
        }
        (ErrorKind::InvalidConfig, _) if is_about_the_keys(&error) => format!(
            "the table {table:?} does not have the expected keys, which are the string {KEY} as partition key and no \
             sort key; a table's keys can't be changed, so name a new table in the URL, and run `dlock init`"
        ),
        (ErrorKind::InvalidConfig, _) => "the service rejected the request as invalid".to_owned(),
        (ErrorKind::Unavailable, code) if is_throttled(code) => explain_throttling(&error, table),
        (ErrorKind::Unavailable, _) if is_connection_refused(&error) => {
            "the service did not respond; check the endpoint, and the proxy if HTTP_PROXY is set".to_owned()
        }
        (ErrorKind::Unavailable, _) => "the service did not respond, or can't serve requests now".to_owned(),
        _ => "the service responded with an error".to_owned(),
    };
    // The SDK's error contains the reply, which may hold private data. Keep only the text of the error.
    let is_missing = code(&error) == "ResourceNotFoundException";
    let error = Error::new(kind, message).with_effect(effect).with_source(text_of(&error));
    if is_missing { error.not_set_up() } else { error }
}

/// Whether the body of the service's reply contains one of these texts.
fn says<E>(error: &SdkError<E>, texts: &[&str]) -> bool {
    let body = error.raw_response().and_then(|reply| reply.body().bytes()).unwrap_or_default();
    let body = String::from_utf8_lossy(body);
    texts.iter().any(|text| body.contains(text))
}

/// All invalid requests have the same code, so only the text shows that the table has other keys.
fn is_about_the_keys<E>(error: &SdkError<E>) -> bool {
    const TEXTS: [&str; 5] = [
        "key element does not match",
        "Missing the key",
        "Type mismatch for key",
        "number of conditions on the keys",
        "required keys was not given",
    ];
    says(error, &TEXTS)
}

fn explain_throttling<E: ServiceError>(error: &SdkError<E>, table: &str) -> String {
    let advice = match code(error) {
        "TransactionConflictException" | "ReplicatedWriteConflictException" => {
            return format!("another transaction or region is writing this item of the table {table}; try again");
        }
        _ if says(error, &["KeyRangeThroughputExceeded", "hot key"]) => {
            "if that continues, one key is too busy for its partition, so spread the work over more locks"
        }
        code if code == "RequestLimitExceeded" || says(error, &["AccountLimitExceeded"]) => {
            "ask AWS to raise the account's throughput quota"
        }
        _ if says(error, &["MaxOnDemandThroughputExceeded"]) => "raise the table's maximum on-demand throughput",
        _ => "if one lock is very busy, spread the work over more locks, and otherwise raise the table's capacity",
    };
    format!("the service throttles the table {table}; {advice}")
}

/// Joins the messages from the error, its sources and the service's reply, in that order.
fn text_of<E: ServiceError>(error: &SdkError<E>) -> String {
    let text = dlock_credentials::text_of(error);
    match error {
        SdkError::ServiceError(service) => match service.err().message() {
            Some(message) if !text.contains(message) => format!("{text}: {message}"),
            _ => text,
        },
        _ => text,
    }
}

/// Returns `Unavailable` if the source of the credentials can't be reached, and `Unauthorized` if there are no
/// credentials.
fn credentials_error_kind(error: &(dyn StdError + 'static)) -> ErrorKind {
    causes(error)
        .find_map(|cause| cause.downcast_ref())
        .map_or(ErrorKind::Unauthorized, dlock_credentials::aws::error_kind)
}

fn is_connection_refused(error: &(dyn StdError + 'static)) -> bool {
    causes(error)
        .filter_map(|cause| cause.downcast_ref::<io::Error>())
        .any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

pub(crate) fn no_answer(was_sent: bool) -> Error {
    let effect = if was_sent { Effect::Unknown } else { Effect::NotApplied };
    Error::new(ErrorKind::Unavailable, "the service did not respond in time").with_effect(effect)
}

pub(crate) fn corrupt(what: &str) -> Error {
    let message = format!(
        "the item of this key does not contain a lock: {what}; it may be another library's lock, which dlock can't \
         share, so use another table, and hold both locks for as long as that library runs"
    );
    Error::new(ErrorKind::Corrupt, message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use aws_credential_types::provider::error::CredentialsError;

    #[test]
    fn a_failing_credentials_provider_is_unavailable() {
        for (error, kind) in [
            (CredentialsError::not_loaded("none"), ErrorKind::Unauthorized),
            (CredentialsError::invalid_configuration("a loop"), ErrorKind::Unauthorized),
            (CredentialsError::provider_error("503"), ErrorKind::Unavailable),
            (CredentialsError::provider_timed_out(std::time::Duration::from_secs(5)), ErrorKind::Unavailable),
        ] {
            assert_eq!(credentials_error_kind(&error), kind);
        }
    }

    #[test]
    fn errors_are_classified() {
        for (code, status, kind, effect) in [
            ("ThrottlingException", 400, ErrorKind::Unavailable, Effect::NotApplied),
            ("ProvisionedThroughputExceededException", 400, ErrorKind::Unavailable, Effect::NotApplied),
            ("RequestLimitExceeded", 400, ErrorKind::Unavailable, Effect::NotApplied),
            ("InternalServerError", 500, ErrorKind::Unavailable, Effect::Unknown),
            ("", 503, ErrorKind::Unavailable, Effect::Unknown),
            ("AccessDeniedException", 400, ErrorKind::Unauthorized, Effect::NotApplied),
            ("UnrecognizedClientException", 400, ErrorKind::Unauthorized, Effect::NotApplied),
            ("ResourceNotFoundException", 400, ErrorKind::InvalidConfig, Effect::NotApplied),
            ("SomethingElse", 400, ErrorKind::Unexpected, Effect::NotApplied),
        ] {
            assert_eq!(classify(code, status), (kind, effect), "{code} {status}");
        }
    }
}
