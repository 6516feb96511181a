//! Converts between records and DynamoDB items.

use crate::error::corrupt;
use crate::schema::KEY;
use aws_sdk_dynamodb::primitives::{DateTime, DateTimeFormat};
use aws_sdk_dynamodb::types::AttributeValue;
use dlock_core::backend::record::{ClockReading, Record, Snapshot, WithInbox};
use dlock_core::{Error, ErrorKind, LockKey, Result};
use std::collections::HashMap;
use std::time::SystemTime;

pub(crate) type Item = HashMap<String, AttributeValue>;

/// A post changes only the inbox, so a write compares the attribute [`VERSION`] and the length of the inbox.
pub(crate) type Version = WithInbox<u64>;

/// The version of the record: 64 random bits in hexadecimal, new for each write (rule E2).
pub(crate) const VERSION: &str = "version";
pub(crate) const RECORD: &str = "record";
/// A list of strings. Each write replaces the whole item, so it only grows while [`VERSION`] stays the same.
pub(crate) const INBOX: &str = "inbox";
/// No client has written the item after this time. Each write replaces the whole item, so a client that lacks this
/// attribute removes it.
pub(crate) const WRITTEN: &str = "written";
/// The end of a note's key. Unicode reserves U+FDD0 for a program's internal use, so no text contains it.
pub(crate) const NOTE_MARK: &str = "\u{fdd0}dlock note";
/// The labels of the holders, for display only.
const HOLDERS: &str = "holders";
/// The last token, for display only.
const TOKEN: &str = "token";
/// The expiry time of the last lease, for display only. Stored as a string so that DynamoDB's TTL feature ignores it.
const EXPIRES: &str = "expires";
/// The maximum length of the holders' labels, in bytes. AWS charges for writes by the kilobyte.
const LONGEST_LABELS: usize = 200;

pub(crate) fn version_value(version: u64) -> AttributeValue {
    AttributeValue::S(format!("{version:016x}"))
}

/// What the condition of a write compares: the attribute [`VERSION`], and the length of the inbox.
pub(crate) fn condition_of(version: &Version) -> (AttributeValue, usize) {
    (version_value(version.version), version.inbox.len())
}

pub(crate) fn to_item(key: &LockKey, version: u64, record: &Record) -> Item {
    let mut item = HashMap::from([
        (KEY.to_owned(), AttributeValue::S(key.as_str().to_owned())),
        (VERSION.to_owned(), version_value(version)),
        (RECORD.to_owned(), AttributeValue::S(record.encode())),
        (TOKEN.to_owned(), AttributeValue::N(record.last_token.to_string())),
    ]);
    if let Some(expires) = record.holders.iter().map(|holder| holder.expires).max() {
        item.insert(HOLDERS.to_owned(), AttributeValue::S(holders(record)));
        let seconds = i64::try_from(expires.0 / 1_000_000).unwrap_or(i64::MAX);
        if let Ok(text) = DateTime::from_secs(seconds).fmt(DateTimeFormat::DateTime) {
            item.insert(EXPIRES.to_owned(), AttributeValue::S(text));
        }
    }
    item
}

/// Returns the holders' labels, truncated to about [`LONGEST_LABELS`] bytes.
fn holders(record: &Record) -> String {
    let mut shown = String::new();
    for (at, holder) in record.holders.iter().enumerate() {
        let label = &holder.entry.label;
        if at > 0 && shown.len() + label.len() > LONGEST_LABELS {
            return format!("{shown} and {} more", record.holders.len() - at);
        }
        if at > 0 {
            shown.push_str("; ");
        }
        shown.push_str(label);
    }
    shown
}

pub(crate) fn text<'a>(item: &'a Item, name: &str) -> Result<&'a str> {
    match item.get(name) {
        Some(AttributeValue::S(text)) => Ok(text),
        Some(_) => Err(corrupt(&format!("the attribute {name} is not a string"))),
        None => Err(corrupt(&format!("the attribute {name} is missing"))),
    }
}

pub(crate) fn from_item(item: Option<&Item>, reading: Option<ClockReading>) -> Result<Snapshot<Version>> {
    let Some(item) = item else { return Ok(Snapshot::new(None, reading)) };
    let version = text(item, VERSION)?;
    let digits =
        Some(version).filter(|digits| digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()));
    let version = digits.and_then(|digits| u64::from_str_radix(digits, 16).ok());
    let version = version.ok_or_else(|| corrupt("the version is not 16 hexadecimal digits"))?;
    let texts = item.get(INBOX).and_then(|inbox| inbox.as_l().ok()).into_iter().flatten();
    let inbox = texts.map(|text| text.as_s().cloned().unwrap_or_default()).collect();
    Snapshot::decode(Some((Version { version, inbox }, text(item, RECORD)?)), reading)
}

/// Returns the partition key of a lock.
pub(crate) fn lock_id(key: &LockKey) -> Result<&str> {
    if key.as_str().ends_with(NOTE_MARK) {
        let message = "in DynamoDB, dlock reserves the keys that end in U+FDD0 and \"dlock note\"; use another key";
        return Err(Error::new(ErrorKind::InvalidKey, message));
    }
    Ok(key.as_str())
}

pub(crate) fn is_note(item: &Item) -> bool {
    text(item, KEY).is_ok_and(|key| key.ends_with(NOTE_MARK))
}

/// Sets [`WRITTEN`], as a string, so that DynamoDB's TTL feature ignores it.
pub(crate) fn dated(mut item: Item, time: SystemTime) -> Item {
    let time = DateTime::from_secs(DateTime::from(time).secs()).fmt(DateTimeFormat::DateTime);
    item.extend(time.map(|time| (WRITTEN.to_owned(), AttributeValue::S(time))));
    item
}

pub(crate) fn written(item: &Item) -> Option<SystemTime> {
    DateTime::from_str(text(item, WRITTEN).ok()?, DateTimeFormat::DateTime).ok()?.try_into().ok()
}

pub(crate) fn key_of(item: &Item) -> Result<LockKey> {
    LockKey::new(text(item, KEY)?).map_err(|error| corrupt("the key is not a valid lock key").with_source(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::ErrorKind;

    #[test]
    fn an_item_contains_its_record() {
        let key = LockKey::new("a/ä 🔒").unwrap();
        let record = Record { last_token: 7, ..Record::default() };
        let item = to_item(&key, 0xab, &record);
        assert_eq!(item[VERSION], AttributeValue::S("00000000000000ab".into()));
        let snapshot = from_item(Some(&item), None).unwrap();
        assert_eq!((snapshot.record, snapshot.version), (record, Some(Version::written(0xab, None))));
        assert_eq!(key_of(&item).unwrap(), key);
        assert!(from_item(None, None).unwrap().version.is_none());
    }

    #[test]
    fn an_item_without_a_lock_is_corrupt() {
        let key = LockKey::new("a").unwrap();
        let record = Record::default();
        for (name, value) in [
            (VERSION, None),
            (VERSION, Some(AttributeValue::N("7".into()))),
            (VERSION, Some(AttributeValue::S("+0000000000000ab".into()))),
            (VERSION, Some(AttributeValue::S("AB".into()))),
            (RECORD, None),
            (RECORD, Some(AttributeValue::S("{ no record".into()))),
        ] {
            let mut item = to_item(&key, 1, &record);
            item.remove(name);
            item.extend(value.map(|value| (name.to_owned(), value)));
            assert_eq!(from_item(Some(&item), None).unwrap_err().kind(), ErrorKind::Corrupt, "{item:?}");
        }
    }
}
