//! [`Deletion`]: the deletions of nodes that gather share one transaction (rule Q3).

use crate::error::from_zk;
use dlock_core::__private::{Batchable, Batcher};
use dlock_core::{Clock, Moment, Result};
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;
use zookeeper_client::{Client, Error as Zk, MultiWriteError};

/// Even with the longest keys, such a request stays far below the server's limit of 1 MB.
const MOST_DELETIONS: usize = 100;

/// All deletions of one batcher must have the same client.
pub(crate) fn batcher() -> Batcher<(), Deletion> {
    Batcher::new(&Arc::new(()), Clock::system(), |()| MOST_DELETIONS)
}

/// The batcher does not own the client, because that would keep the session alive.
pub(crate) struct Deletion {
    pub(crate) client: Arc<Client>,
    pub(crate) path: String,
}

impl Batchable<()> for Deletion {
    /// Whether the node existed.
    type Reply = bool;

    /// A connection carries any number of requests at once. Over a long line, a longer wait would only add to the round
    /// trip.
    const LONGEST_PATIENCE: Duration = Duration::from_millis(5);

    /// `dlock-core` drops a call that takes too long.
    fn answer_by(&self) -> Moment {
        Moment::MAX
    }

    async fn send((): &(), deletions: Vec<Self>) -> Vec<Result<bool>> {
        let paths: Vec<_> = deletions.iter().map(|deletion| deletion.path.as_str()).collect();
        delete_all(&deletions[0].client, &paths).await.into_iter().map(has_deleted).collect()
    }
}

/// Deletes nodes in one transaction. If the server refuses one of them, each goes alone, and gets its own result.
pub(crate) async fn delete_all(client: &Client, paths: &[&str]) -> Vec<Result<(), Zk>> {
    if paths.len() > 1 {
        match delete_together(client, paths).await {
            Err(MultiWriteError::OperationFailed { .. }) => {}
            deleted => return vec![deleted.map_err(Zk::from); paths.len()],
        }
    }
    join_all(paths.iter().map(|path| client.delete(path, None))).await
}

async fn delete_together(client: &Client, paths: &[&str]) -> Result<(), MultiWriteError> {
    let mut transaction = client.new_multi_writer();
    for (index, path) in paths.iter().enumerate() {
        transaction.add_delete(path, None).map_err(|source| MultiWriteError::OperationFailed { index, source })?;
    }
    transaction.commit().await.map(drop)
}

/// Turns the result of a deletion into whether the node existed.
pub(crate) fn has_deleted(result: Result<(), Zk>) -> Result<bool> {
    match result {
        Ok(()) => Ok(true),
        Err(Zk::NoNode) => Ok(false),
        Err(error) => Err(from_zk(error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_fixtures::ZooKeeperServer;
    use zookeeper_client::{Acls, CreateMode};

    #[tokio::test]
    async fn nodes_share_a_transaction_and_a_refused_one_fails_alone() {
        let server = ZooKeeperServer::start();
        let client = Client::connect(&format!("127.0.0.1:{}", server.port())).await.unwrap();
        for path in ["/a/node", "/b/node", "/full/node"] {
            client.mkdir(path, &CreateMode::Persistent.with_acls(Acls::anyone_all())).await.unwrap();
        }
        let last_change = async |folder| client.check_stat(folder).await.unwrap().map(|stat| stat.pzxid);
        assert_eq!(delete_all(&client, &["/a/node", "/b/node"]).await, [Ok(()), Ok(())]);
        assert_eq!(last_change("/a").await.unwrap(), last_change("/b").await.unwrap());

        let deleted = delete_all(&client, &["/a", "/a/node", "/full", "/b"]).await;
        assert_eq!(deleted, [Ok(()), Err(Zk::NoNode), Err(Zk::NotEmpty), Ok(())]);
        assert_eq!((last_change("/a").await, last_change("/b").await), (None, None));
        assert!(last_change("/full/node").await.is_some());
    }
}
