//! Tests that a lock stays exclusive after a server has lost its last writes (rule E2).
#![allow(clippy::unwrap_used)]

use dlock_core::Locks;
use dlock_fixtures::NatsServer;
use dlock_nats::{NatsBackend, NatsStore};

async fn connect(server: &NatsServer) -> Locks {
    let url = format!("{}?create=true&clock_margin=0s", server.url()).parse().unwrap();
    Locks::new(NatsBackend::with_store(NatsStore::connect(&url).await.unwrap())).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn remembered_sequence_number_does_not_overwrite_the_lock_of_another_client() {
    let mut server = NatsServer::start();
    connect(&server).await.close().await.unwrap();
    let copy = server.back_up();
    // The first client now remembers 2 as the latest sequence number for lock `a`.
    let first = connect(&server).await;
    first.lock("a").acquire().await.unwrap().release().await.unwrap();
    server.restore(&copy);
    // The server has lost both messages, and reuses their sequence numbers: the lock `b` gets 1, and `a` gets 2.
    let second = connect(&server).await;
    let _other = second.lock("b").acquire().await.unwrap();
    let held = second.lock("a").acquire().await.unwrap();
    assert!(first.lock("a").try_acquire().await.unwrap().is_none());
    assert!(held.is_valid());
    held.release().await.unwrap();
}
