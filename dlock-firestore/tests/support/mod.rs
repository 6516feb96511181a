//! Calls the server directly.
#![allow(dead_code, reason = "each test uses only some of the helpers")]
#![allow(clippy::unwrap_used)]

use dlock_core::Clock;
use dlock_http::http::Request;
use dlock_http::{HttpClient, Tls};
use serde_json::{Value, json};
use std::time::{Duration, SystemTime};

#[derive(Clone, Debug)]
pub(crate) struct Database {
    pub(crate) endpoint: String,
    pub(crate) project: String,
    pub(crate) token: String,
}

impl Database {
    pub(crate) fn at(address: &str) -> Self {
        Self { endpoint: format!("http://{address}"), project: "test".to_owned(), token: "owner".to_owned() }
    }

    /// Returns the name of a document, or of the whole database if `path` is empty.
    pub(crate) fn name(&self, path: &str) -> String {
        format!("projects/{}/databases/(default)/documents{path}", self.project)
    }

    /// Returns the reply's HTTP status and body.
    pub(crate) async fn call(&self, method: &str, body: &Value) -> (u16, Value) {
        let http = HttpClient::new(self.endpoint.starts_with("https:").then(Tls::default).as_ref()).unwrap();
        let request = Request::post(format!("{}/v1/{}:{method}", self.endpoint, self.name("")))
            .header("authorization", format!("Bearer {}", self.token))
            .header("content-type", "application/json")
            .body(body.to_string().into());
        let reply = http.send(request.unwrap(), Clock::system().now() + Duration::from_secs(20)).await.unwrap();
        (reply.status.as_u16(), serde_json::from_slice(&reply.body).unwrap())
    }

    async fn write(&self, write: Value) {
        let (status, answer) = self.call("commit", &json!({ "writes": [write] })).await;
        assert_eq!(status, 200, "{answer}");
    }

    pub(crate) async fn documents(&self, prefix: &str) -> Vec<Value> {
        let query = json!({ "structuredQuery": { "from": [{ "collectionId": "locks" }], "limit": 10_000 } });
        let (status, answer) = self.call("runQuery", &query).await;
        assert_eq!(status, 200, "{answer}");
        let start = self.name(&format!("/locks/{prefix}"));
        let documents = answer.as_array().unwrap().iter().filter_map(|found| found.get("document").cloned());
        documents.filter(|document| document["name"].as_str().unwrap().starts_with(&start)).collect()
    }

    /// Deletes the documents. Tokens are timestamps, so this first waits until the server's clock has passed the latest
    /// token. Otherwise, the next token could be smaller (rule F1).
    pub(crate) async fn remove(&self, documents: &[Value]) {
        let token = |document| serde_json::from_str::<Value>(record(document)).ok()?["last_token"].as_u64();
        let last = documents.iter().filter_map(token).max();
        let past = SystemTime::UNIX_EPOCH + Duration::from_micros(last.unwrap_or_default());
        if let Ok(left) = past.duration_since(SystemTime::now()) {
            tokio::time::sleep(left).await;
        }
        for document in documents {
            self.write(json!({ "delete": document["name"] })).await;
        }
    }

    /// Replaces the record of a lock with arbitrary text.
    pub(crate) async fn put(&self, id: &str, record: &str) {
        let fields = json!({ "record": { "stringValue": record } });
        self.write(json!({ "update": { "name": self.name(&format!("/locks/{id}")), "fields": fields } })).await;
    }
}

/// Empty for a note.
fn record(document: &Value) -> &str {
    document["fields"]["record"]["stringValue"].as_str().unwrap_or_default()
}

pub(crate) fn is_in_use(document: &Value) -> bool {
    record(document).contains("\"holders\"") || record(document).contains("\"queue\"")
}
