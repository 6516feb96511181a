//! At most three calls to a slow service at the same time, across all processes: `cargo run --example limited_calls`

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

static IN_FLIGHT: AtomicU32 = AtomicU32::new(0);

async fn slow_service() {
    let calls = IN_FLIGHT.fetch_add(1, Ordering::SeqCst) + 1;
    assert!(calls <= 3);
    println!("{calls} calls are in flight");
    tokio::time::sleep(Duration::from_millis(20)).await;
    IN_FLIGHT.fetch_sub(1, Ordering::SeqCst);
}

#[tokio::main]
async fn main() -> dlocks::Result<()> {
    let locks = dlocks::connect("memory:").await?;
    let permit = locks.lock("slow-service").permits(3);
    futures_util::future::try_join_all((0..10).map(|_| permit.run(|_| slow_service()))).await?;
    Ok(())
}
