//! The cases of the group `record_store` that give each optional method the checks of the method that it stands in for.

use super::row::{LIMIT, Row, Write, store};
use crate::Fault;
use crate::any_store::{AnyRecordStore, AnyVersion};
use crate::case::{Requirement, declare};
use crate::context::{CaseContext, OrFail, now};
use crate::unchecked::{blame, ignore};
use dlock_core::backend::record::{Change, Entry, Holder, Record, Snapshot, SwapOutcome, Waiter};
use dlock_core::{ErrorKind, HolderId, LockKey, Mode};
use futures_util::TryStreamExt;
use rand::rngs::StdRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{Rng, SeedableRng};
use std::time::Duration;

declare! {
    record_store:
    each_call_agrees_with_a_model [Can(RecordStore)];
    bulk_calls_accept_their_largest_size [Can(RecordStore)];
}

/// Keys that a statement for several records may confuse, or fail to quote.
const KEYS: [&str; 9] = ["missing", "b", "a", "A", "a ", "a'\"\\,{}", "é🔒", "a_", "NULL"];
/// The row that is only read.
const MISSING: usize = 0;
const FEWEST_STEPS: usize = 60;
const MOST_STEPS: usize = 300;
const PLAY_TIME: Duration = Duration::from_secs(1);

async fn each_call_agrees_with_a_model(context: CaseContext) {
    let mut model = Model::new(&context, KEYS.map(str::to_owned)).await;
    let end = now() + PLAY_TIME;
    for _ in (0..MOST_STEPS).take_while(|step| *step < FEWEST_STEPS || now() < end) {
        model.step().await;
    }
}

async fn bulk_calls_accept_their_largest_size(context: CaseContext) {
    let size = store(&context).await.max_bulk_size().min(2_000);
    if size <= 1 {
        return ignore("no bulk calls");
    }
    let mut model = Model::new(&context, (0..size).map(|number| format!("{}-{number}", number * 7 % 10))).await;
    let all: Vec<_> = (0..size).collect();
    for shape in [Shape::Held, Shape::Idle] {
        let changes: Vec<_> = all.iter().map(|&index| model.change(index, shape, false)).collect();
        model.swap_many(&all, &changes).await;
        let found = model.read_many(&all).await;
        found.iter().zip(&all).for_each(|(found, &index)| model.check("`swap_many` or `read_many`", index, found));
    }
    if context.can_check("read_many with a corrupt record", &[Requirement::Can(Fault::Garbage)]) {
        let keys = [model.rows[0].key.clone(), context.key("garbage")];
        context.harness.put_garbage(&keys[1]).await.expect("the harness writes garbage");
        let found = model.stores[0].read_many(&keys, now() + LIMIT).or_fail("read_many with one corrupt record").await;
        let kinds: Vec<_> = found.iter().map(|found| found.as_ref().err().map(|error| error.kind())).collect();
        assert_eq!(kinds, [None, Some(ErrorKind::Corrupt)], "read_many must report a corrupt record in its place");
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Held,
    Readers,
    HeldWithWaiter,
    OnlyWaiter,
    Idle,
}

/// What the store must have under a key.
struct Stored {
    key: LockKey,
    present: Option<(Record, AnyVersion)>,
    old_versions: Vec<AnyVersion>,
}

struct Model {
    stores: [AnyRecordStore; 2],
    prefix: String,
    rows: Vec<Stored>,
    /// A real holder, from which the model makes its records.
    holder: Holder,
    last_token: u64,
    random: StdRng,
}

impl Model {
    async fn new(context: &CaseContext, keys: impl IntoIterator<Item = String>) -> Self {
        let Row { store: first, mut record, .. } = Row::new(context, "template").await;
        let stored = |key| Stored { key: context.key(&format!("m{key}")), present: None, old_versions: Vec::new() };
        Self {
            stores: [first, store(context).await],
            prefix: context.name("m"),
            rows: keys.into_iter().map(stored).collect(),
            holder: record.holders.remove(0),
            last_token: record.last_token,
            random: StdRng::seed_from_u64(1),
        }
    }

    fn any_store(&mut self) -> AnyRecordStore {
        self.stores[self.random.random_range(0..2)].clone()
    }

    /// Returns up to `most` different rows, in any order.
    fn any_rows(&mut self, most: usize) -> Vec<usize> {
        let mut rows: Vec<_> = (MISSING + 1..self.rows.len()).collect();
        rows.shuffle(&mut self.random);
        rows.truncate(self.random.random_range(2..=6).min(most));
        rows
    }

    fn record(&mut self, shape: Shape) -> Record {
        self.last_token += 2;
        let last_token = self.last_token;
        let entry = |mode| Entry { id: HolderId::random(), mode, ..self.holder.entry.clone() };
        let holder = |mode, token| Holder { entry: entry(mode), token, floor: last_token - 2, ..self.holder.clone() };
        let holders = match shape {
            Shape::Held | Shape::HeldWithWaiter => vec![holder(Mode::Exclusive, last_token)],
            Shape::Readers => vec![holder(Mode::Shared, last_token - 1), holder(Mode::Shared, last_token)],
            Shape::OnlyWaiter | Shape::Idle => Vec::new(),
        };
        let waiter = Waiter { entry: entry(Mode::Exclusive), alive_until: self.holder.expires };
        let queue = Vec::from_iter(matches!(shape, Shape::HeldWithWaiter | Shape::OnlyWaiter).then_some(waiter));
        Record { last_token, last_exclusive: last_token - 2, holders, queue }
    }

    /// Returns a change. With `is_stale`, it expects no record or an old version, unless the key has never had a
    /// record.
    fn change(&mut self, index: usize, shape: Shape, is_stale: bool) -> Change<AnyVersion> {
        let next = self.record(shape);
        let Stored { key, present, old_versions } = &self.rows[index];
        let expected = match is_stale {
            true => old_versions.choose(&mut self.random).filter(|_| self.random.random_bool(0.6)),
            false => present.as_ref().map(|(_, version)| version),
        };
        Change { key: key.clone(), expected: expected.cloned(), next, granted: Vec::new(), answer_by: now() + LIMIT }
    }

    fn any_change(&mut self, index: usize) -> Change<AnyVersion> {
        use Shape::{Held, HeldWithWaiter, Idle, OnlyWaiter, Readers};
        let shape = [Held, Readers, HeldWithWaiter, OnlyWaiter, Idle][self.random.random_range(0..5)];
        let is_stale = self.random.random_bool(0.4);
        let mut change = self.change(index, shape, is_stale);
        // A withdrawal may write a record as it is, and relies on the new version (rule R3).
        if let Some((record, _)) = self.rows[index].present.as_ref().filter(|_| self.random.random_bool(0.2)) {
            change.next = record.clone();
        }
        change
    }

    async fn step(&mut self) {
        let store = self.any_store();
        let batch_size = store.max_batch_size().max(store.max_bulk_size());
        let (call, rows) = match self.random.random_range(0..5) {
            0 | 1 if batch_size > 1 => {
                let rows = self.any_rows(batch_size).into_iter();
                let changes = rows.map(|index| (index, self.any_change(index)));
                let may_create = store.max_bulk_size() > 1;
                let (rows, changes): (Vec<_>, Vec<_>) =
                    changes.filter(|(_, change)| may_create || change.expected.is_some()).unzip();
                if !rows.is_empty() {
                    self.swap_many(&rows, &changes).await;
                }
                ("`swap_many`", rows)
            }
            _ => {
                let rows = self.any_rows(1);
                let change = self.any_change(rows[0]);
                let keeps = store.inboxes().is_some() && change.expected.is_some() && self.random.random_bool(0.5);
                let (write, call) =
                    if keeps { (Write::SwapAndKeep, "`swap_and_keep`") } else { (Write::Swap, "`swap`") };
                let outcome = write.send(&store, &change).await;
                self.apply(call, rows[0], &change, outcome);
                (call, rows)
            }
        };
        self.check_reads(call, &rows).await;
    }

    /// Compares the store with the model. `read` decides whether the write or another kind of read is wrong.
    async fn check_reads(&mut self, write: &str, rows: &[usize]) {
        let store = self.any_store();
        let mut others = self.any_rows(store.max_bulk_size());
        others.retain(|index| !rows.contains(index));
        let mut many: Vec<_> =
            rows.iter().copied().chain([MISSING]).chain(others).take(store.max_bulk_size()).collect();
        many.shuffle(&mut self.random);
        // This read comes first, so that a replica has no time to catch up.
        let found_together = if many.len() > 1 { self.read_many(&many).await } else { Vec::new() };
        for &index in rows {
            let found = store.read(&self.rows[index].key, now() + LIMIT).or_fail("read").await;
            self.last_token = self.last_token.max(found.record.last_token);
            self.check(&format!("{write}, or the `read` after it"), index, &found);
        }
        found_together.iter().zip(many).for_each(|(found, index)| self.check("`read_many`", index, found));
        match self.random.random_range(0..10) {
            0 => self.check_scan("`scan`", store.scan(&self.prefix).try_collect().or_fail("scan").await),
            1 => self.check_scan("`scan_used`", store.scan_used(&self.prefix).try_collect().or_fail("scan_used").await),
            _ => {}
        }
    }

    async fn swap_many(&mut self, rows: &[usize], changes: &[Change<AnyVersion>]) {
        let outcomes = self.any_store().swap_many(changes).or_fail("swap_many").await;
        require("`swap_many`", outcomes.len() == changes.len(), || "must return one outcome per change".to_owned());
        for ((&index, change), outcome) in rows.iter().zip(changes).zip(outcomes) {
            self.apply("`swap_many`", index, change, outcome);
        }
    }

    async fn read_many(&mut self, rows: &[usize]) -> Vec<Snapshot<AnyVersion>> {
        let keys: Vec<_> = rows.iter().map(|&index| self.rows[index].key.clone()).collect();
        let store = self.any_store();
        let found = async { store.read_many(&keys, now() + LIMIT).await?.into_iter().collect() };
        let found: Vec<_> = found.or_fail("read_many").await;
        require("`read_many`", found.len() == keys.len(), || "must return one result per key".to_owned());
        found
    }

    fn apply(&mut self, call: &str, index: usize, change: &Change<AnyVersion>, outcome: SwapOutcome<AnyVersion>) {
        let present = self.rows[index].present.as_ref().map(|(_, version)| version.clone());
        let Change { key, expected, next, .. } = change;
        let described =
            |result| format!("{result} for {key:?}; it expected {expected:?}, and the store had {present:?}");
        match outcome {
            SwapOutcome::Written { version, .. } => {
                require(call, *expected == present, || described("reported a write"));
                self.written(call, index, next.clone(), version);
            }
            SwapOutcome::Conflict(shown) => {
                // A batch does not wait for other transactions, and a store that removes records refuses old tokens.
                let may_refuse = call == "`swap_many`" || present.is_none();
                require(call, *expected != present || may_refuse, || described("reported a conflict"));
                shown.inspect(|shown| self.check(&format!("the conflict of {call}"), index, shown));
            }
            SwapOutcome::Throttled(_) => {}
        }
    }

    fn written(&mut self, call: &str, index: usize, record: Record, version: Option<AnyVersion>) {
        let row = &mut self.rows[index];
        row.old_versions.extend(row.present.take().map(|(_, version)| version));
        require(call, version.is_some() || record.is_idle(), || {
            format!("removed the record of {}, which is in use", row.key)
        });
        let is_new = version.as_ref().is_none_or(|version| !row.old_versions.contains(version));
        require(call, is_new, || format!("gave {} the version {version:?} a second time", row.key));
        row.present = version.map(|version| (record, version));
    }

    fn check(&self, call: &str, index: usize, found: &Snapshot<AnyVersion>) {
        let Stored { key, present, .. } = &self.rows[index];
        let found = found.version.clone().map(|version| (found.record.clone(), version));
        require(call, found == *present, || {
            format!("gave a wrong result for {key:?}\nfound: {found:?}\nexpected: {present:?}")
        });
    }

    fn check_scan(&self, call: &str, found: Vec<(LockKey, Snapshot<AnyVersion>)>) {
        for Stored { key, present, .. } in &self.rows {
            let copies: Vec<_> = found.iter().filter(|(found, _)| found == key).collect();
            let is_needed = present.as_ref().is_some_and(|(record, _)| call == "`scan`" || !record.is_idle());
            let is_right = (usize::from(is_needed)..=1).contains(&copies.len());
            require(call, is_right, || format!("returned {key:?} {} times; its record is {present:?}", copies.len()));
            let is_current =
                |(_, found): &&(_, Snapshot<_>)| present.as_ref().is_some_and(|(record, _)| *record == found.record);
            require(call, copies.iter().all(is_current), || {
                format!("returned {copies:?}, but the record is {present:?}")
            });
        }
    }
}

fn require(call: &str, is_right: bool, mistake: impl FnOnce() -> String) {
    if !is_right {
        blame(call);
        panic!("{call} {}", mistake());
    }
}
