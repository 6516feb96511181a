//! [`Failure`]: the service's own error type.

use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use dlocks::ErrorKind;

#[derive(Debug)]
pub(crate) enum Failure {
    Lock(dlocks::Error),
    /// The lock was lost during the work, which may have been committed.
    Interrupted(dlocks::Error),
    Database(sqlx::Error),
}

impl From<dlocks::Error> for Failure {
    fn from(error: dlocks::Error) -> Self {
        Self::Lock(error)
    }
}

impl From<sqlx::Error> for Failure {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error)
    }
}

/// The error's own text names hosts and other holders, so only the log gets it.
impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        let error = match &self {
            Self::Lock(error) | Self::Interrupted(error) => error.chain(),
            Self::Database(error) => error.to_string(),
        };
        tracing::warn!(error, "the request failed");
        let in_doubt = (StatusCode::SERVICE_UNAVAILABLE, "the request was interrupted; check the balance later\n");
        match self {
            Self::Lock(error) if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::LeaseLost) => {
                (StatusCode::CONFLICT, [(header::RETRY_AFTER, "1")], "the account is busy; nothing was changed\n")
                    .into_response()
            }
            Self::Lock(error) if error.is_retryable() => in_doubt.into_response(),
            Self::Interrupted(_) => in_doubt.into_response(),
            Self::Lock(_) | Self::Database(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
        }
    }
}
