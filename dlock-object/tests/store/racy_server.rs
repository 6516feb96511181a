//! Checks that the conformance suite detects an S3 server whose conditional writes are not atomic.
#![allow(clippy::unwrap_used)]

use async_trait::async_trait;
use dlock_conformance::{AnyRecordStore, Fault, Harness, Outcome, any_store, cases, run_case};
use dlock_core::Result;
use dlock_core::backend::LockBackend;
use dlock_fixtures::{ObjectServer, ObjectServerKind};
use dlock_object::{ObjectBackend, ObjectRecordStore};
use std::sync::Arc;

#[derive(Debug)]
struct Bucket(ObjectServer);

impl Bucket {
    async fn store(&self) -> Result<ObjectRecordStore> {
        ObjectRecordStore::connect(&format!("{}&poll=10ms", self.0.url()).parse()?).await
    }
}

#[async_trait]
impl Harness for Bucket {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        Ok(Arc::new(ObjectBackend::with_store(self.store().await?)))
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::RecordStore]
    }

    async fn record_store(&self) -> Result<AnyRecordStore> {
        Ok(any_store(self.store().await?))
    }
}

#[test]
fn suite_fails_on_a_server_that_checks_and_writes_in_two_steps() {
    let case = cases().into_iter().find(|case| case.name == "record_store::one_of_many_swaps_succeeds").unwrap();
    let run = |kind| run_case(&case, &(Arc::new(Bucket(ObjectServer::start(kind))) as Arc<dyn Harness>));
    assert_eq!(run(ObjectServerKind::S3), Outcome::Passed);
    let racy = run(ObjectServerKind::RacyS3);
    assert!(matches!(racy, Outcome::Failed(_)), "{racy:?}");
}
