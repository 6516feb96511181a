//! Tests `check`, which runs on a store that is in use.

use dlock_conformance::{Harness, check};
use dlock_core::Result;
use dlock_core::backend::LockBackend;
use dlock_core::memory::Memory;
use futures_util::{FutureExt, StreamExt};
use std::sync::Arc;

#[derive(Debug)]
struct Live(Memory);

#[async_trait::async_trait]
impl Harness for Live {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(self.0.another_client()))
    }
}

#[test]
fn check_leaves_notes_only_on_request() {
    let live = Arc::new(Live(Memory::new()));
    let notes_after = |filter| {
        let counts = check("memory", live.clone(), filter, |_| {}).counts();
        (counts, live.0.notes().expect("notes").list_notes("").count().now_or_never())
    };
    let cases = dlock_conformance::cases();
    for (group, name) in cases.iter().filter_map(|case| case.name.split_once("::")) {
        if ["notes", "jobs"].contains(&group) {
            assert!(matches!(notes_after(name), ((_, 1.., 0), Some(0))), "{name}");
        }
    }
    assert_eq!(notes_after("basics::first_clients"), ((0, 1, 0), Some(0)));
    assert_eq!(notes_after("notes::note_outlives_its_client"), ((1, 0, 0), Some(1)));
}
