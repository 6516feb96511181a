//! Runs `kubectl` and credential plugins.

use crate::login::denied;
use dlock_core::{Error, Result};
use serde_json::Value;
use std::fmt;
use std::process::Stdio;
use tokio::process::Command;

/// The messages or the status of a program that has failed.
#[derive(Debug)]
struct Failure(String);

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for Failure {}

/// Runs `kubectl` in a context, or in the current one. Its messages become the source of the error.
///
/// # Cancel safety
/// If the future is dropped, the program is killed.
pub(crate) async fn kubectl(arguments: &[&str], context: Option<&str>) -> Result<Value> {
    let mut command = Command::new("kubectl");
    command.args(arguments).args(context.map(|context| format!("--context={context}")));
    run(
        command.stdin(Stdio::null()).stderr(Stdio::piped()),
        "install it, because it renews the token of `auth-provider: oidc`",
    )
    .await
}

/// Runs a program, and returns the JSON that it prints. `hint` says how to install the program.
///
/// # Cancel safety
/// If the future is dropped, the program is killed.
pub(crate) async fn run(command: &mut Command, hint: &str) -> Result<Value> {
    let name = command.as_std().get_program().display().to_string();
    let output = async { command.stdout(Stdio::piped()).kill_on_drop(true).spawn()?.wait_with_output().await };
    let output = output.await.map_err(|error| {
        let hint = hint.split_whitespace().collect::<Vec<_>>().join(" ").replace(char::is_control, "");
        let advice = if hint.is_empty() { "install it" } else { &hint };
        denied(format!("`{name}` can't be started; {advice}")).with_source(error)
    })?;
    if !output.status.success() {
        let text = String::from_utf8_lossy(&output.stderr).trim().to_owned();
        let source = if text.is_empty() { output.status.to_string() } else { text };
        return Err(
            denied(format!("`{name}` failed; check the kubeconfig and its credentials")).with_source(Failure(source))
        );
    }
    // Leave out the source of this error, because it could contain secrets from the output.
    serde_json::from_str(&dlock_core::backend::input::decode(&output.stdout))
        .map_err(|_| denied(format!("the output of `{name}` is not JSON")))
}

/// Whether a program ran, and ended with an error status.
pub(crate) fn has_failed(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<Failure>())
}
