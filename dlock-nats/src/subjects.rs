//! [`Subjects`]: the NATS subjects of the locks in a bucket.

use dlock_core::LockKey;

/// dlock names its subjects the way NATS key-value buckets do, so the `nats kv` commands can show the locks.
#[derive(Clone, Debug)]
pub(crate) struct Subjects {
    pub(crate) bucket: String,
    /// The JetStream domain that stores the bucket. `None` means that of the server.
    pub(crate) domain: Option<String>,
}

impl Subjects {
    /// The name of the stream that stores the bucket.
    pub(crate) fn stream(&self) -> String {
        format!("KV_{}", self.bucket)
    }

    /// The subject of a request about the stream, such as `INFO`.
    pub(crate) fn api(&self, operation: &str) -> String {
        match &self.domain {
            Some(domain) => format!("$JS.{domain}.API.STREAM.{operation}.{}", self.stream()),
            None => format!("$JS.API.STREAM.{operation}.{}", self.stream()),
        }
    }

    /// The subject to which the client publishes a message for the bucket. `$KV.>` does not leave a domain.
    pub(crate) fn write(&self, subject: &str) -> String {
        match &self.domain {
            Some(domain) => format!("$JS.{domain}.API.{subject}"),
            None => subject.to_owned(),
        }
    }

    /// Whether a stream with this subject pattern receives the records of all locks. A record's subject has three
    /// parts.
    pub(crate) fn are_matched_by(&self, pattern: &str) -> bool {
        let is = |part: &str, wanted: &str| part == wanted || part == "*";
        match pattern.split('.').collect::<Vec<_>>()[..] {
            [">"] => true,
            [first, ">"] => is(first, "$KV"),
            [first, bucket, "*" | ">"] => is(first, "$KV") && is(bucket, &self.bucket),
            _ => false,
        }
    }

    /// A pattern that matches the subjects of all keys.
    pub(crate) fn all(&self) -> String {
        format!("$KV.{}.>", self.bucket)
    }

    /// The subject of a lock's record. The lock's key is escaped, because NATS allows only some characters.
    pub(crate) fn record(&self, key: &LockKey) -> String {
        format!("$KV.{}.{}", self.bucket, key.to_plain_text("/"))
    }

    /// The subject of a write that only tests the way to the bucket. No lock has it, because `=pr` is not an escape.
    pub(crate) fn probe(&self) -> String {
        self.write(&format!("$KV.{}.=probe", self.bucket))
    }

    /// Returns the lock key for a record's subject. `None` if the subject does not belong to a lock.
    pub(crate) fn key(&self, subject: &str) -> Option<LockKey> {
        let name = subject.strip_prefix("$KV.")?.strip_prefix(self.bucket.as_str())?.strip_prefix('.')?;
        LockKey::from_plain_text(name, "/")
    }

    /// The subject of a note. It has one part more than a record's, so the server can list the notes alone.
    pub(crate) fn note(&self, name: &LockKey) -> String {
        format!("$KV.{}.notes.{}", self.bucket, name.to_plain_text("/"))
    }

    /// A pattern that matches the subjects of all notes.
    pub(crate) fn all_notes(&self) -> String {
        format!("$KV.{}.notes.*", self.bucket)
    }

    /// Returns the name for a note's subject.
    pub(crate) fn note_name(subject: &str) -> Option<LockKey> {
        LockKey::from_plain_text(subject.rsplit_once('.')?.1, "/")
    }

    /// The subject that notifies a client when one of its waiters gets a lock.
    pub(crate) fn grants(&self, client: &str) -> String {
        format!("dlock.grants.{}.{client}", self.bucket)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_has_its_own_valid_subject() {
        let subjects = Subjects { bucket: "locks".into(), domain: None };
        for (key, subject) in [
            ("invoices/42", "$KV.locks.invoices/42"),
            ("a.b", "$KV.locks.a=2eb"),
            ("a=2eb", "$KV.locks.a=3d2eb"),
            ("* >", "$KV.locks.=2a=20=3e"),
            ("ä", "$KV.locks.=c3=a4"),
        ] {
            let key = LockKey::new(key).unwrap();
            assert_eq!(subjects.record(&key), subject);
            assert_eq!(subjects.key(subject), Some(key));
        }
    }

    #[test]
    fn subject_of_something_else_has_no_key() {
        let subjects = Subjects { bucket: "locks".into(), domain: None };
        for subject in
            ["$KV.other.a", "$KV.locks2.a", "$KV.locks.", "$KV.locks.a.b", "$KV.locks.a=2", "$KV.locks.a=61", "locks"]
        {
            assert_eq!(subjects.key(subject), None, "{subject}");
        }
    }
}
