//! Answers as a gateway does during its own outage: with an error that no backend lists.

use super::framing::Framing;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

pub(super) const REFUSAL: &str = "the gateway's pool is full";

/// Refuses the first request of a connection, and closes the connection.
pub(super) async fn refuse(framing: Option<Framing>, client: &mut TcpStream) -> io::Result<()> {
    // With these protocols, the server speaks first.
    let mut requests = usize::from(!matches!(framing, Some(Framing::MySql | Framing::Nats)));
    let mut parser = Framing::parser(framing);
    let mut buffer = Vec::new();
    while requests > 0 && client.read_buf(&mut buffer).await? > 0 {
        while let Some(unit) = parser.next_from_client(&buffer) {
            buffer.drain(..unit.length);
            // PostgreSQL's request for TLS has eight bytes, and is answered with one.
            match framing == Some(Framing::Postgres) && unit.length == 8 {
                true => client.write_all(b"N").await?,
                false => requests = 0,
            }
        }
    }
    client.write_all(&refusal(framing)).await?;
    client.shutdown().await?;
    // Unread requests would turn the close into a reset, which could overtake the refusal.
    tokio::io::copy(client, &mut tokio::io::sink()).await.map(drop)
}

fn refusal(framing: Option<Framing>) -> Vec<u8> {
    let length = |bytes: usize| u32::try_from(bytes).unwrap_or_default();
    match framing {
        // A client may send several commands before it reads the first reply.
        Some(Framing::Resp) => format!("-GATEWAY {REFUSAL}\r\n").repeat(8).into_bytes(),
        Some(Framing::Postgres) => {
            let fields = format!("SFATAL\0VFATAL\0CXX000\0M{REFUSAL}\0\0");
            [b"E", &length(fields.len() + 4).to_be_bytes()[..], fields.as_bytes()].concat()
        }
        Some(Framing::MySql) => {
            let packet = [&[0xff], &9001_u16.to_le_bytes()[..], REFUSAL.as_bytes()].concat();
            [&length(packet.len()).to_le_bytes()[..], &packet].concat()
        }
        Some(Framing::Nats) => format!("-ERR '{REFUSAL}'\r\n").into_bytes(),
        // A gateway that has no route answers in HTTP/1.1, whatever the client speaks.
        _ => {
            let head = format!("HTTP/1.1 421 Misdirected Request\r\nContent-Length: {}", REFUSAL.len());
            format!("{head}\r\nConnection: close\r\n\r\n{REFUSAL}").into_bytes()
        }
    }
}
