//! This program works with every store. `DLOCK_URL` selects the store: `DLOCK_URL=redis://127.0.0.1:6379 cargo run
//! --example config_swap --features redis`

use dlocks::Config;
use std::time::Duration;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let url = std::env::var("DLOCK_URL").unwrap_or_else(|_| "memory:".to_owned());
    let mut config = Config::new(url.parse()?);
    config.prefix = Some("config-swap".to_owned());
    config.ttl = Some(Duration::from_secs(10));
    println!("{config:?}"); // the output does not contain the password

    let locks = dlocks::connect_with(&config).await?;
    let first = locks.lock("invoices/42").acquire().await?;
    let waiter = tokio::spawn(locks.lock("invoices/42").acquire());
    let token = first.token();
    first.release().await?;
    let second = waiter.await??;
    assert!(second.token() > token, "tokens grow on every store");
    println!("{}: the fencing tokens are {token} and {}", locks.backend().name(), second.token());
    Ok(())
}
