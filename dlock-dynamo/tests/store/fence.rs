//! Tests fenced requests to an item in the user's own table, on a real server.
#![allow(clippy::unwrap_used)]

use crate::support::{Item, raw, text};
use aws_sdk_dynamodb::Client;
use aws_sdk_dynamodb::types::{AttributeValue, ReturnValue};
use dlock_core::{FencingToken, Registry};
use dlock_dynamo::fence::Fence;
use dlock_fixtures::DynamoServer;

/// Sends a fenced write, or a fenced read if `content` is `None`. Returns `None` if the item contains a larger token.
async fn update(client: &Client, fence: &Fence, content: Option<&str>) -> Option<Item> {
    let changes = content.map(|_| "content = :content").into_iter().chain(fence.assignment());
    let expression = format!("SET {}", changes.collect::<Vec<_>>().join(", "));
    let mut update = client.update_item().table_name("locks").key("lock_key", text("\u{1}invoice"));
    update = update.update_expression(expression).condition_expression(fence.condition());
    if let Some(content) = content {
        update = update.expression_attribute_values(":content", text(content));
    }
    for (name, attribute) in fence.names() {
        update = update.expression_attribute_names(name, attribute);
    }
    for (name, number) in fence.numbers() {
        update = update.expression_attribute_values(name, AttributeValue::N(number));
    }
    match update.return_values(ReturnValue::AllNew).send().await {
        Ok(updated) => updated.attributes,
        Err(error) => {
            let error = error.into_service_error();
            assert!(error.is_conditional_check_failed_exception(), "{error:?}");
            None
        }
    }
}

async fn write(client: &Client, fence: &Fence, content: &str) -> bool {
    update(client, fence, Some(content)).await.is_some()
}

async fn content(client: &Client) -> String {
    let found = client.get_item().table_name("locks").key("lock_key", text("\u{1}invoice")).send().await.unwrap();
    found.item.unwrap()["content"].as_s().unwrap().clone()
}

/// Two holders each append a letter to the item's text. The second holder reads the item before the first holder writes
/// it. Returns the item's final text and the number of accepted writes.
async fn add_twice(with_fenced_reads: bool) -> (String, usize) {
    let server = DynamoServer::start();
    let url = format!("{}&create=true", server.url());
    drop(Registry::new().with(dlock_dynamo::driver()).connect(&url).await.unwrap());
    let client = raw(&server.endpoint());
    assert!(write(&client, &Fence::exclusive("fence", FencingToken(1)), "").await);
    let mut seen = Vec::new();
    for (letter, token) in [("a", FencingToken(2)), ("b", FencingToken(3))] {
        let fence = Fence::exclusive("fence", token);
        let text = match with_fenced_reads {
            true => update(&client, &fence, None).await.unwrap()["content"].as_s().unwrap().clone(),
            false => content(&client).await,
        };
        seen.push((fence, text + letter));
    }
    let mut accepted = 0;
    for (fence, text) in seen {
        accepted += usize::from(write(&client, &fence, &text).await);
    }
    (content(&client).await, accepted)
}

#[tokio::test]
async fn only_fenced_reads_prevent_lost_updates() {
    assert_eq!(add_twice(false).await, ("b".to_owned(), 2), "two writes were accepted, and one was lost");
    assert_eq!(add_twice(true).await, ("b".to_owned(), 1));
}

#[tokio::test]
async fn the_write_of_a_stale_holder_is_refused() {
    let server = DynamoServer::start();
    let url = format!("{}&create=true", server.url());
    let locks = Registry::new().with(dlock_dynamo::driver()).connect(&url).await.unwrap();
    let client = raw(&server.endpoint());

    let stale = locks.lock("invoice").acquire().await.unwrap();
    let old = Fence::exclusive("fence", stale.token());
    assert!(write(&client, &old, "the first").await);
    assert!(write(&client, &old, "the first, again").await);
    // The holder has not noticed yet that its lock was broken.
    assert!(locks.break_lock("invoice", &stale.holder()).await.unwrap());
    let next = locks.lock("invoice").acquire().await.unwrap();
    let new = Fence::exclusive("fence", next.token());
    assert!(write(&client, &new, "the second").await);
    assert!(!write(&client, &old, "stale").await);
    assert_eq!(content(&client).await, "the second");
    next.release().await.unwrap();

    // A shared holder may write if it acquired the lock after the last exclusive holder.
    let shared = locks.lock("invoice").shared().acquire().await.unwrap();
    assert!(write(&client, &Fence::shared("fence", shared.fence_floor().unwrap()), "shared").await);
    assert!(!write(&client, &Fence::shared("fence", FencingToken(stale.token().0)), "stale").await);
    assert!(write(&client, &new, "the second, again").await);
    assert_eq!(content(&client).await, "the second, again");
    drop(shared);
}
