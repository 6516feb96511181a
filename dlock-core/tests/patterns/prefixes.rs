//! A prefix that is probably mistyped gets a warning, and stays as it is.

use crate::events;
use dlock_core::memory::Memory;
use dlock_core::{Config, Locks, Registry};
use std::sync::Arc;

#[tokio::test]
async fn prefix_of_a_configuration_or_a_builder_gets_the_warning_of_a_url() {
    let config: Config = serde_json::from_str(r#"{ "url": "memory:", "prefix": "shop " }"#).unwrap();
    events::take();
    let configured = Registry::new().connect_with(&config).await.unwrap();
    let built = Locks::builder(Arc::new(Memory::new())).prefix("shop ").build().unwrap();
    Locks::builder(Arc::new(Memory::new())).prefix("shop").build().unwrap();
    let warnings = events::warnings();
    assert!(
        warnings.len() == 2 && warnings.iter().all(|one| one.contains("the prefix has white space")),
        "{warnings:?}"
    );
    for locks in [configured, built] {
        assert_eq!(locks.lock("k").acquire().await.unwrap().key().as_str(), "shop /k");
    }
}
