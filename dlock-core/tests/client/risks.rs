//! A store of another author has a protection that its users can turn off. It needs only public names.

use dlock_core::backend::{Driver, LockBackend, Parameter, PathKind, Risk, StoreTable};
use dlock_core::memory::Memory;
use dlock_core::{Error, ErrorKind, Registry, Result, StoreMove, StoreUrl};
use futures_util::FutureExt;
use std::sync::Arc;

const PARAMETERS: &[Parameter] = &[Risk::parameter("`eviction`: accept a server that evicts keys.")];
static TABLE: StoreTable = StoreTable::new("evicting", &["evicting"], PathKind::Folder).parameters(PARAMETERS);

fn connect(url: &StoreUrl) -> Result<Arc<dyn LockBackend>> {
    if Risk::Eviction.accepted_by(url)? || Risk::is_waived_at_connect(url) {
        return Ok(Arc::new(Memory::new()));
    }
    Err(Error::invalid_config(format!("the server evicts keys; accept that with {}", Risk::Eviction.setting())))
}

fn registry() -> Registry {
    Registry::new().with(Driver::from_table(&TABLE, |url| std::future::ready(connect(&url)).boxed()))
}

#[tokio::test]
async fn outside_store_reads_allow_two_holders() {
    registry().connect("evicting://host?allow_two_holders=restart,eviction").await.unwrap();
    let refusal = registry().connect("evicting://host?allow_two_holders=restart").await.unwrap_err();
    assert_eq!(refusal.kind(), ErrorKind::InvalidConfig);
    assert!(refusal.to_string().ends_with("allow_two_holders=eviction"), "{refusal}");
}

#[tokio::test]
async fn locks_can_move_out_of_a_refused_store() {
    let registry = registry();
    let [refused, safe] = ["evicting://host?allow_two_holders=", "memory:safe"].map(|url| registry.parse(url).unwrap());
    registry.connect_backend(&refused).await.unwrap_err();
    StoreMove::prepare(&registry, &refused, &safe).await.unwrap();
}
