//! Runs the reference's interface with separate `lock` and `unlock` calls.

include!(concat!(env!("OUT_DIR"), "/named_locks.rs"));

const EXPIRY: Duration = Duration::from_secs(10);

fn two_replicas() -> dlocks::Result<[NamedLocks; 2]> {
    let first = Locks::new(dlocks::memory::Memory::new())?;
    let second = Locks::builder(first.backend().clone()).build()?;
    Ok([first, second].map(|locks| NamedLocks { locks, guards: Default::default() }))
}

#[tokio::test]
async fn only_the_holder_can_unlock_a_name() -> dlocks::Result<()> {
    let [holder, other] = two_replicas()?;
    assert!(holder.lock("order", Duration::from_secs(3_600)).await?);
    other.unlock("order").await?;
    assert!(!holder.lock("order", EXPIRY).await?);
    assert!(!other.lock("order", EXPIRY).await?);

    holder.unlock("order").await?;
    assert!(other.lock("order", EXPIRY).await?);
    Ok(())
}

#[tokio::test]
async fn late_unlock_frees_no_other_callers_lock() -> dlocks::Result<()> {
    let [late, other] = two_replicas()?;
    assert!(late.lock("order", Duration::from_millis(50)).await?);
    other.locks.lock("order").wait_at_most(Duration::from_secs(30)).run(async |_| ()).await?;
    assert!(!late.lock("order", EXPIRY).await?, "the late unlock would free this caller's lock");

    let next = other.locks.lock("order").wait_at_most(Duration::from_secs(30)).acquire().await?;
    assert_eq!(late.unlock("order").await.map_err(|error| error.kind()), Err(dlocks::ErrorKind::LeaseLost));
    assert!(!late.lock("order", EXPIRY).await?);

    next.release().await?;
    assert!(late.lock("order", EXPIRY).await?);
    Ok(())
}
