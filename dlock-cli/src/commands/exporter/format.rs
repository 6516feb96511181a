//! Writes metrics in Prometheus's text format.

use super::census::{Count, GroupCount, Long};
use std::fmt::Write;
use std::time::{Duration, SystemTime};

type Value = fn(&GroupCount) -> f64;

const OF_GROUPS: [(&str, &str, Value); 6] = [
    ("held_locks", "Locks that have a holder", |group| group.held as f64),
    ("holders", "Holders of locks; a shared lock may have several", |group| group.holders as f64),
    ("waiters", "Clients that wait for a lock", |group| group.waiters as f64),
    ("finished_jobs", "Locks that the store keeps only because of at_least", |group| group.finished_jobs as f64),
    ("longest_hold_seconds", "How long the oldest holder has held its lock", |group| group.longest_hold.as_secs_f64()),
    ("longest_wait_seconds", "How long the oldest waiter has waited", |group| group.longest_wait.as_secs_f64()),
];

/// `count` is `None` if the store could not be read. The page then has no series of locks, because zeros would end their alerts.
pub(super) fn page(count: Option<&Count>, took: Duration) -> String {
    let mut page = Page(String::new());
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    page.single("up", "Whether the last read of the store succeeded", f64::from(u8::from(count.is_some())));
    page.single("read_seconds", "How long the last read took", took.as_secs_f64());
    page.single("read_timestamp_seconds", "When the last read ended", now.as_secs_f64());
    let Some(count) = count else { return page.0 };
    page.single("unreadable_locks", "Locks whose data is damaged, or has a newer format", count.unreadable as f64);
    for (name, help, value) in OF_GROUPS {
        page.header(name, help);
        count.groups.iter().for_each(|(group, counted)| page.sample(name, &[("group", group)], value(counted)));
    }
    let named = [
        ("hold_seconds", "The longest holds, with their keys", "holder", &count.long_holds),
        ("wait_seconds", "The longest waits, with their keys", "waiter", &count.long_waits),
    ];
    for (name, help, who, longest) in named {
        page.header(name, help);
        for Long { time, group, key, label } in longest {
            page.sample(name, &[("group", group), ("key", key), (who, label)], time.as_secs_f64());
        }
    }
    page.0
}

struct Page(String);

impl Page {
    fn header(&mut self, name: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP dlock_store_{name} {help}\n# TYPE dlock_store_{name} gauge");
    }

    fn single(&mut self, name: &str, help: &str, value: f64) {
        self.header(name, help);
        let _ = writeln!(self.0, "dlock_store_{name} {value}");
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let escape = |text: &str| text.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n");
        let labels: Vec<_> = labels.iter().map(|(label, text)| format!("{label}=\"{}\"", escape(text))).collect();
        let _ = writeln!(self.0, "dlock_store_{name}{{{}}} {value}", labels.join(","));
    }
}
