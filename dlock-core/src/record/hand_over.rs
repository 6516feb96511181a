//! [`HandOver`]: a release that needs only the front of a record to be unchanged (rule E9).

use super::{ExpiryView, Record};
use crate::Mode;

/// A release that gives an exclusive lock to the first of several waiters, as a change to the beginning of the record's
/// [text](Record::encode). Whatever the later waiters have written in the meantime stays as it is.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HandOver {
    /// How the stored text must begin: with the tokens, the holder and the first waiter.
    pub before: String,
    /// What replaces this beginning.
    pub after: String,
}

impl HandOver {
    /// Creates a hand-over from its two texts, for the tests of a store.
    pub fn new(before: String, after: String) -> Self {
        Self { before, after }
    }

    /// Returns `None` if the change from `record` to `next` is anything else, because it could then depend on the later waiters.
    #[doc(hidden)]
    pub fn between(record: &Record, next: &Record, view: &ExpiryView) -> Option<Self> {
        let ([holder], [successor], [first, rest @ ..]) = (&*record.holders, &*next.holders, &*record.queue) else {
            return None;
        };
        let is_hand_over = successor.entry.id == first.entry.id
            && successor.entry.mode == Mode::Exclusive
            && !view.is_expired(&holder.entry.id, holder.expires + view.margin)
            && !rest.is_empty()
            && rest == next.queue;
        let front = |record: &Record, queue| Record { holders: record.holders.clone(), queue, ..*record }.encode();
        is_hand_over.then_some(())?;
        let before = format!("{},", front(record, vec![first.clone()]).strip_suffix("]}")?);
        let after = format!(r#"{},"queue":["#, front(next, Vec::new()).strip_suffix('}')?);
        Some(Self { before, after })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::transitions::tests::{at, entry};
    use crate::record::{AcquireKind, Entry};

    fn queue_of(entries: impl IntoIterator<Item = Entry>) -> Record {
        let mut record = Record::default();
        entries.into_iter().for_each(|entry| drop(record.acquire(entry, AcquireKind::Enqueue, &at(100))));
        record
    }

    fn without(id: &str, mut record: Record, seconds: u64) -> Record {
        record.remove(&entry(id).id, &at(seconds));
        record
    }

    #[test]
    fn hand_over_gives_the_result_of_a_release_or_does_not_apply() {
        let known = queue_of(["a", "b", "c", "d"].map(entry));
        let hand_over = HandOver::between(&known, &without("a", known.clone(), 101), &at(101)).unwrap();
        let asked_again = |id| {
            let mut record = known.clone();
            record.acquire(entry(id), AcquireKind::Enqueue, &at(101));
            record
        };
        let left = |id| without(id, known.clone(), 101);
        let stored =
            [asked_again("e"), asked_again("c"), left("c"), asked_again("a"), asked_again("b"), left("a"), left("b")];
        for (index, stored) in stored.into_iter().chain([without("d", left("c"), 101)]).enumerate() {
            let patched =
                stored.encode().strip_prefix(&hand_over.before).map(|rest| format!("{}{rest}", hand_over.after));
            assert_eq!(patched, (index < 3).then(|| without("a", stored, 101).encode()), "{index}");
        }
    }

    #[test]
    fn other_changes_are_no_hand_over() {
        let shared = Entry { mode: Mode::Shared, ..entry("b") };
        let short = Entry { ttl_ms: 1_000, ..entry("a") };
        for record in [
            queue_of(["a", "b"].map(entry)),
            queue_of([entry("a"), shared, entry("c")]),
            queue_of([short, entry("b"), entry("c")]),
        ] {
            assert!(HandOver::between(&record, &without("a", record.clone(), 102), &at(102)).is_none(), "{record:?}");
        }
    }
}
