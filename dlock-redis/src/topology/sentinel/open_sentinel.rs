//! [`OpenSentinel`]: a connection to one Sentinel, and the questions that make up its report.

use super::ASK_AGAIN;
use super::reports::Report;
use crate::connection::dialer::Dialer;
use crate::connection::socket::Socket;
use crate::error::from_redis;
use crate::protocol::server_info::{Hello, ServerMode};
use crate::topology::address::Address;
use dlock_core::{Error, ErrorKind, Moment, Result};
use redis::{FromRedisValue, PushInfo, PushKind, RedisResult};
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;

/// What a Sentinel knows about one server.
type Fields = HashMap<String, String>;

pub(super) struct OpenSentinel {
    questions: Questions,
    pub(super) report: Report,
    /// When the client last asked all questions.
    asked_all: Moment,
    /// Whether a call has waited for an answer since then, as while a replica is missing.
    was_polled: bool,
}

struct Questions {
    socket: Socket,
    address: Address,
    service: String,
}

impl OpenSentinel {
    /// `news` is notified when the Sentinel announces a failover.
    pub(super) async fn open(
        dialer: &Dialer,
        address: &Address,
        service: &str,
        news: Arc<Notify>,
        now: Moment,
    ) -> Result<Self> {
        let on_push = move |push: PushInfo| {
            if push.kind == PushKind::Message {
                news.notify_one();
            }
        };
        let socket = dialer.dial(address, on_push).await.map_err(|error| match error.kind() {
            ErrorKind::Unauthorized => {
                let message = "the Sentinel rejected the credentials; set sentinel_password, and sentinel_username if \
                               it has users";
                Error::new(ErrorKind::Unauthorized, message)
            }
            _ => error,
        })?;
        let connection = socket.connection.clone();
        let mut first = connection.clone();
        let mut second = connection.clone();
        let questions = Questions { socket, address: address.clone(), service: service.to_owned() };
        let (server, id, _, _, report) = tokio::join!(
            Hello::ask(connection.clone()),
            // The id can't change while the connection lasts.
            async { redis::cmd("SENTINEL").arg("MYID").query_async(&mut connection.clone()).await },
            first.subscribe("+switch-master"),
            // The Sentinel that runs a failover announces the switch only after it has turned all replicas around.
            second.subscribe("+promoted-slave"),
            questions.ask_all(true),
        );
        if server.map_err(from_redis)?.mode != ServerMode::Sentinel {
            let message =
                "the server is not a Sentinel; use the Sentinels' addresses (usually port 26379), or write redis://";
            return Err(Error::invalid_config(message));
        }
        let report = report?;
        Ok(Self { questions, report: Report { id: if_allowed(id)?, ..report }, asked_all: now, was_polled: false })
    }

    /// Brings the report up to date. `is_polled` says that a call waits for it. Each grant may do that, so one question
    /// is then enough if it shows no change.
    pub(super) async fn ask_again(&mut self, now: Moment, is_polled: bool) -> Result<()> {
        self.was_polled |= is_polled;
        if is_polled
            && now < self.asked_all + ASK_AGAIN
            && self.report.epoch.is_some()
            && let Ok(state) = self.questions.query("MASTER").await
            && self.is_unchanged(&state)
        {
            self.report.silence = silence(&state);
            return Ok(());
        }
        let report = self.questions.ask_all(self.was_polled || !self.report.down_replicas.is_empty()).await?;
        self.report = Report { id: self.report.id.take(), ..report };
        self.asked_all = now;
        self.was_polled = false;
        Ok(())
    }

    fn is_unchanged(&self, state: &Fields) -> bool {
        let report = &self.report;
        let peers = field(state, "num-other-sentinels").parse().ok();
        field(state, "flags") == "master"
            && !report.is_failing_over
            && report.epoch == field(state, "config-epoch").parse().ok()
            && report.replicas == field(state, "num-slaves").parse().ok()
            && report.peers.as_ref().is_none_or(|known| Some(known.len()) == peers)
            && self.questions.address_in(state).as_ref() == Some(&report.primary)
    }
}

impl Questions {
    /// Returns a report without the Sentinel's id.
    async fn ask_all(&self, with_replicas: bool) -> Result<Report> {
        // The epoch comes first, so that a new epoch never gets an old address. During a failover, the address in the
        // reply to `MASTER` is still the old one.
        let (state, primary, peers, replicas) = tokio::join!(
            biased;
            self.query::<Fields>("MASTER"),
            self.query::<Option<(String, u16)>>("GET-MASTER-ADDR-BY-NAME"),
            self.query::<Vec<Fields>>("SENTINELS"),
            async { if with_replicas { self.query::<Vec<Fields>>("REPLICAS").await } else { Ok(Vec::new()) } },
        );
        let (host, port) = primary.map_err(from_redis)?.ok_or_else(|| {
            Error::invalid_config(
                "the Sentinel does not know this service; use the name from the line `sentinel monitor` of its \
                 configuration",
            )
        })?;
        let state = state.unwrap_or_default();
        let is_promoted = matches!(field(&state, "failover-state"), "reconf_slaves" | "update_config");
        let peers = if_allowed(peers)?;
        let peer = |fields: &Fields| Some((fields.get("runid")?.clone(), self.address_in(fields)?));
        Ok(Report {
            id: None,
            peers: peers.as_ref().map(|peers| peers.iter().filter_map(peer).collect()),
            primary: Address::Tcp { host, port },
            epoch: field(&state, "config-epoch").parse().ok(),
            is_failing_over: field(&state, "flags").contains("failover_in_progress") && !is_promoted,
            silence: silence(&state),
            replicas: field(&state, "num-slaves").parse().ok(),
            down_replicas: self.down(&replicas.unwrap_or_default()),
            down_peers: self.down(&peers.unwrap_or_default()),
        })
    }

    async fn query<T: FromRedisValue>(&self, what: &str) -> RedisResult<T> {
        redis::cmd("SENTINEL").arg(what).arg(&self.service).query_async(&mut self.socket.connection.clone()).await
    }

    fn address_in(&self, server: &Fields) -> Option<Address> {
        Some(self.address.neighbour(server.get("ip")?, server.get("port")?.parse().ok()?))
    }

    fn down(&self, servers: &[Fields]) -> Vec<Address> {
        let down = servers.iter().filter(|server| field(server, "flags").contains("s_down"));
        down.filter_map(|server| self.address_in(server)).collect()
    }
}

fn field<'a>(server: &'a Fields, name: &str) -> &'a str {
    server.get(name).map_or("", String::as_str)
}

fn silence(server: &Fields) -> Duration {
    Duration::from_millis(field(server, "last-ok-ping-reply").parse().unwrap_or(0))
}

/// `None` if the Sentinel has refused the command. A broken connection is an error, because a report without ids could
/// be anybody's.
fn if_allowed<T>(reply: RedisResult<T>) -> Result<Option<T>> {
    reply.map(Some).or_else(|error| if error.is_io_error() { Err(from_redis(error)) } else { Ok(None) })
}
