//! The requests for notes share statements, and each still gets its own answer.
#![allow(clippy::unwrap_used)]

use crate::common::{Server, connect_backend};
use dlock_core::LockKey;
use dlock_fixtures::{PATIENT, Relay};
use futures_util::future::join_all;

#[tokio::test]
async fn hundred_notes_need_few_statements_and_an_outdated_write_fails_alone() {
    for server in Server::both() {
        let relay = Relay::to(server.port());
        let backend = connect_backend(&format!("{}?create=true&{PATIENT}", relay.url(&server.url()))).await.unwrap();
        let notes = backend.notes().unwrap();
        let names: Vec<_> = (0..100).map(|number| LockKey::new(format!("it's \\ ä/{number}")).unwrap()).collect();
        let text = |name: &LockKey, round: u32| format!("{{\"{name}\": {round}}}");
        let write = async |name, expected, round| notes.swap_note(name, expected, &text(name, round)).await.unwrap();
        let read = async |name| notes.read_note(name).await.unwrap().unwrap();

        relay.take_exchanges();
        assert_eq!(join_all(names.iter().map(|name| write(name, None, 1))).await, [true; 100]);
        let first = join_all(names.iter().map(&read)).await;
        assert!(notes.swap_note(&names[7], Some(&first[7]), "another client's").await.unwrap());
        let updates = names
            .iter()
            .zip(&first)
            .map(async |(name, note)| notes.swap_note(name, Some(note), &text(name, 2)).await.unwrap());
        assert_eq!(join_all(updates).await, Vec::from_iter((0..100).map(|number| number != 7)));
        assert!(relay.exchanges() < 60, "{} exchanges", relay.exchanges());

        let new = LockKey::new("new").unwrap();
        let inserts =
            [&names[0], &names[1], &new, &new].map(async |name| notes.swap_note(name, None, "again").await.unwrap());
        let inserted = join_all(inserts).await;
        assert!(inserted[..2] == [false; 2] && inserted[2] != inserted[3], "{inserted:?}");
        assert_eq!(read(&names[7]).await.text, "another client's");
        assert_eq!(read(&names[8]).await.text, text(&names[8], 2));
    }
}

#[tokio::test]
async fn no_text_reaches_another_row_of_its_statement() {
    const FORGERY: &str = "x\u{1d}\u{1d}\u{1d}1\u{1e}forged\u{1f}note\u{1d}\u{1d}1\u{1d}x\u{1d}\u{1d}\u{1d}1";
    for server in Server::both() {
        let backend = connect_backend(&format!("{}?create=true&{PATIENT}", server.url())).await.unwrap();
        let notes = backend.notes().unwrap();
        let name = |number: usize| LockKey::new(format!("note/{number}")).unwrap();
        let text = |number: usize| if number % 2 == 1 { FORGERY } else { "plain" };
        let writes = (0..50).map(async |number| notes.swap_note(&name(number), None, text(number)).await.unwrap());
        assert_eq!(join_all(writes).await, [true; 50]);
        for number in (0..50).step_by(2) {
            assert_eq!(notes.read_note(&name(number)).await.unwrap().unwrap().text, "plain");
        }
        assert!(notes.read_note(&LockKey::new("forged").unwrap()).await.unwrap().is_none());
    }
}
