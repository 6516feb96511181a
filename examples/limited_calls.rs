//! At most three calls to a gateway at a time, and one per customer: `cargo run --example limited_calls`

use dlocks::Locks;

type Error = Box<dyn std::error::Error + Send + Sync>;

pub(crate) async fn call_gateway<T>(
    locks: &Locks,
    customer: u64,
    call: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let permit = locks.lock("gateway").permits(3);
    locks.lock(format!("customer/{customer}")).run_fallible(|_| permit.run_fallible(|_| call)).await
}

async fn charge(customer: u64) -> Result<(), Error> {
    println!("charging customer {customer}");
    tokio::time::sleep(std::time::Duration::from_millis(20)).await;
    Ok(())
}

#[tokio::main]
async fn main() -> Result<(), Error> {
    let locks = dlocks::connect("memory:").await?;
    let calls = [7, 7, 7, 7, 1, 2, 3].map(|customer| call_gateway(&locks, customer, charge(customer)));
    futures_util::future::try_join_all(calls).await?;
    Ok(())
}
