//! Notes, as Leases without a holder.

use crate::lease::{LeaseObject, hashed_name};
use crate::store::KubeStore;
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::{Error, ErrorKind, LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use serde_json::json;
use std::future::ready;

/// The label of each note, and the annotation with its text.
const NOTE: &str = "dlock/note";
const NAME: &str = "dlock/note-name";

/// If the name of a lock's Lease begins like a hashed name, it has no dot.
fn lease_name(name: &LockKey) -> String {
    format!("{}.note", hashed_name(name.as_str()))
}

fn note_of(name: &LockKey, lease: &LeaseObject) -> Result<Note> {
    let metadata = &lease.0["metadata"];
    let (Some(text), Some(uid)) = (metadata["annotations"][NOTE].as_str(), metadata["uid"].as_str()) else {
        return Err(Error::new(
            ErrorKind::Corrupt,
            format!("the Lease of the note {name:?} has other data; delete it if nobody needs it"),
        ));
    };
    Ok(Note::new(text, format!("{uid} {}", lease.revision())))
}

#[async_trait]
impl NoteStore for KubeStore {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let (lease, _) = self.get(&lease_name(name), self.default_answer_by()).await?;
        lease.map(|lease| note_of(name, &lease)).transpose()
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let mut metadata = json!({ "name": lease_name(name), "labels": { NOTE: "" } });
        metadata["annotations"] = json!({ NAME: name.as_str(), NOTE: text });
        if let Some(note) = expected {
            let Some((uid, revision)) = note.version.split_once(' ') else { return Ok(false) };
            // Without the `uid`, the write would recreate a deleted Lease.
            metadata["uid"] = uid.into();
            metadata["resourceVersion"] = revision.into();
        }
        let lease = json!({ "apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata });
        Ok(self.put(&lease, self.default_answer_by()).await?.is_some())
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        let prefix = prefix.to_owned();
        let note = move |lease: LeaseObject| {
            let metadata = &lease.0["metadata"];
            let name =
                LockKey::new(metadata["annotations"][NAME].as_str().filter(|name| name.starts_with(&prefix))?).ok()?;
            (metadata["name"] == lease_name(&name)).then(|| note_of(&name, &lease).map(|note| (name, note.text)))
        };
        self.leases(NOTE).try_filter_map(move |(lease, _)| ready(note(lease).transpose())).boxed()
    }
}
