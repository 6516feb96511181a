//! [`Notes`]: one persistent node for each note. It is next to the locks' folders, so it needs the same rights.

use crate::clients::Clients;
use crate::error::from_zk;
use crate::folders::{create_root, latest_children};
use crate::names::folder;
use async_trait::async_trait;
use dlock_core::__private::{scan_in_parts, with_texts};
use dlock_core::backend::{Note, NoteScan, NoteStore, SkippedTexts};
use dlock_core::{Error, LockKey, Result};
use futures_core::stream::BoxStream;
use futures_util::future::join;
use futures_util::{StreamExt, TryStreamExt, stream};
use std::sync::Arc;
use zookeeper_client::{CreateMode, Error as Zk, MultiReadResult};

/// No lock has such a folder, because `%no` is not an escape.
const SUFFIX: &str = "%note";
/// The reply then stays below the servers' usual limit of 1 MB for a frame.
const PART: usize = 100;
const PARTS_AT_ONCE: usize = 4;

#[derive(Clone)]
pub(crate) struct Notes(pub(crate) Arc<Clients>);

impl Notes {
    fn path(&self, name: &LockKey) -> String {
        folder(self.0.root(), name) + SUFFIX
    }

    async fn names(&self, prefix: &str) -> Result<Vec<LockKey>> {
        let nodes = latest_children(&*self.0.spare().await?, self.0.root()).await?;
        let names = nodes.iter().filter_map(|node| LockKey::from_segment(node.strip_suffix(SUFFIX)?));
        Ok(names.filter(|name| name.as_str().starts_with(prefix)).collect())
    }

    async fn read_part(self, names: Vec<LockKey>) -> Result<Vec<Result<(LockKey, String)>>> {
        let client = self.0.spare().await?;
        let mut reader = client.new_multi_reader();
        for name in &names {
            reader.add_get_data(&self.path(name)).map_err(from_zk)?;
        }
        // The session may be newer than the list of names, and its server may lag.
        let (synced, nodes) = join(client.sync(self.0.root()), async move { reader.commit().await }).await;
        synced.map_err(from_zk)?;
        let note = |(name, node): (LockKey, _)| match node {
            MultiReadResult::Data { data, .. } => Some(Note::decode(&name, &data, "").map(|note| (name, note.text))),
            MultiReadResult::Error { err } if err != Zk::NoNode => Some(Err(from_zk(err))),
            _ => None,
        };
        Ok(names.into_iter().zip(nodes.map_err(from_zk)?).filter_map(note).collect())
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
        let client = self.0.spare_for_writing().await?;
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
        with_texts(self.scan_notes(prefix, SkippedTexts::None))
    }

    fn scan_notes(&self, prefix: &str, skipped: SkippedTexts) -> NoteScan {
        let this = self.clone();
        let prefix = prefix.to_owned();
        let scan = async move {
            let names = this.names(&prefix).await?;
            let (unread, needed): (_, Vec<_>) = names.into_iter().partition(|name| skipped.includes(name));
            let parts: Vec<_> = needed.chunks(PART).map(|names| this.clone().read_part(names.to_vec())).collect();
            Ok::<_, Error>(scan_in_parts(unread, parts.into_iter(), PARTS_AT_ONCE))
        };
        stream::once(scan).try_flatten().boxed()
    }
}
