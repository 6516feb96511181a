//! Notes. In the stored format, a note's item also has the version and the record of a free lock.

use crate::item::{Item, NOTE_MARK, VERSION, text, to_item};
use crate::schema::KEY;
use crate::store::DynamoStore;
use async_trait::async_trait;
use aws_sdk_dynamodb::types::AttributeValue;
use dlock_core::backend::record::Record;
use dlock_core::backend::{Note, NoteStore, NoteSwap, random_id};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use std::future::ready;

const NOTE: &str = "note";

fn note_of(name: &LockKey, item: &Item) -> Result<Note> {
    Note::decode(name, text(item, NOTE).unwrap_or_default().as_bytes(), text(item, VERSION)?)
}

#[async_trait]
impl NoteStore for DynamoStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let (item, _) = self.get(&format!("{name}{NOTE_MARK}"), self.default_answer_by()).await?;
        item.map(|item| note_of(name, &item)).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        Ok(self.swap_note_versioned(name, expected, text).await?.is_written())
    }

    async fn swap_note_versioned(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<NoteSwap> {
        let mut item = to_item(&LockKey::new(format!("{name}{NOTE_MARK}"))?, random_id(), &Record::default());
        item.insert(NOTE.to_owned(), AttributeValue::S(text.to_owned()));
        let expected = expected.map(|note| (AttributeValue::S(note.version.clone()), 0));
        let put = self.put(|| item.clone(), expected, self.default_answer_by()).await?;
        let version = crate::item::text(&item, VERSION).ok().map(str::to_owned);
        Ok(NoteSwap::new(put.into_met(&self.inner.settings.table)?, version))
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let items = self.items(prefix);
        let prefix = prefix.to_owned();
        let note = move |item: Item| {
            let name = text(&item, KEY).ok()?.strip_suffix(NOTE_MARK).filter(|name| name.starts_with(&prefix))?;
            let name = LockKey::new(name).ok()?;
            Some(note_of(&name, &item).map(|note| (name, note.text)))
        };
        items.try_filter_map(move |(item, _)| ready(note(item).transpose())).boxed()
    }
}
