//! Restarts the counter that numbers the nodes of a lock's folder (rule Q5).

use crate::error::from_zk;
use dlock_core::{Effect, Error, ErrorKind, Result};
use zookeeper_client::{Acls, Client, CreateMode, Error as Zk};

/// Replaces an empty folder by a new one with the same data and permissions.
///
/// The new folder is persistent. A client can't see whether the old one was a container, and kazoo needs a persistent
/// one.
pub(crate) async fn restart_counter(client: &Client, folder: &str) -> Result<()> {
    let replace = async {
        let (acls, _) = client.get_acl(folder).await?;
        let (data, _) = client.get_data(folder).await?;
        let mut transaction = client.new_multi_writer();
        transaction.add_delete(folder, None)?;
        transaction.add_create(folder, &data, &CreateMode::Persistent.with_acls(Acls::new(&acls)))?;
        transaction.commit().await.map_err(Zk::from)
    };
    let used_up = |kind, advice: &str| {
        Err(Error::new(kind, format!("the counter of the node {folder} has reached its end; {advice}")))
    };
    match replace.await {
        Ok(_) | Err(Zk::NoNode) => Ok(()),
        Err(Zk::NotEmpty) => used_up(ErrorKind::Unavailable, "it starts again as soon as the node has no children"),
        Err(Zk::NoAuth) => used_up(ErrorKind::Unauthorized, "delete the node while it has no children"),
        Err(error) => Err(from_zk(error).with_effect(Effect::NotApplied)),
    }
}

#[cfg(test)]
mod tests {
    use dlock_core::{ErrorKind, Registry};
    use dlock_fixtures::ZooKeeperServer;

    /// A server snapshot in which the counter of `/dlock/busy` has this value.
    fn snapshot(counter: i32) -> Vec<u8> {
        let text = |text: &str| [&u32::try_from(text.len()).unwrap().to_be_bytes(), text.as_bytes()].concat();
        // The header, no sessions and no ACLs.
        let mut bytes = [&b"ZKSN"[..], &2_i32.to_be_bytes(), &(-1_i64).to_be_bytes(), &[0; 8]].concat();
        for (path, counter) in [("", 2), ("/zookeeper", 0), ("/dlock", 1), ("/dlock/busy", counter)] {
            // No data, the open ACL, and a `Stat` in which only `cversion` is set.
            bytes.extend(
                [&text(path)[..], &[0; 4], &(-1_i64).to_be_bytes(), &[0; 36], &counter.to_be_bytes(), &[0; 20]]
                    .concat(),
            );
        }
        bytes.extend(text("/"));
        let adler = |(low, high): (u64, u64), byte: &u8| {
            let low = (low + u64::from(*byte)) % 65_521;
            (low, (high + low) % 65_521)
        };
        let (low, high) = bytes.iter().fold((1, 0), adler);
        [bytes, (high << 16 | low).to_be_bytes().to_vec(), text("/")].concat()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn lock_has_one_holder_when_its_counter_reaches_the_end() {
        let mut server = ZooKeeperServer::start();
        server.restore(&snapshot(i32::MAX - 1));
        let locks =
            Registry::new().with(crate::driver()).connect(&format!("{}?op_timeout=1s", server.url())).await.unwrap();
        let last = locks.lock("busy").acquire().await.unwrap();
        let error = locks.lock("busy").try_acquire().await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unavailable && error.to_string().contains("reached its end"), "{error}");
        let mut token = last.token();
        last.release().await.unwrap();
        for _ in 0..10 {
            let guard = locks.lock("busy").acquire().await.unwrap();
            assert!(guard.token() > std::mem::replace(&mut token, guard.token()));
            assert!(locks.lock("busy").try_acquire().await.unwrap().is_none(), "two holders");
            guard.release().await.unwrap();
        }
    }
}
