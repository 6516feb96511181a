//! [`Relay`]: the delayed line between the clients and a server.
//!
//! The relay of the fixtures is a part of the conformance suite, whose optimized build takes minutes after each change
//! to dlock.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

/// A port of 127.0.0.1 that leads to another one. It stays open until the process ends.
pub(crate) struct Relay {
    port: u16,
    connections: Arc<Connections>,
}

#[derive(Default)]
struct Connections {
    open: AtomicUsize,
    peak: AtomicUsize,
}

impl Relay {
    /// Starts a relay that makes each round trip longer by this time.
    pub(crate) fn slow(server: u16, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let relay = Self { port: listener.local_addr()?.port(), connections: Arc::default() };
        let connections = relay.connections.clone();
        thread::spawn(move || {
            for client in listener.incoming().map_while(Result::ok) {
                let connections = connections.clone();
                // An error closes the connection, which the client notices.
                thread::spawn(move || connections.serve(client, server, round_trip / 2));
            }
        });
        Ok(relay)
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// The largest number of connections that were open at the same time.
    pub(crate) fn peak_connections(&self) -> usize {
        self.connections.peak.load(Relaxed)
    }
}

impl Connections {
    fn serve(&self, client: TcpStream, server: u16, delay: Duration) -> io::Result<()> {
        let server = TcpStream::connect((Ipv4Addr::LOCALHOST, server))?;
        client.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let replies = server.try_clone()?;
        let to_client = client.try_clone()?;
        thread::spawn(move || forward(replies, to_client, delay));
        self.peak.fetch_max(self.open.fetch_add(1, Relaxed) + 1, Relaxed);
        forward(client, server, delay);
        self.open.fetch_sub(1, Relaxed);
        Ok(())
    }
}

/// A second thread sleeps and writes, so that the delays of several packets overlap.
fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) {
    let (line, packets) = mpsc::channel::<(Instant, Vec<u8>)>();
    thread::spawn(move || {
        for (due, packet) in packets {
            thread::sleep(due - Instant::now());
            to.write_all(&packet)?;
        }
        to.shutdown(Shutdown::Write)
    });
    let mut bytes = [0; 16_384];
    while let Ok(length @ 1..) = from.read(&mut bytes) {
        if line.send((Instant::now() + delay, bytes[..length].to_vec())).is_err() {
            break;
        }
    }
}
