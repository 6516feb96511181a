//! Cases for passwords and certificates.

use crate::case::declare;
use crate::context::{CaseContext, Client, Must, OP_TIMEOUT, PATIENCE, STALL, now, within};
use crate::delay::late;
use dlock_core::{Error, ErrorKind, Result};

/// How long connecting may take. The harness may start a server for each client.
const SERVER_START: std::time::Duration = PATIENCE.saturating_mul(5);

declare! {
    auth:
    wrong_password_is_unauthorized_and_not_shown [Can(Password)];
    right_password_is_not_shown [Can(Password)];
    unknown_certificate_is_refused [Can(Tls)];
}

fn random_password() -> String {
    format!("secret{:016x}", rand::random::<u64>())
}

fn check_text(text: &str, password: &str) {
    assert!(!text.contains(password), "this text contains the password: {text}");
}

fn check_error(error: &Error, password: &str) {
    check_text(&format!("{error} | {error:?} | {error:#?} | {}", error.chain()), password);
}

async fn refused(what: &str, client: impl Future<Output = Result<Client>>, password: &str) -> Error {
    let connected = within(SERVER_START, "connecting succeeds or fails", client).await;
    let Err(error) = connected else { panic!("a client connected with {what}") };
    check_error(&error, password);
    error
}

async fn wrong_password_is_unauthorized_and_not_shown(context: CaseContext) {
    let wrong = random_password();
    let right = random_password();
    let began = now();
    let error = refused("a wrong password", context.harness.client_with_password(&wrong, &right), &wrong).await;
    // Hashing a password takes CPU time, so a starved client can reach its time limit first.
    if error.kind() == ErrorKind::Unavailable && now().since(began) > STALL {
        late(format!("connecting with a wrong password failed with Unavailable, not Unauthorized: {}", error.chain()));
    }
    assert_eq!(error.kind(), ErrorKind::Unauthorized, "{}", error.chain());
    assert!(!error.is_retryable(), "a wrong password must not be a retryable error: {}", error.chain());
    assert!(error.to_string().contains("credentials"), "the message must name the credentials: {error}");
}

async fn right_password_is_not_shown(context: CaseContext) {
    let password = random_password();
    let client = within(SERVER_START, "connecting", context.harness.client_with_password(&password, &password)).await;
    let client = client.must("connecting with the right password");
    check_text(&format!("{client:?} | {client:#?}"), &password);
    // The call may fail, because the server may have stopped already.
    let request = context.request("a").with_op_timeout(OP_TIMEOUT);
    if let Err(error) = within(PATIENCE, "try_acquire answers", client.try_acquire(&request)).await {
        check_error(&error, &password);
    }
}

async fn unknown_certificate_is_refused(context: CaseContext) {
    let password = random_password();
    let error = refused("an unknown certificate", context.harness.client_by_tls(&password), &password).await;
    assert!(matches!(error.kind(), ErrorKind::Unavailable | ErrorKind::Unauthorized), "{}", error.chain());
    let chain = error.chain().to_string();
    assert!(chain.to_lowercase().contains("certificate"), "the message must name the certificate: {chain}");
}
