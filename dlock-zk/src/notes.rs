//! [`Notes`]: one persistent node for each note. It is next to the locks' folders, so it needs the same rights.

use crate::clients::Clients;
use crate::error::from_zk;
use crate::folders::{create_root, latest_children};
use crate::names::folder;
use async_trait::async_trait;
use dlock_core::backend::{Note, NoteStore};
use dlock_core::{LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use zookeeper_client::{CreateMode, Error as Zk, MultiReadResult};

/// No lock has such a folder, because `%no` is not an escape.
const SUFFIX: &str = "%note";
/// The reply then stays below the servers' usual limit of 1 MB for a frame.
const READ_AT_ONCE: usize = 100;

#[derive(Clone)]
pub(crate) struct Notes(pub(crate) Arc<Clients>);

impl Notes {
    fn path(&self, name: &LockKey) -> String {
        folder(self.0.root(), name) + SUFFIX
    }

    async fn list(self, prefix: String) -> Result<Vec<Result<(LockKey, String)>>> {
        let client = self.0.spare().await?;
        let nodes = latest_children(&client, self.0.root()).await?;
        let mut names: Vec<_> =
            nodes.iter().filter_map(|node| LockKey::from_segment(node.strip_suffix(SUFFIX)?)).collect();
        names.retain(|name| name.as_str().starts_with(&prefix));
        let mut notes = Vec::new();
        for names in names.chunks(READ_AT_ONCE) {
            let mut reader = client.new_multi_reader();
            for name in names {
                reader.add_get_data(&self.path(name)).map_err(from_zk)?;
            }
            for (name, node) in names.iter().zip(reader.commit().await.map_err(from_zk)?) {
                match node {
                    MultiReadResult::Data { data, .. } => {
                        notes.push(Note::decode(name, &data, "").map(|note| (name.clone(), note.text)))
                    }
                    MultiReadResult::Error { err } if err != Zk::NoNode => notes.push(Err(from_zk(err))),
                    _ => {}
                }
            }
        }
        Ok(notes)
    }
}

#[async_trait]
impl NoteStore for Notes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        let client = self.0.spare().await?;
        let path = self.path(name);
        let (synced, node) = join(client.sync(&path), client.get_data(&path)).await;
        synced.map_err(from_zk)?;
        match node {
            Ok((data, stat)) => Note::decode(name, &data, stat.version.to_string()).map(Some),
            Err(Zk::NoNode) => Ok(None),
            Err(error) => Err(from_zk(error)),
        }
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        let Ok(version) = expected.map(|note| note.version.parse()).transpose() else { return Ok(false) };
        let client = self.0.spare().await?;
        let path = self.path(name);
        let options = self.0.settings.options(CreateMode::Persistent);
        loop {
            let written = match version {
                Some(version) => client.set_data(&path, text.as_bytes(), Some(version)).await.map(drop),
                None => client.create(&path, text.as_bytes(), &options).await.map(drop),
            };
            match written {
                Ok(()) => return Ok(true),
                Err(Zk::NoNode) if version.is_none() => create_root(&client, &self.0.settings).await?,
                Err(Zk::NoNode | Zk::NodeExists | Zk::BadVersion) => return Ok(false),
                Err(error) => return Err(from_zk(error)),
            }
        }
    }

    fn list_notes(&self, prefix: &str) -> BoxStream<'static, Result<(LockKey, String)>> {
        stream::once(self.clone().list(prefix.to_owned())).map_ok(stream::iter).try_flatten().boxed()
    }
}
