//! Notes: their stored layout, their rights, and slots that move. The conformance suite tests the rest.

use crate::*;
use dlock_core::LockKey;
use dlock_core::backend::{LockBackend, Note};
use dlock_fixtures::RedisCluster;
use dlock_redis::RedisBackend;
use futures_util::{StreamExt, TryStreamExt};

#[tokio::test]
async fn note_is_one_key_under_the_prefix_without_an_expiry() {
    let users = vec![format!("app on >{PASSWORD} {}", servers::RIGHTS)];
    let server = RedisServer::start_with(&RedisOptions { users, ..RedisOptions::default() });
    let url = server.url().replace("//", &format!("//app:{PASSWORD}@"));
    let backend = RedisBackend::connect(&url.parse().unwrap()).await.unwrap();
    let notes = backend.notes().unwrap();
    let name = LockKey::new("billing/k").unwrap();
    // Without its mark, this text would pass for a lock.
    assert!(notes.swap_note(&name, None, "ab|1|1|").await.unwrap());
    assert!(!notes.swap_note(&name, None, "late").await.unwrap());
    assert_eq!(server.command(&["KEYS", "*"]), "billing/k\tnote");
    assert_eq!(["GET", "PTTL"].map(|read| server.command(&[read, "billing/k\tnote"])), ["note|ab|1|1|", "-1"]);
    assert!(backend.list("").next().await.is_none());
    server.expect_ok(&["SET", "forbidden\tnote", "note|x"]);
    assert_eq!(notes.list_notes("").try_collect::<Vec<_>>().await.unwrap(), [(name.clone(), "ab|1|1|".to_owned())]);
    for write in ["SET", "RPUSH"] {
        server.expect_ok(&["FLUSHALL"]);
        server.command(&[write, "billing/k\tnote", PASSWORD]);
        check_error(&notes.read_note(&name).await.unwrap_err(), ErrorKind::Corrupt, "other data");
        assert!(!notes.swap_note(&name, None, "x").await.unwrap_or(false));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn note_is_read_and_replaced_while_its_slot_moves() {
    let cluster = RedisCluster::start(3, 0, PATIENCE, &RedisOptions::default());
    let backend = RedisBackend::connect(&cluster.url().parse().unwrap()).await.unwrap();
    let notes = backend.notes().unwrap();
    let name = LockKey::new("a}b").unwrap();
    let replace = async |old: Option<&str>, new| {
        let note = notes.read_note(&name).await.unwrap();
        assert_eq!(note, old.map(|text| Note::new(text, "")));
        assert!(notes.swap_note(&name, note.as_ref(), new).await.unwrap());
        assert_eq!(notes.list_notes("a").try_collect::<Vec<_>>().await.unwrap(), [(name.clone(), new.to_owned())]);
    };
    replace(None, "1").await;
    let key = "a}b\tnote";
    let moving = blocking(|| cluster.begin_move(key, (cluster.primary_of(key, 0).unwrap() + 1) % 3));
    replace(Some("1"), "2").await;
    blocking(|| moving.move_key(key));
    replace(Some("2"), "3").await;
    blocking(|| moving.finish());
    replace(Some("3"), "4").await;
}
