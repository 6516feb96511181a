//! Checks that `purge_after` in a URL starts a purge. The conformance suite tests `Purge` itself.

use dlock_core::Registry;
use std::time::{Duration, Instant};

const OLD_RECORD: &str = r#"{"key": "a", "version": 1, "record": "{\"v\":1,\"last_token\":7,\"last_exclusive\":7}",
    "written": {"secs_since_epoch": 1600000000, "nanos_since_epoch": 0}}"#;

#[test]
fn client_with_purge_after_deletes_an_old_record() {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("keys/61.json");
    std::fs::create_dir(folder.path().join("keys")).unwrap();
    std::fs::write(&file, OLD_RECORD).unwrap();
    let url = format!("folder:{}?purge_after=1h", folder.path().display()).parse().unwrap();
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(async {
        let backend = Registry::new().with(outside_backend::driver()).connect_backend(&url).await.unwrap();
        let end = Instant::now() + Duration::from_secs(30);
        while file.exists() {
            assert!(Instant::now() < end, "the old record is still there");
            backend.clock().sleep(Duration::from_millis(50)).await;
        }
    });
}
