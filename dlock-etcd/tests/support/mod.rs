//! Clients for a test server, and other helpers.
#![allow(dead_code, reason = "each test file uses its part")]

use dlock_core::Locks;
use dlock_etcd::EtcdBackend;
use dlock_fixtures::EtcdServer;

#[allow(unused_imports, reason = "each test file uses its part")]
pub(crate) use dlock_session_tests::eventually;

pub(crate) async fn backend(server: &EtcdServer) -> EtcdBackend {
    EtcdBackend::connect(&server.url().parse().unwrap()).await.unwrap()
}

pub(crate) async fn client(server: &EtcdServer) -> Locks {
    Locks::new(backend(server).await).unwrap()
}
