//! Consul key-value transactions, in the JSON format of the HTTP API.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use serde::{Deserialize, Serialize};

/// One operation of a transaction.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Operation<'a> {
    #[serde(rename = "KV")]
    kv: Action<'a>,
}

#[derive(Clone, Debug, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct Action<'a> {
    verb: &'static str,
    key: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    flags: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    session: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    namespace: Option<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    partition: Option<&'a str>,
}

impl<'a> Operation<'a> {
    fn new(verb: &'static str, key: &'a str) -> Self {
        Self { kv: Action { verb, key, ..Action::default() } }
    }

    /// Writes a key and makes the session its holder. Fails if another session holds the key.
    pub(crate) fn lock(key: &'a str, session: &'a str, value: &[u8]) -> Self {
        let mut this = Self::new("lock", key);
        (this.kv.session, this.kv.value) = (Some(session), Some(BASE64.encode(value)));
        this
    }

    /// Takes a key away from the session that holds it. Fails if that session does not hold it.
    pub(crate) fn unlock(key: &'a str, session: &'a str) -> Self {
        let mut this = Self::new("unlock", key);
        this.kv.session = Some(session);
        this
    }

    /// Sets the key's flags value, which identifies the program that uses the key.
    pub(crate) fn with_flags(mut self, flags: u64) -> Self {
        self.kv.flags = Some(flags);
        self
    }

    /// This operation in a namespace and a partition of Consul Enterprise.
    pub(crate) fn placed(&self, namespace: Option<&'a str>, partition: Option<&'a str>) -> Self {
        Self { kv: Action { namespace, partition, ..self.kv.clone() } }
    }

    /// Deletes a key. Also succeeds if the key does not exist.
    pub(crate) fn delete(key: &'a str) -> Self {
        Self::new("delete", key)
    }

    /// Fails unless the key exists.
    pub(crate) fn exists(key: &'a str) -> Self {
        Self::new("get", key)
    }

    /// Fails unless the session holds the key.
    pub(crate) fn check_held(key: &'a str, session: &'a str) -> Self {
        let mut this = Self::new("check-session", key);
        this.kv.session = Some(session);
        this
    }

    /// Fails unless the key was last modified at this index. Index zero means that the key must not exist.
    pub(crate) fn check_unmodified(key: &'a str, index: u64) -> Self {
        if index == 0 {
            return Self::new("check-not-exists", key);
        }
        let mut this = Self::new("check-index", key);
        this.kv.index = Some(index);
        this
    }

    /// Reads all keys that begin with `prefix`.
    pub(crate) fn read_all(prefix: &'a str) -> Self {
        Self::new("get-tree", prefix)
    }
}

/// A key, as the server returns it.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct KeyValue {
    pub(crate) key: String,
    #[serde(default)]
    pub(crate) flags: u64,
    pub(crate) create_index: u64,
    pub(crate) modify_index: u64,
    /// The session that holds the key.
    pub(crate) session: Option<String>,
    value: Option<String>,
}

impl KeyValue {
    /// The value of the key. Empty if the server did not return the value.
    pub(crate) fn value(&self) -> Vec<u8> {
        self.value.as_ref().and_then(|value| BASE64.decode(value).ok()).unwrap_or_default()
    }
}

#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct TxnReply {
    results: Option<Vec<TxnResult>>,
    errors: Option<Vec<Refusal>>,
}

#[derive(Debug, Deserialize)]
struct TxnResult {
    #[serde(rename = "KV")]
    kv: Option<KeyValue>,
}

/// Why the server did not carry out a transaction.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub(crate) struct Refusal {
    /// The index of the operation that failed.
    pub(crate) op_index: usize,
    /// The server's explanation.
    pub(crate) what: String,
}

impl TxnReply {
    /// Returns the keys from all operations, or the errors if any operation failed. A failed transaction changes
    /// nothing.
    pub(crate) fn into_result(self) -> Result<Vec<KeyValue>, Vec<Refusal>> {
        match self.errors {
            Some(errors) if !errors.is_empty() => Err(errors),
            _ => Ok(self.results.into_iter().flatten().filter_map(|result| result.kv).collect()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operation_has_only_the_fields_that_it_needs() {
        for (operation, expected) in [
            (
                Operation::lock("a", "s", b"v").with_flags(7),
                r#"{"KV":{"Verb":"lock","Key":"a","Value":"dg==","Flags":7,"Session":"s"}}"#,
            ),
            (Operation::check_unmodified("a", 0), r#"{"KV":{"Verb":"check-not-exists","Key":"a"}}"#),
            (Operation::check_unmodified("a", 3), r#"{"KV":{"Verb":"check-index","Key":"a","Index":3}}"#),
        ] {
            assert_eq!(serde_json::to_string(&operation).unwrap(), expected);
        }
    }

    #[test]
    fn reply_has_keys_or_refusals() {
        let done = concat!(
            r#"{"Results":[{"KV":{"Key":"a","Value":"dg==","Flags":0,"CreateIndex":3,"ModifyIndex":4,"#,
            r#""LockIndex":1,"Session":"s"}}],"Errors":null}"#,
        );
        let keys = serde_json::from_str::<TxnReply>(done).unwrap().into_result().unwrap();
        assert_eq!((keys[0].value(), keys[0].session.as_deref(), keys[0].modify_index), (b"v".to_vec(), Some("s"), 4));
        let refused = r#"{"Results":null,"Errors":[{"OpIndex":1,"What":"key \"a\" exists"}]}"#;
        let refusals = serde_json::from_str::<TxnReply>(refused).unwrap().into_result().unwrap_err();
        assert_eq!(refusals[0].op_index, 1);
    }
}
