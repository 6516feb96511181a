//! [`Counted`]: a server whose requests are counted.

use dlock_fixtures::{EtcdServer, PATIENT, Relay, Store, TestServer, ZooKeeperServer, with_parameters};
use std::any::Any;

pub(crate) const FIVE_STORES: [&str; 5] = ["redis-volatile", "etcd", "zk", "dynamo", "postgres"];

pub(crate) struct Counted {
    pub(crate) url: String,
    name: &'static str,
    relay: Relay,
    server: Box<dyn TestServer>,
}

impl Counted {
    pub(crate) fn start(name: &'static str) -> Self {
        let (server, url) = start_with_default_polls(name);
        let relay = Relay::recording(server.port());
        Self { url: with_parameters(&relay.url(&url), PATIENT), name, relay, server }
    }

    /// All requests so far, including keep-alives.
    pub(crate) fn requests(&self) -> u64 {
        let server: &dyn Any = &*self.server;
        let sent = |mark: &[u8]| self.relay.sent().windows(mark.len()).filter(|bytes| *bytes == mark).count() as u64;
        match self.name {
            "etcd" => server.downcast_ref::<EtcdServer>().unwrap().messages(None),
            "zk" => server.downcast_ref::<ZooKeeperServer>().unwrap().metric("zk_packets_received"),
            "redis-volatile" => sent(b"\r\n*"),
            "dynamo" => sent(b"POST / HTTP/1.1"),
            // Each prepared statement ends with a `Sync` message. A simple query has none, but takes a round trip.
            "postgres" => sent(b"S\0\0\0\x04").max(self.relay.exchanges() as u64),
            name => panic!("{name}"),
        }
    }
}

/// The fixture's short `poll` would change both the requests and the timings.
pub(crate) fn start_with_default_polls(name: &str) -> (Box<dyn TestServer>, String) {
    let (server, url) = Store::named(name).unwrap().start();
    (server, url.replace("&poll=100ms", ""))
}
