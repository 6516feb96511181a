//! Finds out why the servers give the client no connection. The driver reports each cause like a wrong address.

use crate::probe::probe;
use dlock_core::backend::Host;
use dlock_core::{Error, ErrorKind};

/// The source of the errors that pass when the servers have elected a leader.
#[derive(Debug)]
struct NoLeader;

impl std::fmt::Display for NoLeader {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the ZooKeeper servers have no leader")
    }
}

impl std::error::Error for NoLeader {}

pub(crate) fn is_no_leader(error: &Error) -> bool {
    std::error::Error::source(error).is_some_and(|source| source.is::<NoLeader>())
}

/// Asks the servers for their state. Returns `None` if none answers in time, as on a port with TLS.
pub(crate) async fn ask_why(hosts: &[Host]) -> Option<Error> {
    let states: Vec<_> = probe(hosts).await.into_iter().flatten().collect();
    let says = |words: &str| states.iter().any(|state| state.contains(words));
    let unavailable = |message: &'static str| Error::new(ErrorKind::Unavailable, message);
    if says("Mode: read-only") {
        Some(unavailable(crate::error::READ_ONLY).with_source(NoLeader))
    } else if says("not currently serving") {
        let message =
            "the ZooKeeper servers have no leader; check that most of them are running and can reach each other";
        Some(unavailable(message).with_source(NoLeader))
    } else if says("Mode: ") {
        Some(unavailable(
            "the servers are running, but gave this client no session in time; if their disks or the network are \
             slow, raise op_timeout and the TTL",
        ))
    } else {
        None
    }
}
