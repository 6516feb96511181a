//! A record's inbox is the list `inbox` at the end of its text, which a reader of the record ignores (rule I1).
//!
//! No label can look like the beginning of that list, because its quotes are escaped. Each text is one line, so a line
//! break separates the texts.

use dlock_core::backend::record::WithInbox;

pub(crate) type Version = WithInbox<i64>;

const BEGINNING: &str = r#","inbox":["#;
const SEPARATOR: &str = ",\n";
const END: &str = "]}";

/// Each post rewrites the whole row. The longest queue with all its holders needs less than half of this.
const LONGEST_RECORD: usize = 400_000;

/// Returns the assignments and the condition of a statement that posts `$2`. A record of another format takes no post
/// (rule E8).
pub(crate) fn post_parts() -> (String, String) {
    let without = |length: usize| format!("LEFT(record, CHAR_LENGTH(record) - {length})");
    let assignments = format!(
        "version = version + 1, record = CASE WHEN record LIKE '%{BEGINNING}%' THEN CONCAT({}, '{SEPARATOR}', $2, \
         '{END}') ELSE CONCAT({}, '{BEGINNING}', $2, '{END}') END",
        without(END.len()),
        without(1)
    );
    let condition =
        format!(r#"record LIKE '{{"v":1,%}}' AND CHAR_LENGTH(record) < {LONGEST_RECORD} AND version < {}"#, i64::MAX);
    (assignments, condition)
}

/// Returns the text of a record with an inbox that has the one text `kept`.
pub(crate) fn with_inbox(mut record: String, kept: Option<&str>) -> String {
    if let Some(text) = kept {
        record.pop();
        record.extend([BEGINNING, text, END]);
    }
    record
}

pub(crate) fn version_of(version: i64, record: &str) -> Version {
    let texts = record.split_once(BEGINNING).and_then(|(_, rest)| rest.strip_suffix(END));
    Version { version, inbox: texts.into_iter().flat_map(|texts| texts.split(SEPARATOR)).map(str::to_owned).collect() }
}
