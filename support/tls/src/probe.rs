//! Asks a server why a connection has failed. The probes send no password, and the caller must limit their time.

use rustls::pki_types::ServerName;
use rustls::{ClientConfig, ClientConnection, RootCertStore};
use std::sync::Arc;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Whether the port speaks plain text although `is_secure` is set, or the reverse. `None` if the server gives no
/// answer.
pub async fn needs_other_scheme(address: (&str, u16), is_secure: bool) -> Option<bool> {
    // Redis waits for the end of a line, so it never answers a TLS greeting. It answers this request with an error.
    let greeting = if is_secure { b"GET /version HTTP/1.0\r\n\r\n".to_vec() } else { tls_greeting(address.0)? };
    let mut stream = TcpStream::connect(address).await.ok()?;
    stream.write_all(&greeting).await.ok()?;
    Some(match stream.read_u16().await.ok()?.to_be_bytes() {
        // An alert or a handshake record.
        [0x15 | 0x16, 0x03] => !is_secure,
        [b'-', _] => is_secure,
        // An HTTPS server refuses plain text with the status 400.
        [b'H', b'T'] if is_secure => {
            let mut rest = *b"TP/1.0 400";
            stream.read_exact(&mut rest).await.ok()?;
            !rest.ends_with(b"400")
        }
        // Some servers greet in plain text before the handshake.
        _ => false,
    })
}

/// The alert with which the server ends a handshake. In TLS 1.3, the server checks the client's certificate after the
/// client has finished. A client that goes on to write may therefore find the connection closed, and never read the
/// alert.
pub async fn alert(address: (&str, u16), config: ClientConfig, name: ServerName<'static>) -> Option<String> {
    let mut connection = ClientConnection::new(Arc::new(config), name).ok()?;
    let mut stream = TcpStream::connect(address).await.ok()?;
    loop {
        let mut bytes = Vec::new();
        while connection.wants_write() {
            connection.write_tls(&mut bytes).ok()?;
        }
        stream.write_all(&bytes).await.ok()?;
        bytes.clear();
        stream.read_buf(&mut bytes).await.ok().filter(|length| *length > 0)?;
        let mut unread = bytes.as_slice();
        while !unread.is_empty() {
            connection.read_tls(&mut unread).ok().filter(|length| *length > 0)?;
            if let Err(error) = connection.process_new_packets() {
                return matches!(error, rustls::Error::AlertReceived(_)).then(|| error.to_string());
            }
        }
    }
}

fn tls_greeting(host: &str) -> Option<Vec<u8>> {
    let builder = ClientConfig::builder_with_provider(crate::provider().ok()?);
    let builder = builder.with_safe_default_protocol_versions().ok()?;
    let config = builder.with_root_certificates(RootCertStore::empty()).with_no_client_auth();
    let mut connection = ClientConnection::new(Arc::new(config), host.to_owned().try_into().ok()?).ok()?;
    let mut greeting = Vec::new();
    connection.write_tls(&mut greeting).ok()?;
    Some(greeting)
}
