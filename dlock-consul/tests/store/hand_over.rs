//! Measures the cost of a hand-over between two clients.
#![allow(clippy::unwrap_used)]

use crate::support::backend;
use dlock_fixtures::ConsulServer;

#[tokio::test(flavor = "multi_thread")]
async fn hand_over_between_two_clients_costs_four_requests() {
    let server = ConsulServer::start();
    let clients = [backend(&server).await, backend(&server).await];
    // The waiter adds its entry, watches the holder's entry and reads the queue again. The holder deletes its entry.
    assert!(dlock_session_tests::messages_per_hand_over(clients, || server.requests(None)).await <= 4);
}
