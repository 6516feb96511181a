//! The names and contents of the objects that store locks.

use dlock_core::LockKey;
use dlock_core::backend::record::Record;
use object_store::path::Path;
use percent_encoding::percent_decode_str;

/// The maximum length of each segment of an object name, in bytes. Some servers, such as MinIO, store objects as files
/// and need segments shorter than 255 bytes.
const MAX_SEGMENT: usize = 200;

/// Characters that an object's name should not contain. Azure treats a backslash as a slash, and ignores trailing dots.
/// A `+` at the end of a segment means that the key continues in the next segment.
const ESCAPED: [(char, &str); 3] = [('+', "%2B"), ('\\', "%5C"), ('.', "%2E")];

pub(crate) fn path_of(folder: &str, key: &LockKey) -> Path {
    // The encoded key contains only ASCII characters, so it can be split anywhere.
    let mut name = ESCAPED.iter().fold(key.to_segment(), |name, (plain, escaped)| name.replace(*plain, escaped));
    for at in (MAX_SEGMENT..name.len()).step_by(MAX_SEGMENT).rev() {
        name.insert_str(at, "+/");
    }
    // This can't fail, because the folder and the key are valid.
    Path::parse(format!("{folder}/{name}")).unwrap_or_default()
}

/// Returns `None` if the object does not belong to a lock.
pub(crate) fn key_of(folder: &str, path: &Path) -> Option<LockKey> {
    let name = path.as_ref().strip_prefix(folder)?.strip_prefix('/')?.replace("+/", "");
    let key = LockKey::new(percent_decode_str(&name).decode_utf8().ok()?).ok()?;
    // Each key maps to exactly one object name.
    (path_of(folder, &key) == *path).then_some(key)
}

/// Returns the record's JSON, with two more fields at the beginning.
///
/// The `lock` field is only informational. The `write` field is random, so that each write has its own version (rule
/// E2). In S3, an object's version is a hash of its content.
pub(crate) fn content(key: &LockKey, record: &Record) -> String {
    let lock = key.as_str().replace('\\', "\\\\").replace('"', "\\\"");
    let write = dlock_core::backend::random_id();
    format!("{{\"lock\":\"{lock}\",\"write\":\"{write:016x}\",{}", record.encode().trim_start_matches('{'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn object_name_can_be_decoded() {
        let long = "x".repeat(255);
        let long_name = format!("{}+/{}", "x".repeat(200), "x".repeat(55));
        for (key, name) in
            [("invoices/42", "invoices%2F42"), ("a+b", "a%2Bb"), ("a\\b.c.", "a%5Cb%2Ec%2E"), (&*long, &*long_name)]
        {
            assert_eq!(path_of("team/locks", &LockKey::new(key).unwrap()).as_ref(), format!("team/locks/{name}"));
        }
        for key in [".", "..", "a.", "a/b+c%2B\\", &*long, &*"ä".repeat(127), &*"x".repeat(200)] {
            let key = LockKey::new(key).unwrap();
            let path = path_of("team/locks", &key);
            assert!(path.as_ref().split('/').all(|segment| segment.len() <= MAX_SEGMENT + 1), "{path}");
            assert_eq!(key_of("team/locks", &path), Some(key));
        }
        for other in ["other/a", "locks", "locks/a/b", "locks/a+b", "locks/+probe"] {
            assert_eq!(key_of("locks", &Path::parse(other).unwrap()), None, "{other}");
        }
    }

    #[test]
    fn content_is_json_and_differs_for_each_write() {
        let key = LockKey::new("a\\\"b").unwrap();
        let record = Record { last_token: 7, ..Record::default() };
        let first = content(&key, &record);
        let second = content(&key, &record);
        assert_ne!(first, second);
        assert!(first.starts_with(r#"{"lock":"a\\\"b","write":""#), "{first}");
        assert_eq!(Record::decode(first.as_bytes()).unwrap(), record);
    }
}
