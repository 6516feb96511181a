//! Clients for a test server, and other helpers.

use dlock_core::Locks;
use dlock_etcd::EtcdBackend;
use dlock_fixtures::EtcdServer;

pub(crate) use dlock_session_tests::eventually;

pub(crate) async fn backend(server: &EtcdServer) -> EtcdBackend {
    EtcdBackend::connect(&server.url().parse().unwrap()).await.unwrap()
}

pub(crate) async fn client(server: &EtcdServer) -> Locks {
    Locks::new(backend(server).await).unwrap()
}
