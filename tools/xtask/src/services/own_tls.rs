//! The program of a scratch service that uses rustls with its default provider, and installs none. This file is not a
//! module of xtask.
//!
//! Each argument is the URL of a store in which the service takes a lock, or `own` for a TLS connection of its own.

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::{ClientConfig, ClientConnection, RootCertStore, StreamOwned};
use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;

fn ping_redis() -> Result<(), Box<dyn Error>> {
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(std::env::var("OWN_CA")?)?)?;
    // This call panics if a dependency has enabled a second provider.
    #[allow(deprecated, reason = "existing services make this call")]
    let config = ClientConfig::builder().with_root_certificates(roots).with_no_client_auth();
    let socket = TcpStream::connect(format!("127.0.0.1:{}", std::env::var("OWN_PORT")?))?;
    let mut stream = StreamOwned::new(ClientConnection::new(config.into(), "127.0.0.1".try_into()?)?, socket);
    stream.write_all(b"PING\r\n")?;
    let mut reply = [0; 5];
    stream.read_exact(&mut reply)?;
    assert_eq!(&reply, b"+PONG");
    println!("the service's own TLS connection works");
    Ok(())
}

async fn take_lock(url: &str) -> Result<(), Box<dyn Error>> {
    let locks = dlocks::connect(url).await?;
    let guard = locks.lock("service").acquire().await?;
    println!("{} has granted the token {} over TLS", locks.backend().name(), guard.token());
    guard.release().await?;
    Ok(locks.close().await?)
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn Error>> {
    for step in std::env::args().skip(1) {
        match step.as_str() {
            "own" => ping_redis()?,
            url => take_lock(url).await?,
        }
    }
    Ok(())
}
