//! Checks that the test server in `testing/fixtures/firestore-server` behaves like Firestore.
//!
//! To send the same requests to the real service, set `DLOCK_TEST_FIRESTORE_URL` to `firestore://PROJECT/locks`. Also
//! set `DLOCK_TEST_FIRESTORE_TOKEN` to the output of `gcloud auth print-access-token`. For Google's emulator, add
//! `?endpoint=http://localhost:8080` to the URL. The emulator needs no token.
#![allow(clippy::unwrap_used)]

mod support;

use dlock_core::StoreUrl;
use dlock_fixtures::{FirestoreServer, url_from_env};
use serde_json::{Value, json};
use support::Database;

/// The server, and a collection that no other test uses.
struct Service {
    database: Database,
    collection: String,
    _model: Option<FirestoreServer>,
}

impl Service {
    fn new() -> Self {
        let model = url_from_env("FIRESTORE").is_none().then(FirestoreServer::start);
        let url = model.as_ref().map(FirestoreServer::url).or_else(|| url_from_env("FIRESTORE")).unwrap();
        let url: StoreUrl = url.parse().unwrap();
        let database = Database {
            endpoint: url.param("endpoint").unwrap_or("https://firestore.googleapis.com").to_owned(),
            project: url.hosts()[0].name.clone(),
            token: std::env::var("DLOCK_TEST_FIRESTORE_TOKEN").unwrap_or_else(|_| "owner".to_owned()),
        };
        Self { database, collection: format!("dlock-test-{:016x}", rand::random::<u64>()), _model: model }
    }

    fn name(&self, id: &str) -> String {
        self.database.name(&format!("/{}/{id}", self.collection))
    }

    fn update(&self, id: &str, text: &str, condition: &Value) -> Value {
        let fields = json!({ "text": { "stringValue": text } });
        json!({ "update": { "name": self.name(id), "fields": fields }, "currentDocument": condition })
    }

    /// Sends writes and checks that they succeed. Returns the first document's new update time.
    async fn commit(&self, writes: &[Value]) -> String {
        let (status, answer) = self.database.call("commit", &json!({ "writes": writes })).await;
        assert_eq!(status, 200, "{writes:?}: {answer}");
        assert!(answer["commitTime"].is_string(), "{answer}");
        answer["writeResults"][0]["updateTime"].as_str().unwrap_or_default().to_owned()
    }

    /// Sends writes, and checks that they fail with one of these statuses.
    async fn refuse(&self, writes: &[Value], statuses: &[&str]) {
        let (code, answer) = self.database.call("commit", &json!({ "writes": writes })).await;
        let status = answer["error"]["status"].as_str();
        assert!(status.is_some_and(|status| statuses.contains(&status)), "{writes:?}: {answer}");
        assert_eq!(answer["error"]["code"], code);
    }

    async fn get(&self, id: &str) -> Value {
        let (status, answer) = self.database.call("batchGet", &json!({ "documents": [self.name(id)] })).await;
        assert_eq!(status, 200, "{answer}");
        assert!(answer[0]["readTime"].is_string(), "{answer}");
        answer[0].clone()
    }

    async fn query(&self, op: &str, id: &str, limit: u32) -> Vec<String> {
        let value = json!({ "referenceValue": self.name(id) });
        let filter = json!({ "fieldFilter": { "field": { "fieldPath": "__name__" }, "op": op, "value": value } });
        let order = json!([{ "field": { "fieldPath": "__name__" }, "direction": "ASCENDING" }]);
        let from = json!([{ "collectionId": self.collection }]);
        let query = json!({ "from": from, "where": filter, "orderBy": order, "limit": limit });
        let (status, answer) = self.database.call("runQuery", &json!({ "structuredQuery": query })).await;
        assert_eq!(status, 200, "{answer}");
        assert!(answer[0]["readTime"].is_string(), "even an empty result has a time: {answer}");
        let names = answer.as_array().unwrap().iter().filter_map(|found| found["document"]["name"].as_str());
        names.map(|name| name.rsplit('/').next().unwrap().to_owned()).collect()
    }
}

#[tokio::test]
async fn conditions_are_honoured() {
    let service = Service::new();
    let create = json!({ "exists": false });
    let modify = json!({ "exists": true });
    let at = |time: &str| json!({ "updateTime": time });
    assert_eq!(service.get("a").await["missing"], service.name("a"));

    let first = service.commit(&[service.update("a", "1", &create)]).await;
    service.refuse(&[service.update("a", "2", &create)], &["ALREADY_EXISTS"]).await;
    service.refuse(&[service.update("b", "2", &modify)], &["NOT_FOUND"]).await;
    service.refuse(&[service.update("a", "2", &at("2001-01-01T00:00:00Z"))], &["FAILED_PRECONDITION"]).await;
    service.refuse(&[service.update("b", "2", &at(&first))], &["FAILED_PRECONDITION", "NOT_FOUND"]).await;
    let found = service.get("a").await;
    assert_eq!(found["found"]["updateTime"], first);
    assert_eq!(found["found"]["fields"]["text"]["stringValue"], "1");

    let second = service.commit(&[service.update("a", "2", &at(&first))]).await;
    assert_ne!(first, second);
    service.refuse(&[service.update("a", "3", &at(&first))], &["FAILED_PRECONDITION"]).await;
    // A no-op write does not change the document's update time. dlock therefore stores a new random value with each
    // write.
    service.commit(&[service.update("a", "2", &at(&second))]).await;
    assert_eq!(service.get("a").await["found"]["updateTime"], second, "a write without a change keeps the time");

    let both = [service.update("b", "1", &create), service.update("a", "3", &create)];
    service.refuse(&both, &["ALREADY_EXISTS"]).await;
    assert!(service.get("b").await["missing"].is_string(), "one write of a refused commit was carried out");
    service.commit(&[json!({ "delete": service.name("a") })]).await;
    assert!(service.get("a").await["missing"].is_string());
}

#[tokio::test]
async fn ids_are_checked_and_sorted() {
    let service = Service::new();
    let ids = ["%2E", "a", "a%2Fb", "a b", "__a_%5F", "_"];
    for id in ids {
        service.commit(&[service.update(id, "1", &json!({ "exists": false }))]).await;
    }
    for id in ["__a__", ".", ".."] {
        service.refuse(&[service.update(id, "1", &json!({}))], &["INVALID_ARGUMENT"]).await;
    }
    let mut sorted = ids;
    sorted.sort_unstable();
    assert_eq!(service.query("GREATER_THAN_OR_EQUAL", "%2E", 10).await, sorted);
    assert_eq!(service.query("GREATER_THAN", "%2E", 2).await, sorted[1..3]);
    assert!(service.query("GREATER_THAN", "b", 10).await.is_empty());
    for id in ids {
        service.commit(&[json!({ "delete": service.name(id) })]).await;
    }
}
