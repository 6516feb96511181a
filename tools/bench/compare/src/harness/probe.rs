//! [`Probe`]: measures the round trip of a delayed line.

use super::Relay;
use dlock_bench::Result;
use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

const PROBE_INTERVAL: Duration = Duration::from_millis(20);

/// Measures round trips to an echo server through another relay. They show whether a busy machine made the relays late.
pub(crate) struct Probe {
    stop: mpsc::Sender<()>,
    times: JoinHandle<io::Result<Vec<Duration>>>,
}

impl Probe {
    pub(crate) fn start(delay: Duration) -> io::Result<Self> {
        let echo = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Relay::slow(echo.local_addr()?.port(), delay)?;
        thread::spawn(move || echo.accept().and_then(|(stream, _)| io::copy(&mut &stream, &mut &stream)));
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, relay.port()))?;
        let (stop, stopped) = mpsc::channel();
        let times = thread::spawn(move || {
            let mut times = Vec::new();
            while stopped.recv_timeout(PROBE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let sent = Instant::now();
                stream.write_all(&[0])?;
                stream.read_exact(&mut [0])?;
                times.push(sent.elapsed());
            }
            Ok(times)
        });
        Ok(Self { stop, times })
    }

    /// Stops the probe, and returns the median round trip in nanoseconds.
    pub(crate) fn median(self) -> Result<u64> {
        drop(self.stop);
        let mut times = self.times.join().map_err(|_| "the probe of the relay panicked")??;
        times.sort_unstable();
        let median = times.get(times.len() / 2).ok_or("the probe of the relay got no reply")?;
        Ok(u64::try_from(median.as_nanos())?)
    }
}
