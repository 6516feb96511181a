//! [`Plugin`]: a program that prints a token or a client certificate, such as `aws eks get-token`.

use crate::kubeconfig_files::{list, text};
use crate::login::{Login, authorization, denied};
use dlock_core::backend::input::TlsOptions;
use dlock_core::{Clock, Result};
use serde_json::{Value, json};
use std::io::IsTerminal;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::process::Command;

pub(crate) struct Plugin {
    /// The kubeconfig user's `exec` field.
    exec: Value,
    /// What the plugin may learn about the cluster.
    cluster: Value,
}

/// The assumed lifetime of credentials without an expiry time.
const UNKNOWN_LIFETIME: Duration = Duration::from_secs(600);

impl Plugin {
    pub(crate) fn new(exec: Value, cluster: Value) -> Self {
        Self { exec, cluster }
    }

    pub(crate) fn name(&self) -> &str {
        text(&self.exec["command"]).unwrap_or_default()
    }

    pub(crate) fn may_ask_user(&self) -> bool {
        self.exec["interactiveMode"] != "Never" && std::io::stdin().is_terminal()
    }

    /// # Cancel safety
    /// If the future is dropped, the plugin is killed.
    pub(crate) async fn run(&self, clock: &Clock, is_interactive: bool) -> Result<Login> {
        let hint = text(&self.exec["installHint"]).unwrap_or_default();
        let output = crate::program::run(&mut self.command(is_interactive), hint).await?;
        let field = |name: &str| text(&output["status"][name]);
        let plugin = format!("the credential plugin `{}` in the kubeconfig", self.name());
        let identity = match (field("clientCertificateData"), field("clientKeyData")) {
            (Some(cert), Some(key)) => {
                let names = [format!("the certificate from {plugin}"), format!("the key from {plugin}")];
                Some(Arc::new(TlsOptions::default().with_identity((&names[0], cert), (&names[1], key))?))
            }
            (None, None) if field("token").is_some() => None,
            (None, None) => return Err(denied(format!("{plugin} returned no token and no certificate"))),
            _ => return Err(denied(format!("{plugin} returned only one of a certificate and its key"))),
        };
        let header = field("token").map(|token| authorization("Bearer", token)).transpose()?;
        let expires = field("expirationTimestamp").and_then(parse_time);
        let lifetime =
            expires.map_or(UNKNOWN_LIFETIME, |expires| expires.duration_since(SystemTime::now()).unwrap_or_default());
        Ok(Login { header, identity, expires: Some(clock.now() + lifetime) })
    }

    fn command(&self, is_interactive: bool) -> Command {
        let exec = &self.exec;
        let word = |value: &Value| text(value).unwrap_or_default().to_owned();
        let mut info = json!({
            "apiVersion": exec["apiVersion"],
            "kind": "ExecCredential",
            "spec": { "interactive": is_interactive },
        });
        if exec["provideClusterInfo"] == true {
            info["spec"]["cluster"] = self.cluster.clone();
        }
        let mut command = Command::new(self.name());
        command.args(list(&exec["args"]).map(word));
        command.envs(list(&exec["env"]).map(|variable| (word(&variable["name"]), word(&variable["value"]))));
        command.env("KUBERNETES_EXEC_INFO", info.to_string());
        // A plugin prints its prompts, such as the address of a login page, to standard error.
        command.stdin(if is_interactive { Stdio::inherit() } else { Stdio::null() }).stderr(Stdio::inherit());
        command
    }
}

/// Reads a time in the format of RFC 3339. `humantime` knows only UTC.
fn parse_time(text: &str) -> Option<SystemTime> {
    if text.ends_with('Z') {
        return humantime::parse_rfc3339(text).ok();
    }
    let (local, zone) = text.split_at(text.rfind(['+', '-'])?);
    let (hours, minutes) = zone[1..].split_once(':')?;
    let offset =
        Duration::from_secs(u64::from(hours.parse::<u8>().ok()?) * 3_600 + u64::from(minutes.parse::<u8>().ok()?) * 60);
    let local = humantime::parse_rfc3339_weak(local).ok()?;
    if zone.starts_with('+') { local.checked_sub(offset) } else { local.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_time_may_have_a_time_zone() {
        let expected = humantime::parse_rfc3339("2030-01-01T12:00:00Z").ok();
        for time in ["2030-01-01T12:00:00Z", "2030-01-01T17:30:00+05:30", "2030-01-01T04:00:00.000-08:00"] {
            assert_eq!(parse_time(time), expected, "{time}");
        }
        assert_eq!(parse_time("2030-01-01"), None);
    }
}
