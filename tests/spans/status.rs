//! Which spans have OpenTelemetry's status Error.

use crate::recorder::{self, find};
use dlocks::memory::Memory;
use dlocks::{Error, Held, Locks};
use futures_util::FutureExt;
use std::future::pending;
use std::time::Duration;

/// Checks the first span with this name and key.
async fn expect_status(name: &str, key: &str, expected: &str) {
    let closed = async {
        loop {
            match find(|span| span.name == name && span.field("key") == key).first() {
                Some(span) if span.is_closed => return span.clone(),
                _ => tokio::time::sleep(Duration::from_millis(5)).await,
            }
        }
    };
    let span = tokio::time::timeout(crate::PATIENCE, closed).await.expect(key);
    assert_eq!(span.field("otel.status_code"), expected, "{key}");
}

/// Does what the end of the key says.
fn work(memory: &Memory, held: &Held) -> Result<(), Error> {
    match held.name().rsplit('/').next().unwrap() {
        "fails" => return Err(Error::invalid_config("on purpose")),
        "panics" => panic!("on purpose"),
        "loses" => assert!(memory.lose(held.name())),
        _ => {}
    }
    Ok(())
}

#[tokio::test]
async fn work_that_fails_or_loses_its_lock_is_an_error() {
    recorder::install();
    for (end, expected) in [("succeeds", ""), ("fails", "ERROR"), ("panics", "ERROR"), ("loses", "ERROR")] {
        let memory = Memory::new();
        let blocking = dlocks::blocking::Locks::new(memory.clone()).unwrap();
        let locks = blocking.as_async().clone();
        let key = |call: &str| format!("status/{call}/{end}");
        let mut memory = Some(memory);
        // A leader campaigns again after a loss, and its second term succeeds.
        let work = move |held: Held| memory.take().map_or(Ok(()), |memory| work(&memory, &held));
        let async_work = || {
            let mut work = work.clone();
            move |held| std::future::ready(work(held))
        };
        tokio::spawn(locks.job(key("run")).run(async_work()));
        tokio::spawn(locks.election(key("lead")).run("a", async_work()));
        locks.job(key("spawn")).once_for("1").spawn(async_work()).unwrap();
        let _candidate = locks.election(key("candidate")).spawn_fallible("a", async_work());
        std::thread::scope(|scope| {
            drop(scope.spawn(|| blocking.job(key("blocking-run")).run(work.clone())).join());
            drop(scope.spawn(|| blocking.election(key("blocking-lead")).run("a", work.clone())).join());
        });
        for call in ["run", "spawn", "blocking-run"] {
            expect_status("dlock.job", &key(call), expected).await;
        }
        expect_status("dlock.term", &key("candidate"), expected).await;
        for call in ["lead", "blocking-lead"] {
            // An election's `run` does not look into its body's output.
            expect_status("dlock.term", &key(call), if end == "fails" { "" } else { expected }).await;
        }
        locks.close().await.unwrap();
    }
}

#[tokio::test]
async fn shutdown_is_no_error() {
    recorder::install();
    let locks = Locks::new(Memory::new()).unwrap();
    let (begins, mut has_begun) = tokio::sync::mpsc::unbounded_channel();
    let job = locks.job("status/stopped").once_for("1").spawn(move |held| {
        begins.send(()).unwrap();
        held.stopping().map(|()| Err("interrupted"))
    });
    let mut candidate = locks.election("status/leader").spawn("a", |_| pending());
    has_begun.recv().await.unwrap();
    candidate.changed().await.unwrap();
    job.unwrap().stop().await.unwrap();
    locks.close().await.unwrap();
    locks.lock("status/closed").await.unwrap_err();
    expect_status("dlock.job", "status/stopped", "").await;
    expect_status("dlock.term", "status/leader", "").await;
    expect_status("dlock.acquire", "status/closed", "").await;
}
