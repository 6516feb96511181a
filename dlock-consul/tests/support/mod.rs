//! Clients for a test server, and other helpers.
#![allow(dead_code, reason = "each test file uses its part")]

use dlock_consul::ConsulBackend;
use dlock_core::Locks;
use dlock_fixtures::ConsulServer;

#[allow(unused_imports, reason = "each test file uses its part")]
pub(crate) use dlock_session_tests::eventually;

pub(crate) async fn backend(server: &ConsulServer) -> ConsulBackend {
    ConsulBackend::connect(&server.url().parse().unwrap()).await.unwrap()
}

pub(crate) async fn client(server: &ConsulServer) -> Locks {
    Locks::new(backend(server).await).unwrap()
}
