//! Writes metrics in Prometheus's text format.

use super::census::{Count, GroupCount, Long};
use super::fleets::FleetCount;
use super::jobs::{Job, Jobs};
use std::fmt::Write;
use std::time::{Duration, SystemTime};

/// The shortest time about which the alert rules warn.
const LONG_SECONDS: f64 = 600.0;

type Value = fn(&GroupCount) -> f64;

const OF_GROUPS: [(&str, &str, Value); 6] = [
    ("held_locks", "Locks that have a holder", |group| group.held as f64),
    ("holders", "Holders of locks; a shared lock may have several", |group| group.holders as f64),
    ("waiters", "Clients that wait for a lock", |group| group.waiters as f64),
    ("finished_jobs", "Locks that the store keeps only because of at_least", |group| group.finished_jobs as f64),
    ("longest_hold_seconds", "How long the oldest holder has held its lock", |group| group.longest_hold.as_secs_f64()),
    ("longest_wait_seconds", "How long the oldest waiter has waited", |group| group.longest_wait.as_secs_f64()),
];

type Flag = fn(&Job) -> bool;

const OF_JOBS: [(&str, &str, Flag); 3] = [
    ("job_last_run_failed", "Whether the job's last finished run has failed or crashed", |job| job.has_failed),
    ("job_missed", "Whether no machine has started the job for its last scheduled time", |job| job.is_missed),
    ("job_paused", "Whether an operator has paused the job", |job| job.is_paused),
];

type Number = fn(&FleetCount) -> usize;

const OF_FLEETS: [(&str, &str, Number); 4] = [
    ("fleet_replicas", "Replicas that share the shards", |fleet| fleet.replicas),
    ("fleet_unjoined_starts", "Recent starts of replicas that have not joined", |fleet| fleet.starts),
    ("fleet_ownerless_shards", "Shards that stay without an owner, or are stuck", |fleet| fleet.ownerless),
    ("fleet_failing_shards", "Shards whose work keeps failing on a replica", |fleet| fleet.failing),
];

/// `count` is `None` if the store could not be read. The page then has no series of locks, because zeros would end
/// their alerts.
pub(super) fn page(count: Option<&Count>, took: Duration) -> String {
    let mut page = Page(String::new());
    let now = timestamp(SystemTime::now());
    page.single("up", "Whether the last read of the store succeeded", f64::from(u8::from(count.is_some())));
    page.single("read_seconds", "How long the last read took", took.as_secs_f64());
    page.single("read_timestamp_seconds", "When the last read ended", now);
    let Some(count) = count else { return page.0 };
    // During the first search, a small value proves nothing, and would end an alert.
    let is_complete = count.complete_as_of.is_some();
    if is_complete || count.unreadable > 0 {
        let help = "Locks and jobs whose data is damaged, or has a newer format";
        page.single("unreadable_locks", help, count.unreadable as f64);
    }
    let complete = count.complete_as_of.map_or(0.0, timestamp);
    page.single("complete_timestamp_seconds", "Locks and jobs that appeared after this time may be missing", complete);
    for (name, help, value) in OF_GROUPS {
        page.header(name, help);
        let least = if is_complete || !name.starts_with("longest") { 0.0 } else { LONG_SECONDS };
        for (group, counted) in count.groups.iter().filter(|(_, counted)| value(counted) >= least) {
            page.sample(name, &[("group", group)], value(counted));
        }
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
    page.jobs(&count.jobs, now);
    page.fleets(&count.fleets);
    page.0
}

fn timestamp(time: SystemTime) -> f64 {
    time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64()
}

struct Page(String);

impl Page {
    fn jobs(&mut self, jobs: &Jobs, now: f64) {
        self.single("jobs", "Jobs that have a history", jobs.total as f64);
        if jobs.total == 0 {
            return;
        }
        let name = "job_last_success_timestamp_seconds";
        self.header(name, "When the job's last successful run ended; 0 if none has");
        jobs.named
            .iter()
            .for_each(|job| self.sample(name, &[("key", &job.key)], job.last_success.map_or(0.0, timestamp)));
        for (name, help, flag) in OF_JOBS {
            self.header(name, help);
            jobs.named.iter().for_each(|job| self.sample(name, &[("key", &job.key)], f64::from(u8::from(flag(job)))));
        }
        let name = "job_next_timestamp_seconds";
        self.header(name, "The job's next scheduled time");
        for (key, at) in jobs.named.iter().filter_map(|job| Some((&job.key, job.next_at?))) {
            self.sample(name, &[("key", key)], timestamp(at));
        }
        let periodic = jobs.named.iter().filter_map(|job| Some((&job.key, timestamp(job.overdue_at?))));
        let name = "job_overdue_timestamp_seconds";
        self.header(name, "When the job is overdue, unless it succeeds before");
        periodic.for_each(|(key, at)| self.sample(name, &[("key", key)], at));
        let name = "job_overdue_seconds";
        self.header(name, "For how long the job was overdue at the last read");
        // An alert outlasts a series that is gone, so a job that is no longer due needs a zero.
        for job in jobs.named.iter().filter(|job| job.has_period) {
            self.sample(name, &[("key", &job.key)], job.overdue_at.map_or(0.0, |at| (now - timestamp(at)).max(0.0)));
        }
    }

    fn fleets(&mut self, fleets: &[FleetCount]) {
        if fleets.is_empty() {
            return;
        }
        for (name, help, number) in OF_FLEETS {
            self.header(name, help);
            fleets.iter().for_each(|fleet| self.sample(name, &[("key", &fleet.key)], number(fleet) as f64));
        }
    }

    fn header(&mut self, name: &str, help: &str) {
        let _ = writeln!(self.0, "# HELP dlock_store_{name} {help}\n# TYPE dlock_store_{name} gauge");
    }

    fn single(&mut self, name: &str, help: &str, value: f64) {
        self.header(name, help);
        let _ = writeln!(self.0, "dlock_store_{name} {value}");
    }

    fn sample(&mut self, name: &str, labels: &[(&str, &str)], value: f64) {
        let labels: Vec<_> = labels.iter().map(|(label, text)| format!("{label}=\"{}\"", escape(text))).collect();
        let _ = writeln!(self.0, "dlock_store_{name}{{{}}} {value}", labels.join(","));
    }
}

/// The format has no escapes for other control characters than a line break, so they are written out as text.
fn escape(text: &str) -> String {
    let escaped = |c: char| match c {
        '\\' | '"' | '\n' => c.escape_default().to_string(),
        _ if c.is_control() => format!("\\{}", c.escape_unicode()),
        _ => c.to_string(),
    };
    text.chars().map(escaped).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::exporter::{census::Census, groups::Groups};

    #[test]
    fn labels_have_no_control_characters() {
        assert_eq!(escape("ü\"\\\n\x1b[2J\r\0"), r#"ü\"\\\n\\u{1b}[2J\\u{d}\\u{0}"#);
    }

    #[test]
    fn first_search_ends_no_alert() {
        let mut count = Census::new(Groups::new(Vec::new(), 10), Duration::ZERO).begin(SystemTime::now());
        let longest_hold = Duration::from_secs(9_000);
        count.groups.insert("a".to_owned(), GroupCount { longest_hold, ..GroupCount::default() });
        let series = ["unreadable_locks 0", "longest_wait_seconds{", "longest_hold_seconds{"];
        let has = |count: &Count| series.map(|name| page(Some(count), Duration::ZERO).contains(name));
        assert_eq!(has(&count), [true; 3]);
        count.complete_as_of = None;
        assert_eq!(has(&count), [false, false, true]);
    }
}
