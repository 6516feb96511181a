//! What the replicas of a crontab compute alike in every release.

use crate::sample::{Sample, path, read};
use dlock_fixtures::wait_until;
use serde_json::Value;
use std::collections::BTreeSet;
use std::process::{Child, Stdio};
use std::time::Duration;

/// A `dlock cron` that is killed at the end of its test.
struct Replica(Child);

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// An entry with a new key would lose its history and its pause, and would run twice during a rollout.
#[test]
fn no_key_has_changed() {
    let sample = Sample::local_jobs("local-orders");
    let checked = sample.expect(0, &["cron", "--check", path("keys.crontab").to_str().unwrap()]);
    let words = checked.split_whitespace().filter_map(|word| Some(&word[word.find("cron/")?..]));
    let keys: BTreeSet<_> = words.map(|key| key.trim_end_matches([':', ','])).collect();
    assert_eq!(Vec::from_iter(keys), Vec::from_iter(read("keys.txt").lines()), "{checked}");
}

#[test]
fn replica_has_the_same_fingerprint_of_its_jobs() {
    let fingerprint = |lock: Value| Some(lock["holders"][0]["label"].as_str()?[..16].to_owned());
    let then = fingerprint(read("replicas.json").parse().unwrap()).unwrap();
    let sample = Sample::local_jobs("local-orders");
    let crontab = sample.crontab("# dlock: name=b\n0 0 29 2 * true\n# dlock: name=a\n0 0 29 2 * false\n");
    let _replica = Replica(sample.command(&["cron", &crontab]).stderr(Stdio::null()).spawn().unwrap());
    let now = || fingerprint(sample.json("show", "cron/@replicas"));
    wait_until("the replica has joined", Duration::from_secs(30), || now().is_some());
    assert_eq!(now(), Some(then));
}
