//! Older names that programs may still use.

use super::{ClockReading, RecordBackend, RecordStore};
use crate::Result;
use async_trait::async_trait;
use std::path::Path;

/// Use [`ClockReading`].
#[deprecated(note = "use `ClockReading`")]
pub type StoreReading = ClockReading;

/// The argument of [`RecordStore::hand_over`], which dlock does not call.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct HandOver {
    /// How the stored text must begin.
    pub before: String,
    /// What replaces this beginning.
    pub after: String,
}

impl HandOver {
    /// Creates a hand-over from its two texts.
    pub fn new(before: String, after: String) -> Self {
        Self { before, after }
    }
}

/// Gives a store's backend the function `new`. Not every store can have it, because `Memory::new` takes no store.
pub trait HasNew: RecordStore {}

impl<S: HasNew> RecordBackend<S> {
    #[doc(hidden)]
    #[deprecated(note = "use `with_store`")]
    pub fn new(store: S) -> Self {
        Self::with_store(store)
    }
}

/// Gives the backend of a store that is a file the function `open`.
#[async_trait]
pub trait HasOpen: RecordStore + Sized {
    /// Opens the file.
    async fn open_file(path: &Path) -> Result<Self>;
}

impl<S: HasOpen> RecordBackend<S> {
    #[doc(hidden)]
    #[deprecated(note = "use `connect`, or `with_store` and the store's own `open`")]
    pub fn open<P: AsRef<Path>>(path: P) -> impl Future<Output = Result<Self>> + Send + use<S, P> {
        let path = path.as_ref().to_owned();
        async move { S::open_file(&path).await.map(Self::with_store) }
    }
}
