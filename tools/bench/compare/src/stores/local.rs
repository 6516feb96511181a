//! On one machine, the benchmark compares dlock with a minimal lock that inserts and deletes a row in SQLite, and with `flock`.

use crate::closures::subject;
use crate::setup::Setup;
use dlock_bench::{Result, Role, Subject};
use rusqlite::Connection;
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

const SETUP: &str = "PRAGMA journal_mode = wal; PRAGMA synchronous = normal; \
    CREATE TABLE IF NOT EXISTS locks (key TEXT PRIMARY KEY) WITHOUT ROWID";

pub(crate) fn add_subjects(setup: &mut Setup) {
    let path = format!("{}-raw", setup.plain_url().trim_start_matches("local:"));
    let note = "blocks the calling thread; no fencing tokens, and a crashed holder keeps its lock";
    setup.add_pair_baselines("raw insert + delete", note, || pairs(path.clone()));
    setup.add(
        "flock",
        Role::Peer,
        "blocks a thread for each waiting task; has no TTL, order or fencing token",
        flock(path),
    );
}

fn flock(path: String) -> impl Subject {
    subject(move || {
        let folder = PathBuf::from(format!("{path}-flock"));
        async move {
            std::fs::create_dir_all(&folder)?;
            Ok(move |key: String| {
                let file = File::options().append(true).create(true).open(folder.join(key));
                async move {
                    let mut file = file?;
                    if file.try_lock().is_err() {
                        file = tokio::task::spawn_blocking(move || file.lock().map(|()| file)).await??;
                    }
                    tokio::task::coop::consume_budget().await;
                    Ok(async move { Ok(file.unlock()?) })
                }
            })
        }
    })
}

fn pairs(path: String) -> impl Subject {
    subject(move || {
        let path = path.clone();
        async move {
            let connection = Connection::open(path)?;
            connection.execute_batch(SETUP)?;
            let connection = Arc::new(Mutex::new(connection));
            Ok(move |key: String| {
                let connection = connection.clone();
                async move {
                    execute(&connection, "INSERT INTO locks VALUES (?)", &key)?;
                    // Let the other tasks run, because the statements never yield.
                    tokio::task::coop::consume_budget().await;
                    Ok(async move { execute(&connection, "DELETE FROM locks WHERE key = ?", &key) })
                }
            })
        }
    })
}

fn execute(connection: &Mutex<Connection>, statement: &str, key: &str) -> Result<()> {
    connection.lock().expect("no task panicked").prepare_cached(statement)?.execute([key])?;
    Ok(())
}
