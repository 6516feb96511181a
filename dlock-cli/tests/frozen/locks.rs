//! Locks in a `local:` file, and raw records.

use crate::sample::{Sample, read};
use dlocks::Mode;
use dlocks::backend::record::Record;
use serde_json::Value;

/// Reads a record in both ways that stores use. A bucket has the record's fields inside a larger document.
fn record(file: &str) -> Record {
    let text = read(file);
    let record = Record::decode(text.as_bytes()).unwrap();
    assert_eq!(serde_json::from_str::<Record>(&text).unwrap(), record);
    record
}

fn modes(record: &Record) -> Vec<Mode> {
    record.entries().map(|(entry, _)| entry.mode).collect()
}

/// The stored tokens are far ahead of the clock, so only the file can make the next ones larger.
#[test]
fn tokens_keep_growing() {
    Sample::local("local-locks").assert_is_whole();
}

#[test]
fn record_keeps_its_holder_and_its_waiter() {
    let record = record("record.json");
    assert_eq!(modes(&record), [Mode::Exclusive, Mode::Shared]);
    crate::sample::assert_has(&record.encode().parse().unwrap(), &read("record.json").parse::<Value>().unwrap());
}

/// The waiter has its own limit in `own_mode`, and that of the holders in `mode`.
#[test]
fn waiter_keeps_its_own_number_of_permits() {
    let modes: Vec<_> = modes(&record("mixed-permits.json")).iter().map(ToString::to_string).collect();
    assert!(modes[0] == modes[1] && modes[1].contains('2') && modes[2].contains('4'), "{modes:?}");
}

/// Both jobs have an expiry time that counts from an unknown boot.
#[test]
fn finished_job_ends_by_the_wall_clock() {
    let sample = Sample::local("local-finished-jobs");
    sample.assert_is_whole();
    sample.expect(0, &["run", "--try", "over", "--", "true"]);
}
