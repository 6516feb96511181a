//! Clients for a test server, and other helpers.

use dlock_consul::ConsulBackend;
use dlock_core::Locks;
use dlock_fixtures::ConsulServer;

pub(crate) use dlock_session_tests::eventually;

pub(crate) async fn backend(server: &ConsulServer) -> ConsulBackend {
    ConsulBackend::connect(&server.url().parse().unwrap()).await.unwrap()
}

pub(crate) async fn client(server: &ConsulServer) -> Locks {
    Locks::new(backend(server).await).unwrap()
}
