//! The documents that store locks, and the JSON bodies of requests and replies.

use dlock_core::backend::record::{ClockReading, Snapshot};
use dlock_core::{Error, ErrorKind, LockKey, Result};
use serde::Deserialize;
use serde_json::{Value, json};

pub(crate) const RECORD: &str = "record";
/// A field with 64 random bits, new for each write. The document's update time serves as the record's version. Without
/// this field, rewriting the same content would not change that time.
const WRITE_ID: &str = "write_id";
/// The prefix of test document ids. Lock ids never contain spaces.
pub(crate) const PROBE: &str = "dlock probe";

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Document {
    pub(crate) name: String,
    #[serde(default)]
    fields: Value,
    pub(crate) update_time: String,
}

/// One result in the reply to a `batchGet` request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct BatchGetResult {
    pub(crate) found: Option<Document>,
    pub(crate) read_time: String,
}

/// The reply to a `commit` request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Committed {
    pub(crate) write_results: [WriteResult; 1],
    pub(crate) commit_time: String,
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct WriteResult {
    pub(crate) update_time: String,
}

/// The reply to any `commit`, also to a deletion.
#[derive(Debug, Deserialize)]
pub(crate) struct CommitTime {
    #[serde(rename = "commitTime")]
    _time: String,
}

/// One result in the reply to a `runQuery` request.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Listed {
    pub(crate) document: Option<Document>,
    pub(crate) read_time: String,
}

impl Document {
    pub(crate) fn id(&self) -> &str {
        self.name.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) fn text(&self, field: &str) -> Option<&str> {
        self.fields.get(field)?.get("stringValue")?.as_str()
    }

    pub(crate) fn has_write_id(&self, id: u64) -> bool {
        self.text(WRITE_ID) == Some(&*write_id(id))
    }

    /// The document's update time is the record's version.
    pub(crate) fn to_snapshot(&self, reading: Option<ClockReading>) -> Result<Snapshot<String>> {
        let Some(record) = self.text(RECORD) else {
            let message = "the document of this key does not contain a lock; it may be another library's lock, which \
                           dlock can't share, so use another collection, and hold both locks for as long as that \
                           library runs";
            return Err(Error::new(ErrorKind::Corrupt, message));
        };
        Snapshot::decode(Some((self.update_time.clone(), record)), reading)
    }
}

fn write_id(id: u64) -> String {
    format!("{id:016x}")
}

/// Returns the body of a `commit` that writes a text into a field. `expected` is the document's current update time, or
/// `None` if the document must not exist yet.
pub(crate) fn commit(name: &str, expected: Option<&str>, id: u64, field: &str, text: &str) -> Value {
    let condition = match expected {
        None => json!({ "exists": false }),
        Some(update_time) => json!({ "updateTime": update_time }),
    };
    let fields = json!({ field: { "stringValue": text }, WRITE_ID: { "stringValue": write_id(id) } });
    json!({ "writes": [{ "update": { "name": name, "fields": fields }, "currentDocument": condition }] })
}

pub(crate) fn id_of(key: &LockKey) -> String {
    let mut id = key.to_segment();
    // The service reserves ids that begin and end with two underscores.
    if id.starts_with("__") && id.ends_with("__") {
        id.pop();
        id.push_str("%5F");
    }
    id
}

/// Returns `None` if the document does not belong to a lock.
pub(crate) fn key_of(id: &str) -> Option<LockKey> {
    let segment = id.strip_suffix("%5F").map(|id| format!("{id}_"));
    LockKey::from_segment(segment.as_deref().unwrap_or(id)).filter(|key| id_of(key) == id)
}

/// Returns the first document id to scan when listing locks with this prefix. An empty id stands for the start of the
/// collection.
pub(crate) fn first_id(prefix: &str) -> String {
    let id = LockKey::new(prefix).map(|prefix| prefix.to_segment()).unwrap_or_default();
    // Some ids end with `%5F` instead of `_`. `%5F` sorts before `_`, so a search that starts at `_` would miss those
    // ids.
    id.trim_end_matches('_').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::backend::record::Record;

    #[test]
    fn each_key_has_its_own_valid_id() {
        for (key, id) in [
            ("jobs/7", "jobs%2F7"),
            (".", "%2E"),
            ("__", "_%5F"),
            ("__a__", "__a_%5F"),
            ("__a", "__a"),
            ("__a_%5F", "__a_%255F"),
        ] {
            let key = LockKey::new(key).unwrap();
            assert_eq!(id_of(&key), id);
            assert_eq!(key_of(id).as_ref(), Some(&key));
            for end in 0..=key.as_str().len() {
                assert!(*first_id(&key.as_str()[..end]) <= *id, "{key}, {end}");
            }
        }
        assert_eq!((key_of(PROBE), key_of("a%5F"), key_of("%")), (None, None, None));
    }

    #[test]
    fn document_without_a_record_is_corrupt() {
        let document = |fields: Value| Document { name: String::new(), fields, update_time: String::new() };
        for fields in
            [Value::Null, json!({ "record": { "integerValue": "7" } }), json!({ "record": { "stringValue": "{" } })]
        {
            assert_eq!(document(fields).to_snapshot(None).unwrap_err().kind(), ErrorKind::Corrupt);
        }
        let record = json!({ "record": { "stringValue": Record::default().encode() } });
        assert_eq!(document(record).to_snapshot(None).unwrap().record, Record::default());
    }
}
