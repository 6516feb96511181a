//! [`Sink`]: a server that checks tokens, and commits each batch with its offset.
//!
//! Each call of a shard's work opens a connection, and gets one line for each of its own:
//!
//! | request | response |
//! |---|---|
//! | `claim SHARD TOKEN NAME` | the shard's next offset |
//! | `begin` | `ok` |
//! | `commit OFFSET` | `ok` |
//!
//! The response to an old token is `stale`. The sink does not check the offset, so that a second owner would show.

use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};

#[derive(Clone, Debug, Default)]
pub(crate) struct Partition {
    token: u64,
    /// The replica with that token, as long as its work runs.
    pub(crate) owner: Option<String>,
    /// The offsets of the committed batches.
    pub(crate) batches: Vec<usize>,
}

#[derive(Default)]
pub(crate) struct Stored {
    pub(crate) partitions: BTreeMap<usize, Partition>,
    /// How many batches have begun, but were not committed.
    pub(crate) cut_off: usize,
    pub(crate) claims: usize,
    pub(crate) rejections: usize,
}

pub(crate) struct Sink {
    pub(crate) port: u16,
    stored: Arc<Mutex<Stored>>,
}

impl Sink {
    pub(crate) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let sink = Self { port: listener.local_addr().unwrap().port(), stored: Arc::default() };
        let stored = sink.stored.clone();
        std::thread::spawn(move || {
            for connection in listener.incoming().map_while(Result::ok) {
                let stored = stored.clone();
                std::thread::spawn(move || serve(&connection, &stored));
            }
        });
        sink
    }

    pub(crate) fn stored(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock().unwrap()
    }
}

fn serve(mut connection: &TcpStream, stored: &Mutex<Stored>) {
    let mut lines = BufReader::new(connection).lines().map_while(Result::ok);
    let Some(claim) = lines.next() else { return };
    let ["claim", shard, token, name] = claim.split(' ').collect::<Vec<_>>()[..] else { panic!("{claim}") };
    let shard: usize = shard.parse().unwrap();
    let token: u64 = token.parse().unwrap();
    let mut is_in_batch = false;
    for line in [claim.clone()].into_iter().chain(lines) {
        let Stored { partitions, claims, rejections, .. } = &mut *stored.lock().unwrap();
        let partition = partitions.entry(shard).or_default();
        let mut response = "ok".to_owned();
        if line == "begin" {
            is_in_batch = true;
        } else if token < partition.token {
            *rejections += 1;
            response = "stale".to_owned();
        } else if let Some(offset) = line.strip_prefix("commit ") {
            partition.batches.push(offset.parse().unwrap());
            is_in_batch = false;
        } else {
            *claims += 1;
            partition.token = token;
            partition.owner = Some(name.to_owned());
            response = partition.batches.last().map_or(0, |last| last + 1).to_string();
        }
        // The replica may have been killed.
        let _ = connection.write_all(format!("{response}\n").as_bytes());
    }
    let mut stored = stored.lock().unwrap();
    stored.cut_off += usize::from(is_in_batch);
    if let Some(partition) = stored.partitions.get_mut(&shard).filter(|partition| partition.token == token) {
        partition.owner = None;
    }
}
