//! Finds out why a server closes connections, or does not reply. A client sees no more than that if it has the wrong
//! scheme, and often also if the server refuses its certificate.

use super::cause::Probed;
use super::options::TlsOptions;
use super::schemes::TlsSchemes;
use crate::types::op_timeout::OP_TIMEOUT;
use crate::{ErrorKind, Result, StoreUrl};
use dlock_tls::probe::needs_other_scheme;
use std::pin::pin;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// The longest time that the probe may add to a failed connection.
const LIMIT: Duration = Duration::from_secs(1);

/// Runs `connect`. If it fails like an outage, also probes the URL's first host. The probe sends no password, and ends
/// within the URL's `op_timeout`.
pub(crate) async fn with_probe<T>(
    url: &StoreUrl,
    schemes: TlsSchemes,
    connect: impl Future<Output = Result<T>>,
) -> (Result<T>, Option<Probed>) {
    let Some(host) = url.hosts().first() else { return (connect.await, None) };
    let host = (host.name.as_str(), host.port.unwrap_or(schemes.port));
    let is_secure = url.scheme() == schemes.secure;
    let op_timeout = url.op_timeout().unwrap_or(OP_TIMEOUT);
    let started = Instant::now();
    let probe = async |was_closed: bool| {
        let probes = async {
            match needs_other_scheme(host, is_secure).await {
                Some(true) => Some(Probed::OtherScheme),
                _ if is_secure && was_closed => Box::pin(alert(url, host)).await.map(Probed::Alert),
                _ => None,
            }
        };
        timeout_at((started + op_timeout).min(Instant::now() + LIMIT), probes).await.ok().flatten()
    };
    let is_outage = |result: &Result<T>| result.as_ref().is_err_and(|error| error.kind() == ErrorKind::Unavailable);
    let mut connect = pin!(connect);
    // A slow attempt probably ends with a timeout, and no time is left then, so the probe runs next to its last part.
    let early = tokio::time::timeout(op_timeout * 3 / 4, &mut connect).await;
    let (result, probed) = match early {
        Ok(Err(error)) if error.kind() == ErrorKind::Unavailable => {
            let chain = error.chain().to_lowercase();
            let was_closed = ["closed", "broken pipe", "reset"].iter().any(|word| chain.contains(word));
            (Err(error), probe(was_closed).await)
        }
        Ok(result) => (result, None),
        Err(_) => tokio::join!(connect, probe(false)),
    };
    let probed = probed.filter(|_| is_outage(&result));
    (result, probed)
}

async fn alert(url: &StoreUrl, address: (&str, u16)) -> Option<String> {
    let options = TlsOptions::from_url(url).ok()?;
    dlock_tls::probe::alert(address, options.client_config().ok()?, options.server_name(address.0).ok()?).await
}
