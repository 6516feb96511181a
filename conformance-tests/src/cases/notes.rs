//! Cases for the obligations of [`NoteStore`].

use super::exclusion::SIMILAR_KEYS;
use super::variants::key_of;
use crate::case::declare;
use crate::context::{CaseContext, Client, OrFail, acquire_now, answered, is_unused, list, release, sleep};
use crate::unchecked::{blame, does_not_apply, testing};
use dlock_core::backend::{Note, NoteScan, NoteStore, NoteSwap, SkippedTexts};
use dlock_core::{LockKey, Result};
use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};

declare! {
    notes:
    read_sees_the_swaps_of_other_clients Lasting [];
    swap_writes_only_over_the_expected_note Lasting [];
    swap_that_expects_a_note_creates_none Lasting [];
    one_of_many_swaps_succeeds Lasting [];
    any_text_is_kept_unchanged Lasting [];
    names_that_differ_in_any_byte_are_different_notes Lasting [];
    list_takes_its_prefix_literally Lasting [];
    scan_lists_every_name_and_each_needed_text Lasting [];
    list_shows_more_than_a_megabyte Lasting Slow [];
    locks_and_notes_are_separate Lasting [];
    note_outlives_its_client Lasting [];
    note_outlives_the_leases_of_a_crashed_client Lasting Slow [Crash, QuickExpiry];
    note_survives_a_restart Lasting Alone [Can(Restart), LeasesSurviveRestart];
}

/// Returns the client's notes. If the backend keeps none, the case ends and counts as ignored.
pub(super) fn notes_of(client: &Client) -> &dyn NoteStore {
    client.notes().unwrap_or_else(|| does_not_apply("no notes"))
}

pub(super) async fn read(client: &Client, name: &LockKey) -> Option<Note> {
    answered("read_note", || notes_of(client).read_note(name)).or_fail(format!("read_note of {name:?}")).await
}

pub(super) async fn text_of(client: &Client, name: &LockKey) -> Option<String> {
    read(client, name).await.map(|note| note.text)
}

/// A method that writes a note. Jobs call the second one, and a store may have other code for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Swap {
    Plain,
    Versioned,
}

impl Swap {
    pub(super) const ALL: [Self; 2] = [Self::Plain, Self::Versioned];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Plain => "swap_note",
            Self::Versioned => "swap_note_versioned",
        }
    }

    pub(super) async fn send(
        self,
        client: &Client,
        name: &LockKey,
        expected: Option<&Note>,
        text: &str,
    ) -> Result<NoteSwap> {
        match self {
            Self::Plain => Ok(NoteSwap::new(notes_of(client).swap_note(name, expected, text).await?, None)),
            Self::Versioned => notes_of(client).swap_note_versioned(name, expected, text).await,
        }
    }

    async fn succeeds(self, client: &Client, name: &LockKey, expected: Option<&Note>, text: &str) -> bool {
        self.send(client, name, expected, text).or_fail(format!("{} of {name:?}", self.name())).await.is_written()
    }

    /// Replaces a note that no other client writes, and returns the new note.
    async fn write(self, client: &Client, name: &LockKey, expected: Option<&Note>, text: &str) -> Note {
        let call = self.name();
        let swapped = self.send(client, name, expected, text).or_fail(format!("{call} of {name:?}")).await;
        let NoteSwap::Written(version) = swapped else {
            panic!("nobody else has written {name:?}, but {call} reported a conflict")
        };
        let note = read(client, name).await;
        let note = note.unwrap_or_else(|| panic!("{name:?} was written, but read_note finds nothing"));
        expect_text(&format!("read_note of {name:?}"), Some(&note.text), text);
        if let Some(version) = version {
            assert_eq!(version, note.version, "{call} returned another version (left) than read_note");
        }
        note
    }

    /// Runs `checks` with each method, and with keys of its own.
    #[allow(clippy::future_not_send, reason = "a case runs on one thread")]
    async fn check_each(context: &CaseContext, checks: impl AsyncFn(&CaseContext, Self)) {
        for method in Self::ALL {
            let context = context.with_suffix(&key_of(method));
            testing(|| Some(format!("`{}`", method.name())), checks(&context, method)).await;
        }
    }
}

pub(super) async fn swap(client: &Client, name: &LockKey, expected: Option<&Note>, text: &str) -> bool {
    Swap::Plain.succeeds(client, name, expected, text).await
}

/// Replaces a note that no other client writes, and returns the new note.
pub(super) async fn write(client: &Client, name: &LockKey, expected: Option<&Note>, text: &str) -> Note {
    Swap::Plain.write(client, name, expected, text).await
}

/// A method that lists notes with their texts.
#[derive(Clone, Copy, Debug)]
pub(super) enum Listing {
    List,
    Scan,
}

impl Listing {
    pub(super) const ALL: [Self; 2] = [Self::List, Self::Scan];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::List => "list_notes",
            Self::Scan => "scan_notes",
        }
    }

    pub(super) fn begin(self, client: &Client, prefix: &str) -> NoteScan {
        match self {
            Self::List => notes_of(client).list_notes(prefix).map_ok(|(name, text)| (name, Some(text))).boxed(),
            Self::Scan => notes_of(client).scan_notes(prefix, SkippedTexts::None),
        }
    }
}

/// Shows a text in a message. A long text would hide the rest of the message.
fn shown(text: Option<&str>) -> String {
    match text {
        None => "no note".to_owned(),
        Some(text) if text.len() <= 60 => format!("{text:?}"),
        Some(text) => format!("{} bytes that begin with {:?}", text.len(), text.chars().take(20).collect::<String>()),
    }
}

fn expect_text(call: &str, found: Option<&str>, written: &str) {
    // A cut may split a character.
    let kept = found.map(|found| found.trim_end_matches(char::REPLACEMENT_CHARACTER));
    if let Some(kept) = kept.filter(|kept| kept.len() < written.trim_end().len() && written.starts_with(kept)) {
        blame("`swap_note`, with a long text");
        panic!(
            "the store has cut a note: {} bytes were written, and {call} returned the first {}; make room for \
             Note::MAX_BYTES ({})",
            written.len(),
            kept.len(),
            Note::MAX_BYTES
        );
    }
    assert!(found == Some(written), "{call} returned {}, but {} was written", shown(found), shown(Some(written)));
}

async fn sorted(call: &str, prefix: &str, scan: NoteScan) -> Vec<(LockKey, Option<String>)> {
    let all = answered(call, || scan.try_collect::<Vec<_>>());
    let mut all = all.or_fail(format!("{call} of {prefix:?}")).await;
    all.sort();
    all
}

/// Lists notes that no other client writes meanwhile, and checks that `scan_notes` agrees.
async fn listed(client: &Client, prefix: &str) -> Vec<(LockKey, String)> {
    let listed = sorted("list_notes", prefix, Listing::List.begin(client, prefix)).await;
    let scanned = sorted("scan_notes", prefix, Listing::Scan.begin(client, prefix)).await;
    if scanned != listed {
        blame("`scan_notes`, or `list_notes`");
        let [scanned, listed] = [scanned, listed]
            .map(|all| Vec::from_iter(all.into_iter().map(|(name, text)| (name, shown(text.as_deref())))));
        panic!("scan_notes of {prefix:?} returned {scanned:?}, but list_notes returned {listed:?}");
    }
    listed.into_iter().map(|(name, text)| (name, text.unwrap_or_default())).collect()
}

async fn read_sees_the_swaps_of_other_clients(context: CaseContext) {
    let [one, two] = context.clients().await;
    let name = context.key("a");
    let expect = async |text: Option<&str>| {
        let read = text_of(&one, &name).await;
        let listed = listed(&one, context.prefix()).await.pop().map(|(_, text)| text);
        for (call, found) in [("read_note", read), ("list_notes", listed)] {
            assert!(
                found.as_deref() == text,
                "the store has {}, but {call} returned {}: a client must not cache notes, or read them from a replica",
                shown(text),
                shown(found.as_deref())
            );
        }
    };
    // The first client has seen that the note is missing, then has read it, and then has written it.
    expect(None).await;
    let first = write(&two, &name, None, "first").await;
    expect(Some("first")).await;
    write(&two, &name, Some(&first), "second").await;
    expect(Some("second")).await;
    write(&one, &name, read(&one, &name).await.as_ref(), "third").await;
    let three = context.client().await;
    write(&three, &name, read(&three, &name).await.as_ref(), "fourth").await;
    expect(Some("fourth")).await;
}

async fn swap_writes_only_over_the_expected_note(context: CaseContext) {
    let [one, two] = context.clients().await;
    Swap::check_each(&context, async |context, method| {
        let name = context.key("a");
        assert_eq!(read(&two, &name).await, None, "a note that nobody has written");
        assert_eq!(listed(&two, context.prefix()).await, [], "a read has created a note");
        let mut present = None;
        // A loose comparison takes each of these texts for the one before it.
        let long = "x".repeat(Note::MAX_BYTES - 1);
        for text in ["run", "RUN", "RUN ", "RÜN ", "1", "1.0", &format!("{long}a"), &format!("{long}b")] {
            method.write(&one, &name, present.as_ref(), text).await;
            for stale in [None, present.as_ref()] {
                assert!(
                    !method.succeeds(&two, &name, stale, "stale").await,
                    "a swap that expected {} replaced {}",
                    shown(stale.map(|note| note.text.as_str())),
                    shown(Some(text))
                );
            }
            present = read(&two, &name).await;
            expect_text("another client's read_note", present.as_ref().map(|note| note.text.as_str()), text);
        }
    })
    .await;
}

/// A client that has read a note finds none after a loss of data.
async fn swap_that_expects_a_note_creates_none(context: CaseContext) {
    let [one, two] = context.clients().await;
    Swap::check_each(&context, async |context, method| {
        let present = method.write(&one, &context.key("a"), None, "old").await;
        let missing = context.key("b");
        assert!(
            !method.succeeds(&two, &missing, Some(&present), "new").await,
            "a swap expected a note, and succeeded without one"
        );
        assert_eq!(read(&one, &missing).await, None, "a refused swap has created a note");
    })
    .await;
}

async fn one_of_many_swaps_succeeds(context: CaseContext) {
    let clients: [Client; 3] = context.clients().await;
    Swap::check_each(&context, async |context, method| {
        for round in 0..6 {
            // Every second round creates its note.
            let name = context.key(&format!("n{}", round / 2));
            let expected = read(&clients[0], &name).await;
            let swaps = clients.iter().cycle().take(6).enumerate().map(async |(index, client)| {
                let text = format!("round {round}, writer {index}");
                method.succeeds(client, &name, expected.as_ref(), &text).await.then_some(text)
            });
            let mut written: Vec<_> = join_all(swaps).await.into_iter().flatten().collect();
            assert_eq!(written.len(), 1, "these swaps expected {expected:?}, and succeeded: {written:?}");
            assert_eq!(text_of(&clients[1], &name).await, written.pop(), "the text (left) is not that of the winner");
        }
    })
    .await;
}

async fn any_text_is_kept_unchanged(context: CaseContext) {
    let client = context.client().await;
    Swap::check_each(&context, async |context, method| {
        let name = context.key("a");
        let longest = ["🔒", "\"\\"].map(|part| part.repeat(Note::MAX_BYTES / part.len()));
        let mut present = None;
        for text in [
            " ",
            "null",
            r#"{"b": 1.0,  "a": "\u0000"}"#,
            "'; -- $1 ? %s %41 <&>\u{2028}",
            &longest[0],
            &longest[1],
            "0",
        ] {
            present = Some(method.write(&client, &name, present.as_ref(), text).await);
            let (names, texts): (Vec<_>, Vec<_>) = listed(&client, context.prefix()).await.into_iter().unzip();
            assert_eq!(names, std::slice::from_ref(&name), "list_notes (left) shows other notes");
            expect_text("list_notes", Some(&texts[0]), text);
        }
    })
    .await;
}

async fn names_that_differ_in_any_byte_are_different_notes(context: CaseContext) {
    let client = context.client().await;
    let room = Note::MAX_NAME_BYTES - context.prefix().len();
    let long = ["1", "2"].map(|end| format!("{}{end}", "x".repeat(room - 1)));
    let emoji = ["🔒", "🔑"].map(|end| format!("{}{end}", "🔒".repeat(room / 4 - 1)));
    let mut expected = Vec::new();
    for part in SIMILAR_KEYS.as_flattened().iter().copied().chain(long.iter().chain(&emoji).map(String::as_str)) {
        let name = context.key(part);
        let text = write(&client, &name, None, &format!("of {part}")).await.text;
        expected.push((name, text));
    }
    expected.sort();
    assert_eq!(listed(&client, context.prefix()).await, expected, "list_notes (left) shows other notes");
}

async fn list_takes_its_prefix_literally(context: CaseContext) {
    let client = context.client().await;
    let parts = ["a_1", "a%1", "a*1", "a?1", "a[b]", "a\\1", "a.1", "ab", "aB", "ab/c/d", "a🔒", "a\u{10ffff}1", "b"];
    for part in parts {
        write(&client, &context.key(part), None, part).await;
    }
    for prefix in ["a", "a_", "a%", "a*", "a?", "a[b]", "a\\", "a.", "ab", "ab/", "ab/c", "a🔒", "a\u{10ffff}", "c"] {
        let matching = parts.into_iter().filter(|part| part.starts_with(prefix));
        let mut expected: Vec<_> = matching.map(|part| (context.key(part), part.to_owned())).collect();
        expected.sort();
        assert_eq!(listed(&client, &context.name(prefix)).await, expected, "the notes that begin with {prefix:?}");
    }
    let prefix = context.harness.key_prefix();
    for listing in Listing::ALL {
        let all = sorted(listing.name(), &prefix, listing.begin(&client, &prefix)).await;
        let own = all.iter().filter(|(name, _)| name.as_str().starts_with(context.prefix()));
        assert_eq!(own.count(), parts.len(), "the number of this case's notes in {} of all notes", listing.name());
    }
}

async fn scan_lists_every_name_and_each_needed_text(context: CaseContext) {
    let client = context.client().await;
    let archive = SkippedTexts::Archives.part_of_name();
    // Needed and skipped notes alternate in the order of their names. Two of the needed ones resemble a skipped one.
    let similar = [archive.to_uppercase(), archive.replace('-', "_")].map(|part| format!("c{part}1"));
    let skipped = [("a", 1), ("a", 2), ("b", 1)].map(|(job, page)| format!("{job}{archive}{page}"));
    let mut notes = Vec::new();
    for part in ["a", "a/z", "b"].into_iter().chain(similar.iter().chain(&skipped).map(String::as_str)) {
        let name = context.key(part);
        assert!(swap(&client, &name, None, part).await, "swap_note did not create {name:?}");
        notes.push((name, part));
    }
    notes.sort();
    let held = acquire_now(&client, &context.request("lock")).await;
    for skipped in [SkippedTexts::None, SkippedTexts::Archives, SkippedTexts::All] {
        let call = format!("scan_notes with SkippedTexts::{skipped:?}");
        let found = sorted(&call, context.prefix(), notes_of(&client).scan_notes(context.prefix(), skipped)).await;
        let names: Vec<_> = found.iter().map(|(name, _)| name).collect();
        assert!(
            names.iter().copied().eq(notes.iter().map(|(name, _)| name)),
            "{call} listed the wrong names: {names:?}"
        );
        for ((name, found), (_, text)) in found.iter().zip(&notes) {
            let is_right = found.as_ref().map_or_else(|| skipped.includes(name), |found| found == text);
            assert!(is_right, "{call} returned the text {found:?} for {name:?}");
        }
    }
    release(&held).await;
}

async fn list_shows_more_than_a_megabyte(context: CaseContext) {
    let client = context.client().await;
    let text = "x".repeat(Note::MAX_BYTES);
    let names: Vec<_> = (0..140).map(|index| context.key(&format!("n{index:03}"))).collect();
    for name in &names {
        assert!(swap(&client, name, None, &text).await, "swap_note did not create {name:?}");
    }
    let shown: Vec<_> = listed(&client, context.prefix()).await.into_iter().map(|(name, _)| name).collect();
    assert_eq!(shown, names, "list_notes (left) does not show each note once");
}

async fn locks_and_notes_are_separate(context: CaseContext) {
    let [one, two] = context.clients().await;
    let name = context.key("a");
    let mut note = write(&one, &name, None, "first").await;
    assert!(is_unused(&two, &name).await, "inspect shows a note as a lock");
    assert!(list(&two, context.prefix()).await.is_empty(), "list shows a note as a lock");
    // A backend may derive the place of a note from its name in these ways.
    let after = ["", ":note", "/note", ".note", "#note", "-note"].map(|mark| format!("{name}{mark}"));
    let before = ["note:", "note/", "notes/", "note.", "note#", "note-"].map(|mark| format!("{mark}{name}"));
    for key in after.into_iter().chain(before).filter(|key| key.starts_with(&context.harness.key_prefix())) {
        let request = context.request("a").with_key(LockKey::new(&key).expect("a valid key"));
        let lease = acquire_now(&two, &request).await;
        note = write(&one, &name, Some(&note), &format!("beside {key}")).await;
        release(&lease).await;
    }
    let broken = acquire_now(&two, &context.request("a")).await;
    assert!(one.break_lock(&name, &broken.holder()).or_fail("break_lock").await, "break_lock found no holder");
    let held = acquire_now(&two, &context.request("b")).await;
    assert_eq!(read(&one, &context.key("b")).await, None, "read_note returned a lock");
    assert_eq!(listed(&one, context.prefix()).await, [(name, note.text)], "the notes (left) after locks were used");
    release(&held).await;
}

async fn note_outlives_its_client(context: CaseContext) {
    let [one, two] = context.clients().await;
    context.warm_up(&one).await;
    let note = write(&one, &context.key("a"), None, "first").await;
    one.close().or_fail("close").await;
    assert_eq!(read(&two, &context.key("a")).await, Some(note), "the note (left) after its client was closed");
}

async fn note_outlives_the_leases_of_a_crashed_client(context: CaseContext) {
    let [one, two] = context.clients().await;
    let lease = acquire_now(&one, &context.short_request("a")).await;
    let note = write(&one, &context.key("a"), None, "first").await;
    drop(lease);
    context.harness.crash(one).await;
    sleep(context.expiry_limit(context.short_ttl())).await;
    assert_eq!(read(&two, &context.key("a")).await, Some(note), "the note (left) after its client has crashed");
}

async fn note_survives_a_restart(context: CaseContext) {
    let client = context.client().await;
    let name = context.key("a");
    let first = write(&client, &name, None, "first").await;
    write(&client, &name, Some(&first), "second").await;
    context.harness.restart().await.expect("the harness restarts the server");
    let found = super::note_faults::read_after_fault(&client, &name).await;
    assert_eq!(found.as_ref().map(|note| note.text.as_str()), Some("second"), "the note (left) after a restart");
    let next = context.client().await;
    write(&next, &name, found.as_ref(), "third").await;
    assert!(!swap(&next, &name, Some(&first), "stale").await, "a version from before the restart is in use again");
}
