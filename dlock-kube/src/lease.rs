//! [`LeaseObject`]: the Kubernetes object that stores a lock.
//!
//! An annotation on the Lease contains the lock's record. The `spec` fields describe the lock's holder in the format of
//! client-go's leader election.
//!
//! A program that uses leader election changes only the `spec` fields. So if the `spec` fields name a holder that is
//! not in the record, another program has taken the lock. Only `holderIdentity` decides this, so that a later release
//! may compute the times differently. Such a program's times come from its own clock, so dlock takes over only after it
//! has seen no renewal for the Lease's duration.
//!
//! Every cluster has Leases, while a custom resource would have to be installed. A write replaces the whole Lease,
//! because a merge patch of a large record costs the API server more.

use dlock_core::backend::record::{Change, ClockReading, Entry, Holder, Record, Snapshot, StoreTime};
use dlock_core::{HolderId, LockKey, Mode, Result};
use ring::digest::{SHA256, digest};
use serde::Deserialize;
use serde_json::{Value, json};
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

/// A Lease object without its `dlock/record` annotation. Each write must send the whole Lease, including the fields
/// that other programs set.
#[derive(Clone, Deserialize)]
#[serde(transparent)]
pub struct LeaseObject(pub(crate) Arc<Value>);

/// The [`Entry::origin`] of a holder that is not a dlock client.
const OTHER_PROGRAM: &str = "another program";
/// If another program has not set `leaseDurationSeconds`, dlock assumes this value, which is client-go's default.
const OTHER_DURATION: u64 = 15;
/// The maximum clock skew between cluster nodes. Other programs compute a lease's expiry time from their own clocks.
/// dlock must therefore allow this much extra time before it can be sure that the lease has expired.
const MAX_CLOCK_DIFFERENCE: Duration = Duration::from_secs(3_600);
/// `leaseDurationSeconds` is the TTL plus this margin, so that other programs don't take the lock too early.
const EXTRA_SECONDS: u64 = 5;
/// The last microsecond of the year 9999, which is the latest time that Kubernetes accepts.
const LAST_TIME: u64 = 253_402_300_799_999_999;
/// The value of the `dlock/notify` label that notifies all waiters.
const ALL: &str = "all";
/// The prefix of hashed Lease names, which are used for keys that are not valid names.
const HASHED_PREFIX: &str = "dlock-";
/// A name with [`HASHED_PREFIX`] contains at most this many characters of the key.
const MAX_READABLE: usize = 100;

/// Whether a string is a valid name for a Lease. Valid names have the same format as domain names.
pub(crate) fn is_name(text: &str) -> bool {
    let is_alphanumeric = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_part = |part: &str| {
        part.starts_with(is_alphanumeric)
            && part.ends_with(is_alphanumeric)
            && part.chars().all(|c| is_alphanumeric(c) || c == '-')
    };
    text.len() <= 253 && text.split('.').all(is_part)
}

/// Returns the name of a lock's Lease. If possible, the name is the key itself, so that other programs can use the same
/// Lease.
pub(crate) fn name_of(key: &LockKey) -> String {
    let key = key.as_str();
    if is_name(key) && !key.starts_with(HASHED_PREFIX) {
        return key.to_owned();
    }
    hashed_name(key)
}

/// Returns a valid name for any text. It has no dot.
pub(crate) fn hashed_name(key: &str) -> String {
    let readable = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { '-' };
    let readable: String = key.chars().take(MAX_READABLE).map(readable).collect();
    let hash = digest(&SHA256, key.as_bytes());
    let hash = u128::from_be_bytes(*hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes"));
    format!("{HASHED_PREFIX}{readable}-{hash:032x}")
}

impl LeaseObject {
    /// The `resourceVersion` of the Lease, which is a cluster-wide revision number.
    pub(crate) fn revision(&self) -> &str {
        self.0["metadata"]["resourceVersion"].as_str().unwrap_or_default()
    }

    /// The lock's key. `None` if the Lease does not belong to a lock.
    pub(crate) fn key(&self) -> Option<LockKey> {
        let metadata = &self.0["metadata"];
        let name = metadata["name"].as_str()?;
        let key = LockKey::new(metadata["annotations"]["dlock/key"].as_str().unwrap_or(name)).ok()?;
        (name_of(&key) == name).then_some(key)
    }

    pub(crate) fn take_record(&mut self) -> Value {
        let metadata = &mut Arc::make_mut(&mut self.0)["metadata"];
        // The server maintains this field, so the client does not send it.
        metadata["managedFields"].take();
        metadata["annotations"]["dlock/record"].take()
    }

    /// Splits a Lease into its version and the lock's record.
    pub(crate) fn into_snapshot(mut self, reading: Option<ClockReading>) -> Result<Snapshot<LeaseObject>> {
        let record = self.take_record();
        let other = other_program(&self.0["spec"]);
        let mut snapshot = match record.as_str() {
            Some(record) => Snapshot::decode(Some((self, record)), reading)?,
            None => Snapshot::new(Some((self, Record::default())), reading),
        };
        let holders = &mut snapshot.record.holders;
        // If the `spec` fields name no holder, use the holders in dlock's record. A delayed write from another program
        // may have cleared the fields. This happens if that program is paused while releasing the Lease, and a
        // dlock client acquires the lock in the meantime.
        if let Some(other) = other
            && !holders.iter().any(|holder| other.entry.id.as_str().ends_with(holder.entry.id.as_str()))
        {
            // The other program's timestamps come from its own clock, which may differ from the server's.
            let has_expired = reading.is_some_and(|reading| reading.at > other.expires + MAX_CLOCK_DIFFERENCE);
            if !has_expired {
                snapshot.other_clock = vec![other.entry.id.clone()];
            }
            // Another program has taken the Lease, so the holders in the record no longer hold the lock.
            *holders = vec![other];
        }
        Ok(snapshot)
    }
}

impl PartialEq for LeaseObject {
    fn eq(&self, other: &Self) -> bool {
        self.revision() == other.revision()
    }
}

impl fmt::Debug for LeaseObject {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Lease({})", self.revision())
    }
}

/// Returns the holder described by a Lease's `spec` fields. Assumes that this holder is not a dlock client.
fn other_program(spec: &Value) -> Option<Holder> {
    let identity = spec["holderIdentity"].as_str().filter(|identity| !identity.is_empty())?;
    let micros = |time: &Value| {
        let since_1970 = humantime::parse_rfc3339(time.as_str()?).ok()?.duration_since(UNIX_EPOCH).ok()?;
        u64::try_from(since_1970.as_micros()).ok()
    };
    let ttl = Duration::from_secs(spec["leaseDurationSeconds"].as_u64().unwrap_or(OTHER_DURATION));
    let entry = Entry {
        id: HolderId::from_store(identity),
        mode: Mode::Exclusive,
        ttl_ms: u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX),
        label: identity.to_owned(),
        since: micros(&spec["acquireTime"]).unwrap_or_default(),
        tokens: 1,
        origin: Some(OTHER_PROGRAM.to_owned()),
    };
    // If `renewTime` is missing, use the latest possible time. Otherwise, the lease would seem to have ended long ago.
    let expires = StoreTime(micros(&spec["renewTime"]).unwrap_or(u64::MAX)) + ttl;
    Some(Holder { entry, token: 0, floor: 0, expires })
}

/// Returns a label selector that matches only the changes that concern this waiter. Without it, the API server would
/// send every version of the record to every waiter. A label holds one id, so a grant to several waiters notifies all.
pub(crate) fn selector(waiter: &HolderId) -> String {
    format!("dlock/notify in ({waiter},{ALL})")
}

/// Returns the new or updated Lease to send to the server.
pub(crate) fn lease_for(change: &Change<LeaseObject>) -> Value {
    let mut lease = match &change.expected {
        // The server refuses the write if the stored Lease has a different `resourceVersion` or `uid`. Without the
        // `uid`, the write would recreate a deleted Lease.
        Some(lease) => (*lease.0).clone(),
        None => json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "metadata": {},
        }),
    };
    let mut record = change.next.clone();
    let is_dlock = |holder: &Holder| holder.entry.origin.as_deref() != Some(OTHER_PROGRAM);
    record.holders.retain(is_dlock);
    let is_taken = !change.next.holders.iter().all(is_dlock);
    let notify = match &change.granted[..] {
        // With this label, the server notifies the first waiter when the other program changes or releases the Lease.
        // If all waiters were notified, they would all wake up whenever a queue entry is refreshed.
        _ if is_taken => change.next.queue.first().map_or("", |waiter| waiter.entry.id.as_str()),
        [] => "",
        [waiter] => waiter.as_str(),
        _ => ALL,
    };
    let metadata = &mut lease["metadata"];
    metadata["name"] = name_of(&change.key).into();
    metadata["labels"]["dlock/notify"] = notify.into();
    metadata["annotations"]["dlock/key"] = change.key.as_str().into();
    metadata["annotations"]["dlock/record"] = record.encode().into();
    // The server gives a Lease a new version only if its content changes, so each write contains new random bits.
    metadata["annotations"]["dlock/write-id"] = format!("{:016x}", dlock_core::backend::random_id()).into();
    // While another program holds the Lease, only that program writes the `spec` fields.
    if !is_taken {
        describe_holder(&mut lease["spec"], &record);
    }
    lease
}

/// Describes the lock's holder in the `spec` fields of a Lease. If there are several holders, describes the one whose
/// lease ends last.
fn describe_holder(spec: &mut Value, record: &Record) {
    let Some(Holder { entry, expires, .. }) = record.holders.iter().max_by_key(|holder| holder.expires) else {
        spec["holderIdentity"] = "".into();
        return;
    };
    let time = |micros: u64| {
        let time = UNIX_EPOCH + Duration::from_micros(micros.min(LAST_TIME));
        humantime::format_rfc3339_micros(time).to_string().into()
    };
    spec["holderIdentity"] = format!("{}_{}", entry.label, entry.id).into();
    spec["leaseDurationSeconds"] = (entry.ttl_ms.div_ceil(1_000) + EXTRA_SECONDS).into();
    spec["acquireTime"] = time(entry.since);
    spec["renewTime"] = time(expires.0.saturating_sub(entry.ttl_ms.saturating_mul(1_000)));
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::Moment;
    use dlock_core::backend::record::Waiter;

    fn key(key: &str) -> LockKey {
        LockKey::new(key).unwrap()
    }

    /// Returns a record with one holder, whose TTL is ten seconds.
    fn held(id: &str) -> Record {
        let record = format!(
            concat!(
                r#"{{"v": 1, "last_token": 7, "last_exclusive": 7, "holders": [{{"id": "{id}", "#,
                r#""mode": "exclusive", "ttl_ms": 10000,
            "label": "api-1", "since": 1700000000000000, "token": 7, "floor": 7, "expires": 1700000010000000}}]}}"#,
            ),
            id = id,
        );
        Record::decode(record.as_bytes()).unwrap()
    }

    fn change(expected: Option<LeaseObject>, next: Record) -> Change<LeaseObject> {
        Change { key: key("a/b"), expected, next, granted: Vec::new(), answer_by: Moment::MAX }
    }

    /// Changes a Lease's `spec` fields as another program would, and then parses the Lease.
    fn read(lease: &Value, fields: Value) -> Snapshot<LeaseObject> {
        let mut lease = lease.clone();
        lease["spec"].as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        LeaseObject(Arc::new(lease)).into_snapshot(None).unwrap()
    }

    #[test]
    fn each_key_has_its_own_valid_name() {
        for (key, expected) in [("nightly-report", "nightly-report"), ("a.b", "a.b"), ("0", "0")] {
            assert_eq!(name_of(&self::key(key)), expected);
        }
        let long = "x".repeat(255);
        let keys = ["a/b", "A/B", "a_b", "a-", "a..b", "dlock-a", "ä", &long];
        let names: Vec<_> = keys.iter().map(|key| name_of(&self::key(key))).collect();
        assert!(names[0].starts_with("dlock-a-b-"), "{}", names[0]);
        for (index, name) in names.iter().enumerate() {
            assert!(is_name(name) && name.starts_with(HASHED_PREFIX), "{name}");
            assert!(!names[..index].contains(name), "{name}");
        }
    }

    #[test]
    fn other_programs_see_the_holder() {
        let lease = lease_for(&change(None, held("4f0c")));
        assert_eq!(
            lease["spec"],
            json!({
                "holderIdentity": "api-1_4f0c",
                "leaseDurationSeconds": 15,
                "acquireTime": "2023-11-14T22:13:20.000000Z",
                "renewTime": "2023-11-14T22:13:20.000000Z",
            })
        );
        let found = read(&lease, json!({}));
        assert_eq!((found.record, found.other_clock.len()), (held("4f0c"), 0));
        assert_eq!(found.version.unwrap().key(), Some(key("a/b")));
    }

    #[test]
    fn program_that_takes_the_lease_is_its_holder_until_it_releases_the_lease() {
        let lease = lease_for(&change(None, held("4f0c")));
        let fields = json!({
            "holderIdentity": "elector",
            "leaseDurationSeconds": 20,
            "renewTime": "2023-11-14T22:14:00.000000Z",
            "leaseTransitions": 3,
        });
        let taken = read(&lease, fields.clone());
        let [holder] = &taken.record.holders[..] else { panic!("{taken:?}") };
        assert_eq!((holder.entry.id.as_str(), holder.entry.ttl_ms), ("elector", 20_000));
        assert_eq!(taken.other_clock, std::slice::from_ref(&holder.entry.id));
        assert_eq!((holder.expires, taken.record.last_token), (StoreTime(1_700_000_060_000_000), 7));

        // When a dlock client writes the record, it does not change the `spec` fields.
        let lease = lease_for(&change(taken.version, taken.record.clone()));
        assert_eq!(lease["spec"]["renewTime"], fields["renewTime"]);
        assert_eq!(read(&lease, json!({})).record, taken.record);

        let released = read(&lease, json!({ "holderIdentity": "" }));
        assert!(released.record.is_idle());
        let lease = lease_for(&change(released.version, held("4f0c")));
        assert_eq!(
            (&lease["spec"]["holderIdentity"], &lease["spec"]["leaseTransitions"]),
            (&json!("api-1_4f0c"), &json!(3))
        );
    }

    #[test]
    fn lease_of_another_program_has_expired_an_hour_after_its_end() {
        let renewed = "2023-11-14T22:13:20.000000Z";
        for (renew_time, seconds, has_expired) in
            [(Some(renewed), 3_615, false), (Some(renewed), 3_616, true), (None, 3_616, false)]
        {
            let at = StoreTime((1_700_000_000 + seconds) * 1_000_000);
            let sent = Moment::MIN;
            let received = Moment::MIN;
            let reading = ClockReading { at, granularity: Duration::ZERO, unix_micros: at.0, sent, received };
            let lease = json!({ "spec": { "holderIdentity": "elector", "renewTime": renew_time } });
            let found = LeaseObject(Arc::new(lease)).into_snapshot(Some(reading)).unwrap();
            assert_eq!(found.record.holders.len(), 1);
            assert_eq!(found.other_clock.is_empty(), has_expired, "{renew_time:?}, {seconds}");
        }
    }

    #[test]
    fn late_release_by_another_program_does_not_free_the_lock() {
        let lease = lease_for(&change(None, held("4f0c")));
        let found = read(&lease, json!({ "holderIdentity": "", "leaseDurationSeconds": 1 }));
        assert_eq!((found.record, found.other_clock.len()), (held("4f0c"), 0));
        // The next write by a dlock client restores the fields that the other program has changed.
        let lease = lease_for(&change(found.version, held("4f0c")));
        assert_eq!(lease["spec"]["holderIdentity"], "api-1_4f0c");
    }

    #[test]
    fn only_the_first_waiter_is_notified_when_another_program_changes_the_lease() {
        let waiter = |id: &str| Waiter { entry: held(id).holders.remove(0).entry, alive_until: StoreTime(1) };
        let queue = vec![waiter("4f0c"), waiter("c2a9")];
        let lease = lease_for(&change(None, Record { queue, ..Record::default() }));
        let taken = read(&lease, json!({ "holderIdentity": "elector" }));
        assert_eq!((taken.record.holders.len(), taken.record.queue.len()), (1, 2));
        let lease = lease_for(&change(taken.version, taken.record));
        assert_eq!(lease["metadata"]["labels"]["dlock/notify"], "4f0c");
    }
}
