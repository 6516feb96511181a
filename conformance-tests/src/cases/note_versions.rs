//! The cases of the group `notes` for the version that `swap_note_versioned` returns. A job expects that version in its
//! next write. If another text has it too, the job overwrites what another run has recorded.

use super::inject::interrupted;
use super::note_faults::{for_each_swap, limited};
use super::notes::{Swap, notes_of, read, swap};
use crate::case::declare;
use crate::context::{CaseContext, Client, OrFail, now};
use crate::proxy::Action;
use crate::unchecked::does_not_apply;
use dlock_core::backend::{Note, NoteSwap};
use dlock_core::{Effect, LockKey};
use futures_util::future::join_all;
use std::time::Duration;

declare! {
    notes:
    concurrent_swaps_return_their_own_versions Lasting [];
    delayed_swap_returns_its_own_version Lasting [Can(Proxy)];
    returned_version_is_new_after_a_loss_of_data Lasting Alone [Can(LoseData)];
}

/// A store that compares texts has empty versions.
fn version_of(swapped: NoteSwap) -> Option<String> {
    match swapped {
        NoteSwap::Written(Some(version)) if !version.is_empty() => Some(version),
        NoteSwap::Written(_) | NoteSwap::Conflict => None,
    }
}

/// Creates a note, replaces its text with `text`, and returns it. Ends the case if the store returns no version.
async fn versioned_note(client: &Client, name: &LockKey, text: &str) -> Note {
    assert!(swap(client, name, None, "first").await, "swap_note did not create {name:?}");
    let first = read(client, name).await;
    let swapped = notes_of(client).swap_note_versioned(name, first.as_ref(), text).or_fail("swap_note_versioned").await;
    Note::new(text, version_of(swapped).unwrap_or_else(|| does_not_apply("swap_note_versioned returns no version")))
}

async fn concurrent_swaps_return_their_own_versions(context: CaseContext) {
    const FEWEST_ROUNDS: usize = 8;
    const MOST_ROUNDS: usize = 40;
    let name = context.key("a");
    versioned_note(&context.client().await, &name, "second").await;
    let clients: [Client; 3] = context.clients().await;
    let end = now() + Duration::from_millis(500);
    let writers = clients.iter().cycle().take(6).enumerate().map(async |(index, client)| {
        let mut versions = Vec::new();
        for round in (0..MOST_ROUNDS).take_while(|round| *round < FEWEST_ROUNDS || now() < end) {
            let expected = read(client, &name).await;
            let text = format!("round {round}, writer {index}");
            let swapped = async {
                match notes_of(client).swap_note_versioned(&name, expected.as_ref(), &text).await {
                    // A store may be unable to confirm a write that another client has already replaced.
                    Err(error) if error.is_retryable() && error.effect() == Effect::Unknown => Ok(None),
                    swapped => swapped.map(version_of),
                }
            };
            versions.extend(swapped.or_fail("swap_note_versioned").await);
        }
        versions
    });
    let mut versions = join_all(writers).await.concat();
    versions.sort();
    if let Some(pair) = versions.windows(2).find(|pair| pair[0] == pair[1]) {
        panic!("swap_note_versioned returned the version {:?} for two texts, so a job could run twice", pair[0]);
    }
}

/// Delays each request of the call in turn, while another client replaces whatever the note then contains.
async fn delayed_swap_returns_its_own_version(context: CaseContext) {
    let direct = context.client().await;
    versioned_note(&direct, &context.key("a"), "second").await;
    for_each_swap(&context, &direct, &[Swap::Versioned], &[Action::Hold], async |round, method, client, expected| {
        let name = round.key();
        let delayed = limited(method.send(client, &name, expected, name.as_str()));
        let replace = async { swap(&direct, &name, read(&direct, &name).await.as_ref(), "newer").await };
        let (swapped, _) = interrupted(&round.arm(), delayed, replace).await;
        let present = read(&direct, &name).await.expect("the note was written");
        assert!(
            present.text != "newer" || swapped.ok().and_then(version_of) != Some(present.version),
            "swap_note_versioned returned the version of another client's text, so a job could run twice"
        );
    })
    .await;
}

/// Empties the store before it writes each of two notes. If a counter starts over, both get the same version.
async fn returned_version_is_new_after_a_loss_of_data(context: CaseContext) {
    let name = context.key("a");
    versioned_note(&context.client().await, &name, "second").await;
    context.harness.lose_data().await.expect("the harness deletes all data");
    let old = versioned_note(&context.client().await, &name, "old").await;
    context.harness.lose_data().await.expect("the harness deletes all data");
    let client = context.client().await;
    versioned_note(&client, &name, "new").await;
    assert!(
        !swap(&client, &name, Some(&old), "stale").await,
        "after a loss of data, another text got the version {:?}, which swap_note_versioned had returned",
        old.version
    );
}
