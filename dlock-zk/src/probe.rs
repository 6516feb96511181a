//! [`probe`]: asks all servers for their state, which needs neither a session nor their disks.

use crate::config::PORT;
use dlock_core::Clock;
use dlock_core::backend::Host;
use futures_util::future::join_all;
use std::io::{self, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;
use tokio::sync::oneshot;

/// The longest time that a server may take to report its state.
pub(crate) const LIMIT: Duration = Duration::from_millis(500);

/// Returns the state of each host, or `None` if the host is silent. A host that refuses or hangs up, as a port with TLS
/// does, is not silent, but its text has no state.
pub(crate) async fn probe(hosts: &[Host]) -> Vec<Option<String>> {
    ask_all(hosts).await.into_iter().map(|answer| answer.map(Result::unwrap_or_default)).collect()
}

/// Whether any host accepts connections, even if it hangs up at once.
pub(crate) async fn is_any_listening(hosts: &[Host]) -> bool {
    let has_hung_up = |kind| matches!(kind, io::ErrorKind::ConnectionReset | io::ErrorKind::BrokenPipe);
    ask_all(hosts).await.into_iter().flatten().any(|answer| answer.err().is_none_or(|error| has_hung_up(error.kind())))
}

async fn ask_all(hosts: &[Host]) -> Vec<Option<io::Result<String>>> {
    let clock = &Clock::system();
    let answer_by = clock.now() + LIMIT;
    let ask = |host: &Host| {
        let host = host.clone();
        let (sender, answer) = oneshot::channel();
        // The driver needs no runtime, so this function must not either. Without a thread, the host counts as silent.
        let _ = std::thread::Builder::new().name("dlock-zk-probe".to_owned()).spawn(move || sender.send(state(&host)));
        async move {
            match clock.timeout_at(answer_by, answer).await?.ok()? {
                Err(error) if matches!(error.kind(), io::ErrorKind::TimedOut | io::ErrorKind::WouldBlock) => None,
                answer => Some(answer),
            }
        }
    };
    join_all(hosts.iter().map(ask)).await
}

/// `srvr` is the only four-letter command that servers allow by default.
fn state(host: &Host) -> io::Result<String> {
    let mut connected = Err(io::ErrorKind::NotFound.into());
    for address in (host.name.as_str(), host.port.unwrap_or(PORT)).to_socket_addrs()? {
        connected = connected.or_else(|_: io::Error| TcpStream::connect_timeout(&address, LIMIT));
    }
    let mut stream = connected?;
    stream.set_read_timeout(Some(LIMIT))?;
    // A port with TLS waits for the five bytes of a record's header before it hangs up.
    stream.write_all(b"srvr\n")?;
    let mut state = String::new();
    match stream.take(4_096).read_to_string(&mut state) {
        Err(error) if state.is_empty() => Err(error),
        // A plain port does not read the newline, so it may reset the connection after its response.
        _ => Ok(state),
    }
}
