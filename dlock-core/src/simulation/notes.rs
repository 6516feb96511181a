//! [`Notes`]: the notes of either store.

use super::network::Link;
use crate::backend::{Note, NoteStore};
use crate::{LockKey, Result, locked};
use async_trait::async_trait;
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

pub(super) type Texts = Arc<Mutex<BTreeMap<LockKey, String>>>;

#[derive(Clone, Debug)]
pub(super) struct Notes {
    pub(super) link: Link,
    pub(super) texts: Texts,
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let texts = self.texts.clone();
        let name = name.clone();
        self.link.read(move || locked(&texts).get(&name).map(|text| Note::new(text, ""))).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let texts = self.texts.clone();
        let name = name.clone();
        let expected = expected.map(|note| note.text.clone());
        let text = text.to_owned();
        let swap = move || {
            let mut texts = locked(&texts);
            (texts.get(&name) == expected.as_ref()).then(|| texts.insert(name, text)).is_some()
        };
        self.link.write(swap).await
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let Self { link, texts } = self.clone();
        let prefix = prefix.to_owned();
        let list = move || {
            let all = locked(&texts).clone();
            stream::iter(all.into_iter().filter(move |(name, _)| name.as_str().starts_with(&prefix)).map(Ok))
        };
        stream::once(async move { link.read(list).await }).try_flatten().boxed()
    }
}
