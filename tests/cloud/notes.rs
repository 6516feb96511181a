//! How notes are stored. Released clients rely on these formats.

use crate::side_by_side;
use crate::store::{ALL, Cloud, RUNTIME, Store};
use dlock_fixtures::{HttpAction, HttpRequest};
use dlocks::{Config, ErrorKind, LockKey, Locks};

fn name() -> LockKey {
    LockKey::new("shop/a.b").unwrap()
}

fn with_note(store: &Store) -> Locks {
    let locks = RUNTIME.block_on(dlocks::connect(&store.url_with_key())).unwrap();
    assert!(RUNTIME.block_on(locks.backend().notes().unwrap().swap_note(&name(), None, "done")).unwrap());
    locks
}

#[test]
fn notes_keep_their_format() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        with_note(&store);
        let sent = store.front.take_requests().last().unwrap().text().replace("\\\"", "\"");
        let parts: &[&str] = match cloud {
            Cloud::Dynamo => &[
                "\"lock_key\":{\"S\":\"shop/a.b\u{fdd0}dlock note\"}",
                r#""note":{"S":"done"}"#,
                r#""record":{"S":"{"v":1,"last_token":0,"last_exclusive":0}"}"#,
                r#""version":{"S":""#,
            ],
            Cloud::Firestore => &["/locks/~note shop%2Fa.b\"", r#""note":{"stringValue":"done"}"#],
            Cloud::Cosmos => &[r#"{"id":"note=00shop=2fa=2eb","note":"done"}"#],
            Cloud::S3 | Cloud::Gcs | Cloud::Blob => &["shop%252Fa%252Eb+note ", "\r\n\r\ndlock note\ndone"],
        };
        assert!(parts.iter().all(|part| sent.replace("%2B", "+").contains(part)), "{sent}");
    });
}

#[test]
fn no_lock_replaces_a_note_in_dynamodb() {
    let store = Store::start(Cloud::Dynamo);
    let locks = with_note(&store);
    RUNTIME.block_on(async {
        locks.inspect("other").await.unwrap();
        let error = locks.lock("shop/a.b\u{fdd0}dlock note").try_acquire().await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::InvalidKey);
        assert_eq!(locks.backend().notes().unwrap().read_note(&name()).await.unwrap().unwrap().text, "done");
    });
}

#[test]
fn cosmos_reads_a_note_with_the_session_token_of_the_primary() {
    let store = Store::start(Cloud::Cosmos);
    let locks = with_note(&store);
    store.front.act(|request| match Cloud::Cosmos.is_write(request) {
        true => HttpAction::Reply(412, "x-ms-session-token: 0:-1#999\r\n".to_owned(), "{}".to_owned()),
        false => HttpAction::Ignore("x-ms-session-token"),
    });
    RUNTIME.block_on(locks.backend().notes().unwrap().read_note(&name())).unwrap();
    assert!(store.front.take_requests().last().unwrap().header("x-ms-session-token").unwrap().contains("0:-1#999"));
}

#[test]
fn client_that_only_looks_sends_no_write() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        with_note(&store);
        store.front.take_requests();
        RUNTIME.block_on(async {
            let registry = dlocks::registry();
            let url = registry.parse(&store.url_with_key()).unwrap().read_only();
            let locks = registry.connect_with(&Config::new(url)).await.unwrap();
            assert!(!locks.inspect("job").await.unwrap().is_held());
            assert_eq!(locks.backend().notes().unwrap().read_note(&name()).await.unwrap().unwrap().text, "done");
        });
        assert_eq!(
            store.front.take_requests().iter().find(|request| cloud.is_write(request)).map(HttpRequest::text),
            None
        );
    });
}
