//! A TCP proxy that delays all bytes, as a network does. It uses threads, because tokio's timers round to whole milliseconds.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

/// Returns a port that leads to the port `upstream` of this machine. The proxy runs until the process ends.
pub(crate) fn start(upstream: u16, round_trip: Duration) -> io::Result<u16> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let port = listener.local_addr()?.port();
    let serve = move |client: TcpStream| {
        let server = TcpStream::connect((Ipv4Addr::LOCALHOST, upstream))?;
        forward(client.try_clone()?, server.try_clone()?, round_trip / 2)?;
        forward(server, client, round_trip / 2)
    };
    thread::spawn(move || listener.incoming().flatten().for_each(|client| drop(serve(client))));
    Ok(port)
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: Duration) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (send, in_flight) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 64 * 1024];
        while let Ok(length @ 1..) = from.read(&mut buffer)
            && send.send((Instant::now() + delay, buffer[..length].to_vec())).is_ok()
        {}
    });
    thread::spawn(move || {
        let _ = in_flight.iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        to.shutdown(Shutdown::Both)
    });
    Ok(())
}
