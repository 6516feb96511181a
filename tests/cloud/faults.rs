//! Temporary errors, narrow rights, and the rules of each service's protocol.

use crate::side_by_side;
use crate::store::{ALL, Cloud, RUNTIME, Store, with_headers};
use dlock_fixtures::HttpAction;
use dlocks::{ErrorKind, Locks, Result};
use futures_util::TryStreamExt;
use std::time::{Duration, Instant};

fn connect(url: &str) -> Result<Locks> {
    RUNTIME.block_on(dlocks::connect(url))
}

fn lock_and_release(locks: &Locks) -> Result<()> {
    RUNTIME
        .block_on(async { locks.lock("job").try_acquire().await?.expect("the lock is free").release().await.map(drop) })
}

#[test]
fn connecting_survives_a_failure_of_any_of_its_requests() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        let url = store.url_with_key();
        for (failing, is_reset) in (0..5).flat_map(|failing| [(failing, false), (failing, true)]) {
            let mut numbers = 0..;
            store.front.act(move |_| match numbers.next() == Some(failing) {
                true if is_reset => HttpAction::LoseReply,
                true => cloud.error(500),
                false => HttpAction::Pass,
            });
            connect(&format!("{url}&op_timeout=30s"))
                .unwrap_or_else(|error| panic!("{cloud:?}, request {failing}: {error:?}"));
        }
        store.front.act(move |_| cloud.error(500));
        assert_eq!(connect(&format!("{url}&op_timeout=300ms")).unwrap_err().kind(), ErrorKind::Unavailable);
    });
}

#[test]
fn requested_pause_is_kept() {
    side_by_side(ALL, |cloud| {
        let store = Store::start(cloud);
        let url = format!("{}&op_timeout=30s", store.url_with_key());
        let advice = match cloud {
            Cloud::Dynamo => "x-amz-retry-after: 1000\r\n",
            Cloud::Cosmos => "x-ms-retry-after-ms: 1000\r\n",
            _ => "retry-after: 1\r\n",
        };
        let locks = connect(&url).unwrap();
        for (status, is_connecting) in [(429, false), (500, true)] {
            let (log, times) = std::sync::mpsc::channel();
            let mut is_first = true;
            store.front.act(move |request| {
                // A read while connecting, and otherwise a write.
                if cloud.is_write(request) == is_connecting {
                    return HttpAction::Pass;
                }
                let _ = log.send(Instant::now());
                if std::mem::take(&mut is_first) { with_headers(cloud.error(status), advice) } else { HttpAction::Pass }
            });
            if is_connecting { connect(&url).map(drop) } else { lock_and_release(&locks) }.unwrap();
            let times: Vec<Instant> = times.try_iter().collect();
            assert!(times[1] - times[0] >= Duration::from_secs(1), "{cloud:?} {status}");
        }
    });
}

#[test]
fn rights_for_the_prefix_are_enough() {
    side_by_side([Cloud::Dynamo, Cloud::S3, Cloud::Gcs, Cloud::Blob], |cloud| {
        let store = Store::start(cloud);
        store
            .front
            .act(move |request| if request.text().contains("billing") { HttpAction::Pass } else { cloud.error(403) });
        assert_eq!(connect(&store.url_with_key()).unwrap_err().kind(), ErrorKind::Unauthorized);
        let mut config = dlocks::Config::new(store.url_with_key().parse().unwrap());
        config.prefix = Some("billing".to_owned());
        lock_and_release(&RUNTIME.block_on(dlocks::registry().connect_with(&config)).unwrap()).unwrap();
    });
}

#[test]
fn reader_can_see_locks_and_learns_which_right_a_lock_needs() {
    let rights = [
        "dynamodb:PutItem",
        "kms:GenerateDataKey",
        "roles/storage.objectUser",
        "roles/datastore.user",
        "Storage Blob Data Contributor",
        "Built-in Data Contributor",
    ];
    side_by_side(ALL.into_iter().zip(rights), |(cloud, right)| {
        let store = Store::start(cloud);
        let url = store.url_with_key();
        let guard = RUNTIME.block_on(async { dlocks::connect(&url).await?.lock("held").acquire().await }).unwrap();
        store.front.act(move |request| if cloud.is_write(request) { cloud.error(403) } else { HttpAction::Pass });
        let reader = connect(&url).unwrap();
        assert_eq!(RUNTIME.block_on(reader.inspect("held")).unwrap().holders.len(), 1, "{cloud:?}");
        if cloud != Cloud::Blob {
            assert_eq!(RUNTIME.block_on(reader.list("").try_collect::<Vec<_>>()).unwrap().len(), 1, "{cloud:?}");
        }
        let error = lock_and_release(&reader).unwrap_err();
        assert!(error.kind() == ErrorKind::Unauthorized && error.to_string().contains(right), "{error}");
        assert_eq!(error.to_string().contains("s3:"), cloud == Cloud::S3, "{error}");
        // The reader gets the right to write, but the server now accepts every write.
        if cloud == Cloud::S3 {
            store.front.act(|_| HttpAction::Ignore("if-none-match"));
            assert_eq!(lock_and_release(&reader).unwrap_err().kind(), ErrorKind::Unsupported);
        }
        store.front.act(|_| HttpAction::Pass);
        lock_and_release(&reader).unwrap();
        RUNTIME.block_on(async { guard.release().await }).unwrap();
    });
}

#[test]
fn cosmos_requests_follow_the_protocol() {
    let store = Store::start(Cloud::Cosmos);
    let locks = connect(&store.url_with_key()).unwrap();
    lock_and_release(&locks).unwrap();
    RUNTIME.block_on(locks.inspect("job")).unwrap();
    let requests = store.front.take_requests();
    assert!(requests.iter().any(|request| request.first_line().starts_with("POST /dbs ")));
    for write in requests.iter().filter(|request| Cloud::Cosmos.is_write(request)) {
        assert_eq!(
            (write.header("content-type"), write.header("x-ms-session-token")),
            (Some("application/json"), None)
        );
    }
    assert!(requests.last().unwrap().header("x-ms-session-token").is_some());
    assert!(dlocks::cosmos::container_command("a", "b", "c").ends_with("--partition-key-version 2"));

    store
        .front
        .act(|_| HttpAction::Reply(404, "x-ms-activity-id: 1\r\nx-ms-substatus: 1003\r\n".to_owned(), "{}".to_owned()));
    for error in [RUNTIME.block_on(locks.inspect("job")).unwrap_err(), lock_and_release(&locks).unwrap_err()] {
        assert!(error.to_string().contains("the container does not exist"), "{error}");
    }
}
