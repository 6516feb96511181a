//! [`Relay`]: a slow network that measures what a load costs.

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::time::{Instant, sleep_until};

#[derive(Clone, Copy, Debug)]
pub(crate) struct Cost {
    /// The longest chain of requests. A request is one deeper than the deepest reply before it, on any connection.
    pub(crate) round_trips: usize,
    /// How often a client has sent something. Requests that it sends together count as one.
    pub(crate) requests: usize,
    pub(crate) bytes: usize,
    /// The CPU time of this process and of the commands that it has waited for, without the relay's. Zero without
    /// `/proc`.
    pub(crate) cpu: Duration,
}

#[derive(Default)]
struct Counters {
    /// The depth of the deepest reply that a client has got.
    depth: AtomicUsize,
    requests: AtomicUsize,
    bytes: AtomicUsize,
}

pub(crate) struct Relay {
    runtime: Runtime,
    counters: Arc<Counters>,
    round_trip: Duration,
    /// The folder of the relay's thread in `/proc`.
    thread: PathBuf,
}

impl Relay {
    /// If a client needs longer than `round_trip` to send a burst, that burst counts as several round trips.
    pub(crate) fn new(round_trip: Duration) -> Self {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let thread = runtime.block_on(runtime.spawn(async { std::fs::canonicalize("/proc/thread-self") })).unwrap();
        Self { runtime, counters: Arc::default(), round_trip, thread: thread.unwrap_or_default() }
    }

    /// Returns `url` with a port that leads to the server's `port` through the relay.
    pub(crate) fn url(&self, url: &str, port: u16) -> String {
        let listener = self.runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let own_port = listener.local_addr().unwrap().port();
        let counters = self.counters.clone();
        let delay = self.round_trip / 2;
        self.runtime.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(serve(client, port, delay, counters.clone()));
            }
        });
        url.replace(&format!(":{port}"), &format!(":{own_port}"))
    }

    pub(crate) fn measure(&self, load: impl FnOnce()) -> Cost {
        let before = self.total();
        load();
        let after = self.total();
        Cost {
            round_trips: after.round_trips - before.round_trips,
            requests: after.requests - before.requests,
            bytes: after.bytes - before.bytes,
            cpu: after.cpu.saturating_sub(before.cpu),
        }
    }

    fn total(&self) -> Cost {
        let Counters { depth, requests, bytes } = &*self.counters;
        let cpu = cpu_time(Path::new("/proc/self"), 11..15).saturating_sub(cpu_time(&self.thread, 11..13));
        Cost { round_trips: depth.load(SeqCst), requests: requests.load(SeqCst), bytes: bytes.load(SeqCst), cpu }
    }
}

/// After the name, the fields 11 and 12 have the own times, and 13 and 14 those of ended children, in 10 ms.
fn cpu_time(folder: &Path, fields: Range<usize>) -> Duration {
    let stat = std::fs::read_to_string(folder.join("stat")).unwrap_or_default();
    let after_name = stat.rsplit_once(") ").unwrap_or_default().1.split(' ');
    let ticks: u64 = after_name.take(fields.end).skip(fields.start).flat_map(str::parse::<u64>).sum();
    Duration::from_millis(10 * ticks)
}

async fn serve(client: TcpStream, port: u16, delay: Duration, counters: Arc<Counters>) -> std::io::Result<()> {
    let server = TcpStream::connect(("127.0.0.1", port)).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    let (from_client, to_client) = client.into_split();
    let (from_server, to_server) = server.into_split();
    // The depth of the deepest request that the server has got on this connection.
    let asked = AtomicUsize::new(0);
    let request_depth = |bytes| {
        counters.requests.fetch_add(1, SeqCst);
        counters.bytes.fetch_add(bytes, SeqCst);
        counters.depth.load(SeqCst) + 1
    };
    let reply_depth = |bytes| {
        counters.bytes.fetch_add(bytes, SeqCst);
        asked.load(SeqCst)
    };
    tokio::join!(
        forward(from_client, to_server, delay, request_depth, &asked),
        forward(from_server, to_client, delay, reply_depth, &counters.depth)
    );
    Ok(())
}

/// Gives each piece of data its depth when it comes, and raises `delivered` to that depth when it goes on.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    delay: Duration,
    depth_of: impl Fn(usize) -> usize,
    delivered: &AtomicUsize,
) {
    let (sender, mut pieces) = tokio::sync::mpsc::unbounded_channel();
    let read = async move {
        let mut buffer = vec![0; 1 << 16];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let _ = sender.send((Instant::now() + delay, depth_of(length), buffer[..length].to_vec()));
        }
    };
    let write = async move {
        while let Some((due, depth, bytes)) = pieces.recv().await {
            sleep_until(due).await;
            delivered.fetch_max(depth, SeqCst);
            if to.write_all(&bytes).await.is_err() {
                return;
            }
        }
    };
    tokio::join!(read, write);
}
