//! The fenced resource: a process that stores a number for each key.
//!
//! A worker reads the number, works for a while, and writes the number plus one. The resource checks the fencing tokens
//! of both requests with [`dlocks::fence::Gate`]. Requests and responses are JSON objects, one per line.

use crate::history::{AcquisitionId, Mode, Recorder, ResourceRecord, Timed};
use dlocks::FencingToken;
use dlocks::fence::Gate;
use serde::{Deserialize, Serialize};
use std::collections::HashMap;
use std::io::{BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};

/// A request to read or to write a value.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Request {
    /// The id of the attempt in which the sender acquired the lock.
    pub id: AcquisitionId,
    /// The key that identifies both the lock and the value.
    pub key: String,
    /// The mode in which the sender holds the lock.
    pub mode: Mode,
    /// The sender's fencing token.
    pub token: u64,
    /// The sender's `fence_floor`.
    pub floor: Option<u64>,
    /// For a write, the value that the sender read immediately before writing. `None` for a read.
    pub base: Option<u64>,
}

/// The response to a [`Request`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Response {
    /// Whether the fence accepted the request.
    pub accepted: bool,
    /// The value after the resource has handled the request.
    pub value: u64,
}

#[derive(Debug)]
struct Resource {
    checks_tokens: bool,
    recorder: Recorder,
    /// The fence and the value for each key.
    values: Mutex<HashMap<String, (Gate, u64)>>,
}

/// Prints the port of the resource, and serves requests until standard input ends.
///
/// # Errors
/// Fails if the process can't listen on a port or write its history.
pub fn serve(folder: &Path, checks_tokens: bool) -> std::io::Result<()> {
    let recorder = Recorder::open(&folder.join("resource.jsonl"))?;
    let resource = Arc::new(Resource { checks_tokens, recorder, values: Mutex::default() });
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    writeln!(std::io::stdout(), "{}", listener.local_addr()?.port())?;
    std::thread::spawn(|| {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        std::process::exit(0);
    });
    for stream in listener.incoming() {
        let stream = stream?;
        let resource = resource.clone();
        stream.set_nodelay(true)?;
        std::thread::spawn(move || resource.serve_connection(&stream));
    }
    Ok(())
}

impl Resource {
    fn serve_connection(&self, mut stream: &TcpStream) {
        for line in BufReader::new(stream).lines().map_while(Result::ok) {
            // A killed worker may leave an incomplete line.
            let Ok(request) = serde_json::from_str(&line) else { return };
            let mut response = serde_json::to_vec(&self.handle(request)).expect("a response is JSON");
            response.push(b'\n');
            if stream.write_all(&response).is_err() {
                return;
            }
        }
    }

    fn handle(&self, request: Request) -> Response {
        let mut values = self.values.lock().unwrap_or_else(PoisonError::into_inner);
        let (gate, value) = values.entry(request.key.clone()).or_default();
        let admitted = match (request.mode, request.floor) {
            (Mode::Exclusive, _) => gate.admit(FencingToken(request.token)).is_ok(),
            (_, Some(floor)) => gate.admit_shared(FencingToken(floor)).is_ok(),
            // Without the token of the last exclusive holder, the fence can't tell whether a reader is stale.
            (_, None) => true,
        };
        let accepted = admitted || !self.checks_tokens;
        let previous = *value;
        if let (Some(base), true) = (request.base, accepted) {
            *value = base + 1;
        }
        let Request { id, key, mode, token, floor, base } = request;
        let record = ResourceRecord { id, key, mode, token, floor, base, value: previous, accepted };
        // Record the request while `values` is locked, so that the history has the correct order.
        self.recorder.record(&Timed::now(record));
        Response { accepted, value: *value }
    }
}
