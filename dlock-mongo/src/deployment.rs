//! [`Deployment`]: sends commands to the primary, each within a time limit.
//!
//! All requests are plain commands. The driver never repeats those after a lost reply, and adds neither the concerns
//! nor the read preference of its client. So the program's own client is as safe as dlock's.

use crate::client::OwnClient;
use crate::error::{Failure, check_write, no_answer, shut_down, strange_reply};
use crate::settings::GRANULARITY;
use dlock_core::backend::locked;
use dlock_core::backend::record::{ClockReading, StoreTime};
use dlock_core::{Clock, Effect, Error, ErrorKind, Moment, Result};
use mongodb::Client;
use mongodb::bson::{Document, doc};
use mongodb::options::{ReadPreference, SelectionCriteria};
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::runtime::Handle;
use tokio::sync::watch;

/// A standalone server, a replica set or a sharded cluster.
pub(crate) struct Deployment {
    pub(crate) clock: Clock,
    pub(crate) op_timeout: Duration,
    /// Callers may poll a request outside the runtime, but the driver needs one.
    runtime: Handle,
    state: Mutex<State>,
    is_standalone: AtomicBool,
    /// Each request has a receiver for as long as it uses the driver.
    is_shut_down: watch::Sender<bool>,
}

struct State {
    source: Source,
    /// How often the client was replaced.
    generation: u64,
    /// When the first request since the last reply was sent.
    silent_since: Option<Moment>,
}

pub(crate) enum Source {
    Own(Box<OwnClient>),
    /// The program's client, which dlock neither replaces nor closes.
    Given(Client),
}

#[derive(Debug)]
pub(crate) struct Reply {
    pub(crate) body: Document,
    sent: Moment,
    received: Moment,
}

impl Reply {
    pub(crate) fn is_from_standalone(&self) -> bool {
        !self.body.contains_key("operationTime")
    }

    /// The documents of a cursor's batch.
    pub(crate) fn documents(&self) -> Result<impl Iterator<Item = &Document>> {
        let batch = self.body.get_document("cursor").and_then(|cursor| cursor.get_array("firstBatch"));
        Ok(batch.map_err(|_| strange_reply())?.iter().filter_map(|document| document.as_document()))
    }

    /// The server's time in a field of one of this reply's documents.
    pub(crate) fn reading(&self, document: &Document, field: &str) -> Result<ClockReading> {
        let millis = document.get_datetime(field).ok().and_then(|time| u64::try_from(time.timestamp_millis()).ok());
        let micros = millis.ok_or_else(strange_reply)?.saturating_mul(1_000);
        let Self { sent, received, .. } = *self;
        Ok(ClockReading { at: StoreTime(micros), granularity: GRANULARITY, unix_micros: micros, sent, received })
    }
}

impl Deployment {
    pub(crate) fn new(source: Source, op_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            clock: Clock::system(),
            op_timeout,
            runtime: Handle::current(),
            state: Mutex::new(State { source, generation: 0, silent_since: None }),
            is_standalone: AtomicBool::new(false),
            is_shut_down: watch::Sender::new(false),
        })
    }

    pub(crate) fn client(&self) -> Client {
        match &locked(&self.state).source {
            Source::Own(own) => own.client.clone(),
            Source::Given(client) => client.clone(),
        }
    }

    pub(crate) fn answer_by(&self) -> Moment {
        self.clock.now() + self.op_timeout
    }

    pub(crate) fn is_standalone(&self) -> bool {
        self.is_standalone.load(Ordering::Relaxed)
    }

    pub(crate) fn set_standalone(&self) {
        self.is_standalone.store(true, Ordering::Relaxed);
    }

    /// Asks the primary what it is. Without a primary, another member answers.
    pub(crate) async fn hello(self: &Arc<Self>, answer_by: Moment) -> Result<Reply> {
        let any = ReadPreference::PrimaryPreferred { options: None };
        let reply = self.send("admin", doc! { "hello": 1 }, any, answer_by).await;
        reply.map_err(|failure| failure.error.with_effect(Effect::NotApplied))
    }

    /// Runs a command that changes nothing, and whose result may be stale.
    pub(crate) async fn ask(
        self: &Arc<Self>,
        database: &str,
        command: Document,
        answer_by: Moment,
    ) -> Result<Reply, Failure> {
        let reply = self.send(database, command, ReadPreference::Primary, answer_by).await;
        reply.map_err(|Failure { code, error }| Failure { code, error: error.with_effect(Effect::NotApplied) })
    }

    /// Runs a query that sees all confirmed writes. With any weaker concern, a primary that is cut off would report a
    /// held lock as free.
    pub(crate) async fn read(
        self: &Arc<Self>,
        database: &str,
        mut command: Document,
        answer_by: Moment,
    ) -> Result<Reply, Failure> {
        let is_standalone = self.is_standalone();
        command.insert("readConcern", doc! { "level": if is_standalone { "local" } else { "linearizable" } });
        command.insert("maxTimeMS", self.server_limit(answer_by));
        let reply = self.ask(database, command, answer_by).await?;
        self.check_kind(is_standalone, &reply).map_err(|error| error.with_effect(Effect::NotApplied))?;
        Ok(reply)
    }

    /// Runs a write that survives a crash and a failover.
    pub(crate) async fn write(
        self: &Arc<Self>,
        database: &str,
        command: Document,
        answer_by: Moment,
    ) -> Result<Reply, Failure> {
        self.write_each(database, command, &[], answer_by).await
    }

    /// Like [`write`](Self::write), but single statements may fail with the `expected` codes.
    pub(crate) async fn write_each(
        self: &Arc<Self>,
        database: &str,
        mut command: Document,
        expected: &[i32],
        answer_by: Moment,
    ) -> Result<Reply, Failure> {
        let is_standalone = self.is_standalone();
        let limit = self.server_limit(answer_by);
        // With `majority`, a standalone server confirms a write before it is in the journal, in spite of `j`.
        let concern = if is_standalone {
            doc! { "w": 1, "j": true }
        } else {
            doc! { "w": "majority", "j": true, "wtimeout": limit }
        };
        command.insert("writeConcern", concern);
        command.insert("maxTimeMS", limit);
        let reply = self.send(database, command, ReadPreference::Primary, answer_by).await?;
        check_write(&reply.body, expected)?;
        self.check_kind(is_standalone, &reply)?;
        Ok(reply)
    }

    /// Fails if a request had the concerns for a standalone server, but the server has joined a replica set since.
    fn check_kind(&self, was_standalone: bool, reply: &Reply) -> Result<()> {
        if was_standalone && !reply.is_from_standalone() {
            self.is_standalone.store(false, Ordering::Relaxed);
            let error = Error::new(ErrorKind::Unavailable, "the server has joined a replica set; try again");
            return Err(error.with_effect(Effect::Unknown));
        }
        Ok(())
    }

    /// The server gives up shortly before the client does, in milliseconds. The connection then stays usable.
    fn server_limit(&self, answer_by: Moment) -> i32 {
        let left = answer_by.since(self.clock.now()) / 10 * 9;
        i32::try_from(left.as_millis()).unwrap_or(i32::MAX).max(1)
    }

    /// Sends the command in a task, so that a caller that gives up does not cost a connection. At `answer_by`, the task
    /// drops the command, and the driver then closes its connection. So a hanging server can't fill the pool.
    async fn send(
        self: &Arc<Self>,
        database: &str,
        command: Document,
        preference: ReadPreference,
        answer_by: Moment,
    ) -> Result<Reply, Failure> {
        let this = self.clone();
        let generation = locked(&self.state).generation;
        let database = self.client().database(database);
        let mut is_shut_down = self.is_shut_down.subscribe();
        let task = self.runtime.spawn(async move {
            let sent = this.clock.now();
            locked(&this.state).silent_since.get_or_insert(sent);
            let command = database.run_command(command).selection_criteria(SelectionCriteria::from(preference));
            let reply = tokio::select! {
                biased;
                _ = is_shut_down.wait_for(|is_shut_down| *is_shut_down) => return Err(shut_down().into()),
                reply = this.clock.timeout_at(answer_by, command.into_future()) => reply,
            };
            let result = match reply {
                Some(Ok(body)) => Ok(Reply { body, sent, received: this.clock.now() }),
                Some(Err(error)) => Err(Failure::from(error)),
                None => Err(no_answer().into()),
            };
            this.observe(generation, sent, result.as_ref().err());
            result
        });
        match self.clock.timeout_at(answer_by, task).await {
            Some(Ok(result)) => result,
            Some(Err(error)) => {
                let kind = if error.is_cancelled() { ErrorKind::Closed } else { ErrorKind::Unexpected };
                let failed = Error::new(kind, "the task of the request has ended").with_source(error.to_string());
                Err(failed.with_effect(Effect::Unknown).into())
            }
            None => Err(no_answer().into()),
        }
    }

    /// Replaces a client that has an old password, lacks an API version, or gets no replies. The driver would try its
    /// dead connections one by one, and waits for a handshake without a time limit.
    fn observe(&self, generation: u64, sent: Moment, failure: Option<&Failure>) {
        let mut state = locked(&self.state);
        // The requests of an earlier client say nothing about the present one.
        if state.generation != generation {
            return;
        }
        if failure.is_none_or(|failure| failure.code.is_some()) {
            state.silent_since = None;
        }
        let (Some(Failure { code, error }), Source::Own(own)) = (failure, &state.source) else { return };
        // A server that has answered during this request is only slow, and a new client would first have to connect
        // (rule K1).
        let is_silent = state
            .silent_since
            .is_some_and(|since| since <= sent && self.clock.now().since(since) >= self.op_timeout / 2);
        let is_useless = match error.kind() {
            _ if own.lacks_api_version(*code) => true,
            ErrorKind::Unauthorized if code.is_none() => own.has_old_password(),
            ErrorKind::Unavailable => is_silent,
            _ => false,
        };
        if is_useless {
            match own.successor(*code) {
                Ok(own) => {
                    *state =
                        State { source: Source::Own(Box::new(own)), generation: generation + 1, silent_since: None }
                }
                Err(error) => tracing::warn!(error = %error.chain(), "could not replace the MongoDB client"),
            }
        }
    }

    /// Ends the sessions and the connections of dlock's own client.
    pub(crate) async fn close(&self, answer_by: Moment) {
        let client = self.client();
        // A request that fails from now on must not start another client.
        let source = std::mem::replace(&mut locked(&self.state).source, Source::Given(client.clone()));
        if matches!(source, Source::Given(_)) {
            return;
        }
        let clock = self.clock.clone();
        let requests = self.is_shut_down.clone();
        requests.send_replace(true);
        let task = self.runtime.spawn(async move {
            // The driver panics if a request asks for a connection during the shutdown.
            requests.closed().await;
            clock.timeout_at(answer_by, client.shutdown().immediate(true).into_future()).await;
        });
        self.clock.timeout_at(answer_by, task).await;
    }
}

/// The driver's client would print its options.
impl fmt::Debug for Deployment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Deployment").field("is_standalone", &self.is_standalone).finish_non_exhaustive()
    }
}
