//! The items that store locks.

use dlock_core::backend::record::{ClockReading, Record, Snapshot};
use dlock_core::{Error, ErrorKind, LockKey, Result};
use serde_json::{Value, json};

/// Returns the id of a lock's item, such as `jobs=2f7` for the lock `jobs/7`. The service does not allow slashes in
/// ids.
pub(crate) fn id_of(key: &LockKey) -> String {
    key.to_plain_text("")
}

/// Returns `None` unless the item's id is `mark` followed by a key.
pub(crate) fn key_of(mark: &str, item: &Value) -> Option<LockKey> {
    LockKey::from_plain_text(item["id"].as_str()?.strip_prefix(mark)?, "")
}

/// Returns the item of a lock as JSON. The record is a string, because Cosmos DB rounds large numbers.
pub(crate) fn item(key: &LockKey, record: &Record) -> String {
    json!({ "id": id_of(key), "record": record.encode() }).to_string()
}

/// The item's ETag is the record's version.
pub(crate) fn snapshot(item: &Value, reading: Option<ClockReading>) -> Result<Snapshot<String>> {
    let (Some(version), Some(record)) = (item["_etag"].as_str(), item["record"].as_str()) else {
        let message = "the item of this key does not contain a lock; it may be another library's lock, which dlock \
                       can't share, so use another container, and hold both locks for as long as that library runs";
        return Err(Error::new(ErrorKind::Corrupt, message));
    };
    Snapshot::decode(Some((version.to_owned(), record)), reading)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn item_without_a_record_is_corrupt() {
        for item in
            [json!({ "_etag": "1" }), json!({ "_etag": "1", "record": 7 }), json!({ "_etag": "1", "record": "{" })]
        {
            assert_eq!(snapshot(&item, None).unwrap_err().kind(), ErrorKind::Corrupt, "{item}");
        }
    }
}
