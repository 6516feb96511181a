//! Notes, as objects in the folder of the locks.

use crate::config::Provider;
use crate::object::path_of;
use crate::store::{ObjectRecordStore, READS_AT_ONCE, put_options};
use async_trait::async_trait;
use dlock_core::__private::{scan_one_by_one, with_texts};
use dlock_core::backend::{Note, NoteScan, NoteStore, SkippedTexts};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use object_store::UpdateVersion;
use object_store::path::Path;

/// The end of a note's name. A `+` in a key is escaped. At the start, the mark would be outside the rights for a
/// prefix.
const MARK: &str = "+note";
/// The first line of a note's object.
const HEADING: &str = "dlock note\n";

impl ObjectRecordStore {
    fn note_path(&self, name: &LockKey) -> Path {
        // This can't fail, because the path of a key is valid.
        Path::parse(format!("{}{MARK}", path_of(&self.inner.settings.folder, name))).unwrap_or_default()
    }
}

#[async_trait]
impl NoteStore for ObjectRecordStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let (Some(object), _) = self.get(&self.note_path(name), self.default_answer_by()).await? else {
            return Ok(None);
        };
        let text = object.content.strip_prefix(HEADING.as_bytes()).unwrap_or_default();
        let version =
            if self.inner.settings.provider == Provider::Gcs { object.version.version } else { object.version.e_tag };
        Note::decode(name, text, version.unwrap_or_default()).map(Some)
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let answer_by = self.default_answer_by();
        self.check_once(answer_by).await?;
        let path = self.note_path(name);
        // Each cloud uses only one of the two fields.
        let version = expected
            .map(|note| UpdateVersion { e_tag: Some(note.version.clone()), version: Some(note.version.clone()) });
        let send = |extensions| {
            self.inner.bucket.put_opts(
                &path,
                format!("{HEADING}{text}").into(),
                put_options(version.clone(), extensions),
            )
        };
        let reply = self.inner.requester.send(answer_by, send).await?;
        if reply.refusal().is_some_and(|refusal| refusal.is_conflict(expected.is_some())) {
            return Ok(false);
        }
        reply.into_output(&self.inner.bucket_description).map(|_| true)
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let this = self.clone();
        let pages = self.pages_of_keys(prefix, MARK).map_ok(move |page| {
            let this = this.clone();
            scan_one_by_one(page.into_iter().map(|(name, _)| name), skipped, READS_AT_ONCE, move |name| {
                let this = this.clone();
                async move { Ok(this.read_note(&name).await?.map(|note| note.text)) }
            })
        });
        pages.try_flatten().boxed()
    }
}
