//! Tests that a client leaves a server whose routes to the others work only for JetStream's API.
#![allow(clippy::unwrap_used)]

use crate::common::{api, raw_client};
use dlock_core::Registry;
use dlock_fixtures::{NatsServer, Network, Peer, http, with_parameters};
use serde_json::Value;
use std::time::Duration;

fn monitor(server: &NatsServer, page: &str) -> Value {
    serde_json::from_str(&http(server.monitoring_port(), &format!("GET /{page}")).unwrap().1).unwrap()
}

#[tokio::test]
#[ignore = "full: waits for more than a TTL"]
async fn holders_leave_a_follower_that_passes_no_writes() {
    let network = Network::enter();
    let peers = [Peer::free(), Peer::free(), Peer::free()];
    let mut servers = NatsServer::start_cluster(&peers);
    let hosts: Vec<_> = servers.iter().map(NatsServer::address).collect();
    let url = format!("nats://{}/locks?create=true&ttl=15s", hosts.join(","));
    let registry = Registry::new().with(dlock_nats::driver());
    registry.init(&with_parameters(&url, "op_timeout=1m").parse().unwrap()).await.unwrap();
    let info = api(&raw_client(&servers[2].url()).await, "STREAM.INFO.KV_locks", "").await;
    let sick = usize::from(info.contains(r#""leader":"member0""#));
    let mut guards = Vec::new();
    while monitor(&servers[sick], "connz")["num_connections"].as_u64() < Some(4) {
        assert!(guards.len() < 100, "no client chooses the follower");
        guards.push(registry.connect(&url).await.unwrap().lock(format!("k{}", guards.len())).acquire().await.unwrap());
    }

    // The server that has accepted a route shows the port that only this route has.
    let routes = servers.iter().flat_map(|server| monitor(server, "routez")["routes"].as_array().unwrap().clone());
    let of_system = routes.filter(|route| route["account"].is_string());
    let mut ports: Vec<_> = of_system.map(|route| u16::try_from(route["port"].as_u64().unwrap()).unwrap()).collect();
    ports.retain(|port| peers.iter().all(|peer| peer.port != *port));
    assert_eq!(ports.len(), 3);
    let _rule = network.cut_off_except(servers[sick].server().node(), &ports);
    tokio::time::sleep(Duration::from_secs(16)).await;
    let count = guards.len();
    for guard in guards {
        guard.check().unwrap();
        guard.release().await.unwrap();
    }
    // The follower still answers this request, and no probe has left a message.
    let info = api(&raw_client(&servers[sick].url()).await, "STREAM.INFO.KV_locks", "").await;
    assert!(info.contains(&format!(r#""num_subjects":{count},"#)), "{info}");
}
