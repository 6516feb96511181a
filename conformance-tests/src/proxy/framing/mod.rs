//! [`Framing`]: splits the data of a connection into requests and replies.

mod http1;
mod http2;
mod mysql;
mod nats;
mod postgres;
mod resp;
mod unknown;
mod zookeeper;

/// The protocol that a proxy parses to find requests and replies.
///
/// | | a request | its reply |
/// |---|---|---|
/// | `Resp` | a command | the next value that is not a push |
/// | `Postgres` | everything up to `Sync`, or a simple query | everything up to `ReadyForQuery`, without notifications |
/// | `MySql` | a command packet | the next bytes, because a client sends one command at a time |
/// | `Http1` | a head and its body | a head and its body |
/// | `Http2` | a `DATA` frame, which is one gRPC message | the next `DATA` frame or the end of the same stream |
/// | `ZooKeeper` | a frame with an xid, except for pings | the frame with the same xid |
/// | `Nats` | a message that expects a reply | the next message with the subject that the request names |
///
/// Encrypted data is forwarded, but rules do not apply to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Framing {
    /// The protocol of Redis. With RESP2, the client must not subscribe to channels.
    Resp,
    /// The protocol of PostgreSQL.
    Postgres,
    /// The protocol of MySQL and MariaDB.
    MySql,
    /// HTTP/1.1, for DynamoDB.
    Http1,
    /// HTTP/2 without TLS, for gRPC and etcd.
    Http2,
    /// The protocol of ZooKeeper.
    ZooKeeper,
    /// NATS.
    Nats,
}

impl Framing {
    /// Whether the proxy can deliver a request twice on the same connection.
    pub fn can_repeat(self) -> bool {
        matches!(self, Framing::Resp | Framing::Postgres | Framing::Http1 | Framing::Nats)
    }

    pub(super) fn parser(framing: Option<Self>) -> Box<dyn ProtocolParser> {
        let Some(framing) = framing else { return Box::new(unknown::Unknown) };
        match framing {
            Framing::Resp => Box::new(resp::Resp::default()),
            Framing::Postgres => Box::new(postgres::Postgres::default()),
            Framing::MySql => Box::new(mysql::MySql::default()),
            Framing::Http1 => Box::new(http1::Http1::default()),
            Framing::Http2 => Box::new(http2::Http2::default()),
            Framing::ZooKeeper => Box::new(zookeeper::ZooKeeper::default()),
            Framing::Nats => Box::new(nats::Nats),
        }
    }
}

/// A message from the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct ClientUnit {
    pub(super) length: usize,
    /// The id of the request, if the message is a request.
    pub(super) request: Option<u64>,
    /// The id of the request that this message cancels.
    pub(super) cancels: Option<u64>,
}

/// A message from the server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ServerUnit {
    /// A message that is not a reply.
    Other,
    /// Part of a reply. Contains the request id. More parts follow.
    ReplyPart(u64),
    /// A complete reply or the last part of one. Contains the request id.
    ReplyEnd(u64),
}

/// Splits the data of one connection into messages. Each method returns the first message in `bytes`, or `None` if that
/// message is incomplete.
pub(super) trait ProtocolParser: Send {
    fn next_from_client(&mut self, bytes: &[u8]) -> Option<ClientUnit>;
    fn next_from_server(&mut self, bytes: &[u8]) -> Option<(usize, ServerUnit)>;
}

fn head<const N: usize>(bytes: &[u8]) -> Option<[u8; N]> {
    bytes.first_chunk().copied()
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    bytes.get(at..).and_then(head).map(u32::from_be_bytes)
}

/// Converts a length to `usize`. If it does not fit, the result is `usize::MAX`.
fn length(number: u32) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}

/// Assigns ids to requests, for protocols in which the server answers the requests in order.
#[derive(Debug, Default)]
struct ReplyOrder {
    requests: u64,
    replies: u64,
}

impl ReplyOrder {
    fn next_request(&mut self) -> u64 {
        self.requests += 1;
        self.requests
    }

    /// The request whose reply is expected next.
    fn next(&self) -> Option<u64> {
        (self.replies < self.requests).then_some(self.replies + 1)
    }

    fn next_reply(&mut self) -> ServerUnit {
        self.next().map_or(ServerUnit::Other, |id| {
            self.replies = id;
            ServerUnit::ReplyEnd(id)
        })
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    /// Feeds the parser one byte at a time, and returns the messages that it finds.
    pub(super) fn client_units(parser: &mut dyn ProtocolParser, bytes: &[u8]) -> Vec<(usize, Option<u64>)> {
        let mut buffer = Vec::new();
        let mut units = Vec::new();
        for byte in bytes {
            buffer.push(*byte);
            while let Some(unit) = parser.next_from_client(&buffer) {
                buffer.drain(..unit.length);
                units.push((unit.length, unit.request));
            }
        }
        assert!(buffer.is_empty(), "bytes that belong to no message: {buffer:?}");
        units
    }

    pub(super) fn server_units(parser: &mut dyn ProtocolParser, bytes: &[u8]) -> Vec<(usize, ServerUnit)> {
        let mut buffer = Vec::new();
        let mut units = Vec::new();
        for byte in bytes {
            buffer.push(*byte);
            while let Some((length, unit)) = parser.next_from_server(&buffer) {
                buffer.drain(..length);
                units.push((length, unit));
            }
        }
        assert!(buffer.is_empty(), "bytes that belong to no message: {buffer:?}");
        units
    }
}
