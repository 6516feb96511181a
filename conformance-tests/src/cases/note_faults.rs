//! The cases of the group `notes` in which a request or a reply is lost or late.

use super::inject::{MOST_REQUESTS, Round, deliver, for_first_requests, interrupted, retry};
use super::notes::{Listing, Swap, notes_of, swap, text_of, write};
use super::variants::key_of;
use crate::case::declare;
use crate::context::{CaseContext, Client, OP_TIMEOUT};
use crate::proxy::{Action, Requests};
use dlock_core::backend::{Note, NoteSwap};
use dlock_core::{Effect, Error, ErrorKind, LockKey, Result};
use futures_util::TryStreamExt;
use futures_util::future::join_all;

declare! {
    notes:
    unanswered_swap_is_in_doubt Lasting [Can(Proxy)];
    late_swap_does_not_replace_a_newer_note Lasting [Can(Proxy), Can(LateRequests)];
    failed_read_is_not_a_missing_note Lasting [Can(Proxy)];
    dropped_call_does_not_disturb_later_calls Lasting [Can(Proxy)];
}

/// Drops a call that takes too long, as dlock-core does.
pub(super) async fn limited<T>(call: impl Future<Output = Result<T>>) -> Result<T> {
    let no_answer = |_| Err(Error::new(ErrorKind::Unavailable, "no answer in time").with_effect(Effect::Unknown));
    tokio::time::timeout(2 * OP_TIMEOUT, call).await.unwrap_or_else(no_answer)
}

/// Reads a note, and retries if an earlier fault has broken the connection.
pub(super) async fn read_after_fault(client: &Client, name: &LockKey) -> Option<Note> {
    retry("read_note works after a fault", async || limited(notes_of(client).read_note(name)).await).await
}

/// Runs `play` for each request of a swap that creates a note, and of one that replaces a note. `play` gets a client
/// behind a proxy, and the note that this client has read.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
pub(super) async fn for_each_swap(
    context: &CaseContext,
    direct: &Client,
    methods: &[Swap],
    actions: &[Action],
    play: impl AsyncFn(&Round<'_>, Swap, &Client, Option<&Note>),
) {
    let variants = methods.iter().flat_map(|method| [(*method, None), (*method, Some("first"))]);
    join_all(variants.map(async |(method, text)| {
        let variant = key_of((method, if text.is_some() { "old" } else { "new" }));
        let proxy = context.proxy().await;
        let client = context.client_with_timeout(&proxy, OP_TIMEOUT).await;
        for &action in actions {
            for_first_requests(context, &proxy, &variant, action, MOST_REQUESTS, async |round| {
                if let Some(text) = text {
                    write(direct, &round.key(), None, text).await;
                }
                let expected = read_after_fault(&client, &round.key()).await;
                round.begin(method.name());
                play(round, method, &client, expected.as_ref()).await;
            })
            .await;
        }
    }))
    .await;
}

/// Checks the result of a swap against what the store contains afterwards.
fn check_swap(round: &Round<'_>, swapped: Result<NoteSwap>, is_written: bool) {
    match swapped {
        Ok(answer) => assert_eq!(answer.is_written(), is_written, "a swap's answer (left), and whether it has written"),
        Err(error) => {
            round.check_error(&error);
            assert!(
                !is_written || error.effect() == Effect::Unknown,
                "a swap wrote its text, but lacks Effect::Unknown"
            );
        }
    }
}

async fn unanswered_swap_is_in_doubt(context: CaseContext) {
    let direct = context.client().await;
    let actions = [Action::LoseRequest, Action::LoseReply, Action::CutReply, Action::Stall];
    for_each_swap(&context, &direct, &Swap::ALL, &actions, async |round, method, client, expected| {
        let rule = round.arm();
        // With the name as its text, the proxy finds the request even if the backend encodes names.
        let swapped = limited(method.send(client, &round.key(), expected, &round.name())).await;
        rule.end();
        assert!(!matches!(swapped, Ok(NoteSwap::Conflict)), "nobody else has written the note, but the swap failed");
        check_swap(round, swapped, text_of(&direct, &round.key()).await == Some(round.name()));
    })
    .await;
}

async fn late_swap_does_not_replace_a_newer_note(context: CaseContext) {
    let direct = context.client().await;
    for_each_swap(&context, &direct, &Swap::ALL, &[Action::Hold], async |round, method, client, expected| {
        let name = round.key();
        let late = limited(method.send(client, &name, expected, name.as_str()));
        let (swapped, was_overtaken) = interrupted(&round.arm(), late, swap(&direct, &name, expected, "newer")).await;
        let winner = if was_overtaken { "newer" } else { name.as_str() };
        assert_eq!(text_of(&direct, &name).await.as_deref(), Some(winner), "the note (left) after a late request");
        check_swap(round, swapped, !was_overtaken);
    })
    .await;
}

async fn failed_read_is_not_a_missing_note(context: CaseContext) {
    let proxy = context.proxy().await;
    let direct = context.client().await;
    let client = context.client_with_timeout(&proxy, OP_TIMEOUT).await;
    let name = context.key("a");
    let mut present = None;
    let faults = (0..4).flat_map(|nth| [(Action::LoseReply, nth), (Action::CutReply, nth)]);
    for (listing, (action, nth)) in faults.flat_map(|fault| Listing::ALL.map(|listing| (listing, fault))) {
        read_after_fault(&client, &name).await;
        let fault = format!("{action:?} of request {nth} of read_note and {}", listing.name());
        present = Some(write(&direct, &name, present.as_ref(), &fault).await);
        let rule = proxy.on(Requests::all(), nth, action);
        let read =
            limited(notes_of(&client).read_note(&name)).await.map(|note| Vec::from_iter(note.map(|note| note.text)));
        let texts = listing.begin(&client, context.prefix()).map_ok(|(_, text)| text.unwrap_or_default());
        let listed = limited(texts.try_collect()).await;
        rule.end();
        for (call, answer) in [("read_note", read), (listing.name(), listed)] {
            match answer {
                Ok(texts) => assert_eq!(texts, [fault.as_str()], "the answer of {call} (left) after {fault}"),
                Err(error) => {
                    assert_eq!(error.kind(), ErrorKind::Unavailable, "{call} after {fault}: {}", error.chain())
                }
            }
        }
    }
}

async fn dropped_call_does_not_disturb_later_calls(context: CaseContext) {
    let direct = context.client().await;
    let other = write(&direct, &context.key("other"), None, "other").await;
    for_each_swap(&context, &direct, &[Swap::Plain], &[Action::Hold], async |round, _, client, expected| {
        let name = round.key();
        let rule = round.arm();
        let calls = async {
            notes_of(client).read_note(&name).await?;
            notes_of(client).swap_note(&name, expected, name.as_str()).await
        };
        tokio::select! {
            _ = calls => {}
            () = rule.triggered() => {}
        }
        deliver(&rule).await;
        round.begin("read_note");
        let found = read_after_fault(client, &context.key("other")).await;
        assert_eq!(found.as_ref(), Some(&other), "the answer (left) after a call for another note was dropped");
    })
    .await;
}
