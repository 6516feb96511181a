//! Pins what the backend stores and publishes. Released clients and redis-py share locks with this client only while
//! these tests pass unchanged.

use crate::*;
use dlock_core::backend::{Attempt, Lease, LockBackend, Request};
use dlock_core::{LockKey, Mode, Ttl};
use dlock_redis::RedisBackend;
use futures_util::StreamExt;
use redis::Commands;
use serde_json::{Value, json};
use std::sync::Arc;

async fn backend(server: &RedisServer) -> RedisBackend {
    RedisBackend::connect(&server.url().parse().unwrap()).await.unwrap()
}

fn request(key: &str, mode: Mode) -> Request {
    let ttl = Ttl::new(Duration::from_secs(600)).unwrap();
    Request::new(LockKey::new(key).unwrap()).with_mode(mode).with_ttl(ttl).with_label("a|b")
}

async fn lease(backend: &RedisBackend, request: &Request) -> Arc<dyn Lease> {
    match backend.acquire(request).await.unwrap() {
        Attempt::Acquired(lease) => lease,
        other => panic!("{other:?}"),
    }
}

fn now_in_micros(raw: &mut redis::Connection) -> u64 {
    let (seconds, micros): (u64, u64) = redis::cmd("TIME").query(raw).unwrap();
    seconds * 1_000_000 + micros
}

#[tokio::test(flavor = "multi_thread")]
async fn key_names_values_and_messages_are_those_of_format_2() {
    let server = RedisServer::start();
    let backend = backend(&server).await;
    let mut raw = raw(&server);
    for (name, helpers) in [("a/b c%", "{a/b c%}\t"), ("a{b", "{a{b}\t"), ("u:{42}", "u:{42}\t\t"), ("a}", "a}\t\t")] {
        let () = redis::cmd("FLUSHALL").query(&mut raw).unwrap();
        let [fence, queue, waiters, withdrawn] =
            ["fence", "queue", "waiters", "withdrawn"].map(|end| format!("{helpers}{end}"));
        let before = now_in_micros(&mut raw);
        let holder = lease(&backend, &request(name, Mode::Exclusive).with_tokens(16)).await;
        let token = holder.token().0;
        assert!((before..=now_in_micros(&mut raw)).contains(&token), "a token is the server's time in microseconds");
        assert_eq!(raw.get::<_, String>(name).unwrap(), format!("{}|{token}|{}|a|b", holder.holder(), token + 15));
        assert!(holder.holder().as_str().bytes().all(|byte| byte.is_ascii_hexdigit()));

        let cancelled = request(name, Mode::Exclusive);
        backend.withdraw(&cancelled).await.unwrap();
        let waiting = request(name, Mode::Shared);
        let id = waiting.holder().to_string();
        let mut listener = crate::raw(&server);
        let mut listener = listener.as_pubsub();
        let (shared, channel) = tokio::join!(lease(&backend, &waiting), async {
            let what = format!("the waiter is in the key {queue:?}, whose name released clients rely on");
            eventually(&what, async || raw.exists(&queue).unwrap()).await;
            let mut keys: Vec<String> = raw.keys("*").unwrap();
            let mut expected = [name, &fence, &queue, &waiters, &withdrawn];
            keys.sort_unstable();
            expected.sort_unstable();
            assert_eq!(keys, expected);
            assert_eq!(raw.get::<_, String>(&fence).unwrap(), format!("{}|", token + 15));
            assert_eq!(raw.lrange::<_, Vec<String>>(&queue, 0, -1).unwrap(), [id.as_str()]);
            assert_eq!(raw.zrange::<_, Vec<String>>(&withdrawn, 0, -1).unwrap(), [cancelled.holder().as_str()]);
            let entry: Value = serde_json::from_str(&raw.hget::<_, _, String>(&waiters, &id).unwrap()).unwrap();
            let channel = entry["channel"].as_str().unwrap().to_owned();
            let [since, expiry] = ["since", "expiry"].map(|field| entry[field].as_u64().unwrap());
            assert!(channel.starts_with("dlock:") && since >= before / 1_000 && expiry >= since + 15_000, "{entry}");
            let expected = json!({
                "channel": channel, "since": since, "expiry": expiry, "mode": "shared", "ttl": 600_000, "tokens": "1",
                "label": "a|b",
            });
            assert_eq!(entry, expected);
            listener.psubscribe("*").unwrap();
            holder.release(backend.clock().now() + PATIENCE).await.unwrap();
            channel
        });
        let message = listener.get_message().unwrap();
        assert_eq!(
            (message.get_channel_name(), message.get_payload::<String>().unwrap()),
            (channel.as_str(), id.clone())
        );

        let value: String = raw.get(name).unwrap();
        let holders: Value = serde_json::from_str(value.strip_prefix("~shared").unwrap()).unwrap();
        let token = shared.token().to_string();
        let expiry = holders[&id]["expiry"].as_u64().unwrap();
        assert!(expiry >= before / 1_000 + 600_000);
        assert_eq!(holders, json!({&id: {"token": token, "last": token, "label": "a|b", "expiry": expiry}}));
    }
    lease(&backend, &request("permits", Mode::Permit { limit: 3.try_into().unwrap() })).await;
    assert!(raw.get::<_, String>("permits").unwrap().starts_with("~permit:3{\""));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lock_that_a_released_client_has_stored_is_read_and_handed_over() {
    let server = RedisServer::start();
    let backend = backend(&server).await;
    let mut raw = raw(&server);
    let expiry = now_in_micros(&mut raw) / 1_000 + 600_000;
    let entry = format!(
        "{{\"expiry\":{expiry},\"mode\":\"exclusive\",\"ttl\":30000,\"tokens\":\"1\",\"since\":1700000000000,\"\
         channel\":\"dlock:0123456789abcdef\",\"label\":\"next\"}}"
    );
    let () = raw.pset_ex("k", "aa|1700000000000000|1700000000000015|first", 600_000).unwrap();
    let () = raw.pset_ex("{k}\tfence", "1700000000000015|", 600_000).unwrap();
    let () = raw.rpush("{k}\tqueue", "bb").unwrap();
    let () = raw.hset("{k}\twaiters", "bb", entry).unwrap();

    let key = LockKey::new("k").unwrap();
    let lock = backend.inspect(&key).await.unwrap();
    assert_eq!((lock.holders[0].id.as_str(), lock.holders[0].label.as_deref()), ("aa", Some("first")));
    assert_eq!(lock.last_token.unwrap().0, 1_700_000_000_000_015);
    assert_eq!(lock.waiters.as_ref().unwrap()[0].label.as_deref(), Some("next"));
    let mut listener = crate::raw(&server);
    let mut listener = listener.as_pubsub();
    listener.subscribe("dlock:0123456789abcdef").unwrap();
    assert!(backend.break_lock(&key, &lock.holders[0].id).await.unwrap());
    assert_eq!(listener.get_message().unwrap().get_payload::<String>().unwrap(), "bb");
    assert!(raw.get::<_, String>("k").unwrap().starts_with("bb|"));
}

#[tokio::test]
async fn a_newer_format_is_recognised_and_kept() {
    let server = RedisServer::start();
    let backend = backend(&server).await;
    let mut raw = raw(&server);
    // The second value is as long as a token.
    for (key, value) in [
        ("k", "~v3|anything that is as long as the value of a lock"),
        ("{k}\tfence", "~v3|000000000000"),
        ("{k}\tfence", "~v12|"),
    ] {
        let () = raw.set_ex(key, value, 600).unwrap();
        for mode in [Mode::Exclusive, Mode::Shared] {
            check_error(&backend.acquire(&request("k", mode)).await.unwrap_err(), ErrorKind::Unsupported, "upgrade");
        }
        check_error(&backend.list("").next().await.unwrap().unwrap_err(), ErrorKind::Unsupported, "upgrade");
        assert_eq!(raw.keys::<_, Vec<String>>("*").unwrap(), [key]);
        assert_eq!(raw.get::<_, String>(key).unwrap(), value);
        let () = raw.del(key).unwrap();
    }
}
