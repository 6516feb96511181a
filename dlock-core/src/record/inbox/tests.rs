use super::*;
use crate::record::transitions::tests::{at, entry};
use crate::record::{AcquireKind, Edit, Entry};
use std::time::Duration;

/// A record with its inbox, and a writer that has no edits of its own.
#[derive(Default)]
struct Stored {
    record: Record,
    texts: Vec<String>,
    lists: u64,
}

impl Stored {
    fn busy() -> Self {
        let mut stored = Self::default();
        stored.write(100);
        stored
    }

    fn post_of(&self, edits: &[Edit]) -> String {
        Post::new(edits.iter(), Inbox::decode(&self.texts).receipts.as_ref(), &at(100), Duration::ZERO).encode()
    }

    fn write(&mut self, second: u64) {
        let view = at(second);
        let receipts = Inbox::decode(&self.texts).apply(&mut self.record, &view);
        self.lists += 1;
        let receipts = Receipts::after_write(receipts, true, view.now.latest, || self.lists);
        self.texts = receipts.map(Receipts::encode).into_iter().collect();
    }

    fn deliver(&mut self, post: &str, second: u64) {
        self.texts.push(post.to_owned());
        self.write(second);
    }
}

fn enqueue(id: &str) -> Edit {
    Edit::Acquire { entry: entry(id), kind: AcquireKind::Enqueue, tokens_if_held: 64, max_queue: 16 }
}

#[test]
fn texts_keep_their_encoding() {
    let mut stored = Stored::busy();
    let id = || HolderId::from_store("0123456789");
    let edits = [
        enqueue("0123456789"),
        Edit::Acquire { entry: entry("b"), kind: AcquireKind::Refresh, tokens_if_held: 1, max_queue: 1 },
        Edit::Renew { id: id(), ttl: Duration::ZERO },
        Edit::Release(id()),
        Edit::Withdraw(id()),
    ];
    let post = concat!(
        r#"{"post":{"until":102000000,"seen":{"list":1,"count":0},"edits":[{"id":"0123456789","do":{"acquire":"#,
        r#"{"mode":"exclusive","ttl_ms":10000,"label":"","tokens":1,"tokens_if_held":64,"max_queue":16}}},"#,
        r#"{"id":"b","do":"refresh"},{"id":"0123456789","do":"renew"},{"id":"0123456789","do":"release"},"#,
        r#"{"id":"0123456789","do":"withdraw"}]}}"#
    );
    assert_eq!(stored.post_of(&edits), post);
    stored.deliver(post, 100);
    let receipts = r#"{"receipts":{"list":1,"trimmed":100000000,"dropped":0,"old":0,"ids":["456789","456789"]}}"#;
    assert_eq!(stored.texts, [receipts]);
    assert!(stored.record.is_idle() && stored.record.last_token > 0);
}

#[test]
fn duplicate_creates_no_entry_however_the_first_one_ended() {
    type End = fn(&mut Stored);
    let ends: [(&str, End); 4] = [
        ("a release", |_| {}),
        ("a write that drops the inbox", |stored| stored.texts.clear()),
        ("a text that can't be read", |stored| stored.texts.push(r#"{"of a later release":1}"#.to_owned())),
        ("more receipts than the list keeps", |stored| {
            let others: Vec<_> =
                (0..100).map(|other| Edit::Withdraw(HolderId::from_store(other.to_string()))).collect();
            stored.texts.push(stored.post_of(&others));
        }),
    ];
    for (name, end) in ends {
        let mut stored = Stored::busy();
        let post = stored.post_of(&[enqueue("a")]);
        stored.deliver(&post, 100);
        assert!(stored.record.remove(&entry("a").id, &at(100)));
        end(&mut stored);
        stored.write(100);
        stored.deliver(&post, 100);
        assert!(stored.record.is_idle(), "after {name}");
        stored.deliver(&stored.post_of(&[enqueue("a")]), 100);
        assert!(!stored.record.is_idle(), "a new post counts after {name}");
    }
}

#[test]
fn post_behind_its_withdrawal_creates_no_entry() {
    let mut stored = Stored::busy();
    let late = stored.post_of(&[enqueue("a"), enqueue("b")]);
    stored.texts.push(stored.post_of(&[Edit::Withdraw(entry("a").id)]));
    stored.deliver(&late, 100);
    assert_eq!(stored.record.entries().map(|(entry, _)| entry.id.as_str()).collect::<Vec<_>>(), ["b"]);
}

#[test]
fn old_post_only_removes() {
    let mut stored = Stored::busy();
    stored.deliver(&stored.post_of(&[enqueue("a"), enqueue("b"), enqueue("c")]), 100);
    let mut expected = stored.record.clone();
    expected.remove(&entry("c").id, &at(103));
    let refresh = Edit::Acquire { entry: entry("b"), kind: AcquireKind::Refresh, tokens_if_held: 1, max_queue: 1 };
    let edits = [Edit::Extend(entry("a")), refresh, Edit::Release(entry("c").id), enqueue("d")];
    let late = stored.post_of(&edits);
    stored.deliver(&late, 103);
    assert_eq!(stored.record, expected);
    stored.deliver(&late, 101);
    assert!(stored.record.end_of(&entry("d").id).is_none(), "a duplicate counts for a writer whose clock is behind");
}

#[test]
fn no_post_changes_a_ticket() {
    let mut stored = Stored::busy();
    let ticket = Entry { label: "[ticket] deploy".to_owned(), ..entry("t") };
    let removal = Edit::Remove(ticket.id.clone());
    assert!(Post::can_carry(&removal, &stored.record));
    let post = stored.post_of(std::slice::from_ref(&removal));
    stored.record.acquire(ticket, AcquireKind::Try, &at(100));
    assert!(!Post::can_carry(&removal, &stored.record));
    stored.deliver(&post, 100);
    assert!(!stored.record.is_idle());
}

#[test]
fn receipts_last_one_to_two_busy_seconds_and_the_list_ends_on_a_quiet_key() {
    let mut stored = Stored::busy();
    stored.deliver(&stored.post_of(&[enqueue("abcdef")]), 100);
    for (second, has_receipt) in [(102, true), (104, false)] {
        stored.write(second);
        assert_eq!(stored.texts[0].contains("abcdef"), has_receipt, "{second}");
    }
    let after =
        |second| Receipts::after_write(Inbox::decode(&stored.texts).receipts, false, at(second).now.latest, || 0);
    assert!(after(110).is_some() && after(115).is_none());
}
