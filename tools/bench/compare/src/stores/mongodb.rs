//! On MongoDB, the benchmark compares dlock with distributed-lock. Both wait until a majority has each write in its
//! journal.

use crate::closures::subject;
use crate::harness::{Rival, Rivals};
use crate::setup::plain_url;
use async_trait::async_trait;
use distributed_lock_core::{DistributedLock, LockHandle};
use distributed_lock_mongo::MongoDistributedLock;
use dlock_bench::{RequestCounter, Result, RunningCount, Subject};
use mongodb::Client;
use mongodb::bson::doc;

/// The commands with which the locks read, write and wait.
const COMMANDS: [&str; 4] = ["aggregate", "delete", "findAndModify", "getMore"];

pub(crate) const RIVALS: Rivals = Rivals {
    store: "MongoDB",
    one_key: &[USUAL_LOCK],
    many_keys: &[USUAL_LOCK],
    short_holds: &[USUAL_LOCK],
    in_overview: 1,
};

const USUAL_LOCK: Rival =
    Rival::rust("distributed-lock", |url, _| Box::new(distributed_lock(plain_url(url).to_owned())));

/// Without `directConnection`, the client would find the server's own address, and bypass a relay.
async fn connect(url: &str) -> Result<Client> {
    let client = Client::with_uri_str(format!("{url}?directConnection=true&w=majority&journal=true")).await?;
    client.database("admin").run_command(doc! { "ping": 1 }).await?;
    Ok(client)
}

fn distributed_lock(url: String) -> impl Subject {
    subject(move || {
        let url = url.clone();
        async move {
            let database = connect(&url).await?.default_database().ok_or("the URL names no database")?;
            Ok(move |key: String| {
                let lock = MongoDistributedLock::new(key, database.clone(), None, None);
                async move {
                    let handle = lock.acquire(None).await?;
                    Ok(async move { Ok(handle.release().await?) })
                }
            })
        }
    })
}

/// Counts commands with the server's own statistics.
pub(super) struct Commands(pub(super) String);
/// A client, and the server's count at the start of the measurement.
struct CommandsBefore(Client, i64);

async fn count(client: &Client) -> Result<i64> {
    let status = client.database("admin").run_command(doc! { "serverStatus": 1 }).await?;
    let commands = status.get_document("metrics")?.get_document("commands")?;
    COMMANDS.iter().map(|name| Ok(commands.get_document(name)?.get_i64("total")?)).sum()
}

#[async_trait]
impl RequestCounter for Commands {
    async fn start(&self) -> Result<Box<dyn RunningCount>> {
        let client = connect(&self.0).await?;
        let before = count(&client).await?;
        Ok(Box::new(CommandsBefore(client, before)))
    }
}

#[async_trait]
impl RunningCount for CommandsBefore {
    async fn stop(self: Box<Self>) -> Result<u64> {
        Ok(u64::try_from(count(&self.0).await? - self.1)?)
    }
}
