//! How a lock passes from one client to another.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_fixtures::EtcdServer;
use support::backend;

#[tokio::test(flavor = "multi_thread")]
async fn hand_over_between_two_clients_costs_four_messages() {
    let server = EtcdServer::start();
    let clients = [backend(&server).await, backend(&server).await];
    // The waiter adds its entry, watches the holder's entry and ends the watch. The holder deletes its entry.
    assert!(dlock_session_tests::messages_per_hand_over(clients, || server.messages(None)).await <= 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_deletion_of_the_entry_ahead_proves_a_hand_over() {
    let server = EtcdServer::start();
    let relay = dlock_fixtures::Relay::to(server.port());
    let disconnect = |disconnected| relay.disturb(dlock_fixtures::Disturbance { disconnected, ..Default::default() });
    dlock_session_tests::hand_over::proofs::<dlock_etcd::EtcdStore>(
        &server.url(),
        &relay.url(&server.url()),
        disconnect,
    )
    .await;
}
