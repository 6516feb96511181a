//! Finds out why the servers give the client no connection. The driver reports each cause like a wrong address.

use crate::config::PORT;
use dlock_core::{Clock, Error, ErrorKind, Host};
use futures_util::future::join_all;
use std::io::{Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

/// The longest time that a server may take to report its state.
const LIMIT: Duration = Duration::from_millis(500);

/// The source of the errors that pass when the servers have elected a leader.
#[derive(Debug)]
struct NoLeader;

impl std::fmt::Display for NoLeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the ZooKeeper servers have no leader")
    }
}

impl std::error::Error for NoLeader {}

pub(crate) fn is_no_leader(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<NoLeader>())
}

/// Asks the servers for their state. Returns `None` if none answers in time, as on a port with TLS.
pub(crate) async fn ask_why(hosts: &[Host]) -> Option<Error> {
    let clock = Clock::system();
    let answer_by = clock.now() + LIMIT;
    let ask = |host: &Host| {
        let host = host.clone();
        // The driver needs no I/O from the caller's runtime, so this function must not either.
        clock.timeout_at(answer_by, tokio::task::spawn_blocking(move || state(&host)))
    };
    let answers = join_all(hosts.iter().map(ask)).await;
    let states: Vec<_> = answers.into_iter().filter_map(|answer| answer?.ok()?).collect();
    let says = |words: &str| states.iter().any(|state| state.contains(words));
    let unavailable = |message: &'static str| Error::new(ErrorKind::Unavailable, message);
    if says("Mode: read-only") {
        Some(unavailable(crate::error::READ_ONLY).with_source(NoLeader))
    } else if says("not currently serving") {
        let message =
            "the ZooKeeper servers have no leader; check that most of them are running and can reach each other";
        Some(unavailable(message).with_source(NoLeader))
    } else if says("Mode: ") {
        Some(unavailable(
            "the servers are running, but gave this client no session in time; if their disks or the network are slow, \
             raise op_timeout and the TTL",
        ))
    } else {
        None
    }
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
