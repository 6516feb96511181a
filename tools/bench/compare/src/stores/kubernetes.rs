//! On Kubernetes, the benchmark compares dlock with a minimal lock that writes a Lease once to acquire and once to release.

use crate::closures::subject;
use crate::setup::Setup;
use dlock_bench::{Result, Subject};
use dlock_http::http::{Method, Request};
use dlock_http::{Bytes, HttpClient, Tls};
use dlocks::Clock;
use serde_json::{Value, json};
use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

#[derive(Clone)]
struct Cluster {
    /// The URL of the Leases in the default namespace.
    leases: String,
    tls: Tls,
    token: String,
}

struct Client {
    cluster: Cluster,
    http: HttpClient,
    /// The Leases that this client has released, by key.
    free: Mutex<HashMap<String, Value>>,
}

pub(crate) fn add_subjects(setup: &mut Setup) -> Result<()> {
    let parameter = |name| setup.parameter(name).ok_or(format!("the URL needs the parameter `{name}`"));
    let cluster = Cluster {
        leases: format!("{}/apis/coordination.k8s.io/v1/namespaces/default/leases", parameter("endpoint")?),
        tls: Tls { ca: Some(std::fs::read_to_string(parameter("ca")?)?), ..Tls::default() },
        token: std::fs::read_to_string(parameter("token_file")?)?,
    };
    let note = "two conditional writes of a Lease; no queue and no expiry";
    setup.add_pair_baselines("raw update + update", note, || pairs(cluster.clone()));
    Ok(())
}

fn pairs(cluster: Cluster) -> impl Subject {
    subject(move || {
        let cluster = cluster.clone();
        async move {
            let client =
                Arc::new(Client { http: HttpClient::new(Some(&cluster.tls))?, cluster, free: Mutex::default() });
            Ok(move |key: String| {
                let client = client.clone();
                async move {
                    let known = client.free.lock().expect("no task panicked").remove(&key);
                    // Each client creates its own Leases during the warm-up round.
                    let lease = known.unwrap_or_else(|| json!({ "metadata": { "generateName": "bench-raw-" } }));
                    let held = client.set_holder(lease, "bench").await?;
                    Ok(async move {
                        let free = client.set_holder(held, "").await?;
                        client.free.lock().expect("no task panicked").insert(key, free);
                        Ok(())
                    })
                }
            })
        }
    })
}

impl Client {
    /// Creates or updates a Lease, and returns its new version.
    async fn set_holder(&self, mut lease: Value, holder: &str) -> Result<Value> {
        let Cluster { leases, token, .. } = &self.cluster;
        lease["spec"]["holderIdentity"] = holder.into();
        lease["metadata"]["managedFields"].take();
        let request = match lease["metadata"]["name"].as_str() {
            Some(name) => Request::builder().method(Method::PUT).uri(format!("{leases}/{name}")),
            None => Request::builder().method(Method::POST).uri(leases),
        };
        let request =
            request.header("authorization", format!("Bearer {token}")).header("content-type", "application/json");
        let request = request.body(Bytes::from(lease.to_string()))?;
        let reply = self.http.send(request, Clock::system().now() + Duration::from_secs(30)).await?;
        if !reply.status.is_success() {
            return Err(format!("the API server refused the write: {}", String::from_utf8_lossy(&reply.body)).into());
        }
        Ok(serde_json::from_slice(&reply.body)?)
    }
}
