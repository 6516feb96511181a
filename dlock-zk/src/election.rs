//! Finds out whether the servers refuse connections only because they have no leader. The driver reports this like a wrong address.

use crate::config::PORT;
use dlock_core::{Clock, Effect, Error, ErrorKind, Host, StoreUrl};
use futures_util::future::join_all;
use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

const NO_LEADER: &str =
    "the ZooKeeper servers have no leader; check that most of them are running and can reach each other";
/// How long a server may take to report its state.
const LIMIT: Duration = Duration::from_millis(500);

#[derive(Debug)]
struct NoLeader;

impl std::fmt::Display for NoLeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(NO_LEADER)
    }
}

impl std::error::Error for NoLeader {}

pub(crate) fn no_leader() -> Error {
    Error::new(ErrorKind::Unavailable, NO_LEADER).with_effect(Effect::NotApplied).with_source(NoLeader)
}

pub(crate) fn is_no_leader(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<NoLeader>())
}

/// Whether a server is up, but does not serve clients yet. A port with TLS does not answer this question.
pub(crate) async fn is_any_electing(url: &StoreUrl) -> bool {
    let clock = Clock::system();
    let answer_by = clock.now() + LIMIT;
    let ask = |host: &Host| {
        let host = host.clone();
        // The driver needs no I/O from the caller's runtime, so this function must not either.
        clock.timeout_at(answer_by, tokio::task::spawn_blocking(move || state(&host)))
    };
    let states = join_all(url.hosts().iter().map(ask)).await;
    states.into_iter().any(|state| matches!(state, Some(Ok(Some(state))) if state.contains("not currently serving")))
}

/// `srvr` is the only four-letter command that servers allow by default.
fn state(host: &Host) -> Option<String> {
    let mut addresses = (host.name.as_str(), host.port.unwrap_or(PORT)).to_socket_addrs().ok()?;
    let mut stream = addresses.find_map(|address| TcpStream::connect_timeout(&address, LIMIT).ok())?;
    stream.set_read_timeout(Some(LIMIT)).ok()?;
    stream.write_all(b"srvr").ok()?;
    let mut state = String::new();
    stream.take(4_096).read_to_string(&mut state).ok()?;
    Some(state)
}
