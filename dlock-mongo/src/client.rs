//! [`OwnClient`]: a client of MongoDB's driver that dlock has made from a URL.

use crate::error::{NO_API_VERSION, explain, refusal_of};
use crate::options::client_options;
use dlock_core::backend::input::Secret;
use dlock_core::{Error, ErrorKind, Result, StoreUrl};
use mongodb::event::EventHandler;
use mongodb::event::sdam::{SdamEvent, TopologyDescription};
use mongodb::options::{ClientOptions, ServerApi, ServerApiVersion};
use mongodb::{Client, ServerType, TopologyType};
use std::time::Duration;
use tokio::sync::watch;

#[derive(Clone)]
pub(crate) struct OwnClient {
    pub(crate) client: Client,
    options: ClientOptions,
    secret: Option<Secret>,
    /// What the driver knows about the servers.
    topology: watch::Receiver<Option<TopologyDescription>>,
}

impl OwnClient {
    /// The client connects in the background.
    pub(crate) async fn new(url: &StoreUrl, op_timeout: Duration) -> Result<Self> {
        let secret = url.secret()?;
        let password = secret.as_ref().map(Secret::read).transpose()?;
        Self::start(client_options(url, password.as_deref(), op_timeout).await?, secret)
    }

    fn start(options: ClientOptions, secret: Option<Secret>) -> Result<Self> {
        let (sender, topology) = watch::channel(None);
        let mut observed = options.clone();
        observed.sdam_event_handler = Some(EventHandler::callback(move |event| {
            if let SdamEvent::TopologyDescriptionChanged(change) = event {
                sender.send_replace(Some(change.new_description));
            }
        }));
        let client = Client::with_options(observed).map_err(|error| explain(&error))?;
        Ok(Self { client, options, secret, topology })
    }

    /// Makes a client with new connections, and with the present content of the password file. `code` is that of the
    /// server's refusal.
    pub(crate) fn successor(&self, code: Option<i32>) -> Result<Self> {
        let mut options = self.options.clone();
        if self.lacks_api_version(code) {
            options.server_api = Some(ServerApi::builder().version(ServerApiVersion::V1).build());
        }
        if let Some((credential, secret)) = options.credential.as_mut().zip(self.secret.as_ref()) {
            credential.password = Some(secret.read()?);
        }
        // The URL may name only the member that has failed.
        let replica_sets = [TopologyType::ReplicaSetWithPrimary, TopologyType::ReplicaSetNoPrimary];
        if let Some(known) = self.topology.borrow().as_ref().filter(|it| replica_sets.contains(&it.topology_type())) {
            let others: Vec<_> =
                known.servers().into_keys().filter(|it| !options.hosts.contains(it)).cloned().collect();
            options.hosts.extend(others);
        }
        Self::start(options, self.secret.clone())
    }

    /// Whether a server has asked for an API version, in a refusal with this `code` or in a handshake. The client names
    /// none before that, because other servers refuse one.
    pub(crate) fn lacks_api_version(&self, code: Option<i32>) -> bool {
        let is_asked_in_handshake = |topology: &TopologyDescription| {
            let servers = topology.servers();
            servers.values().filter_map(|server| refusal_of(server.error()?)).any(|(code, _)| code == NO_API_VERSION)
        };
        self.options.server_api.is_none()
            && (code == Some(NO_API_VERSION) || self.topology.borrow().as_ref().is_some_and(is_asked_in_handshake))
    }

    pub(crate) fn has_old_password(&self) -> bool {
        let used = self.options.credential.as_ref().and_then(|credential| credential.password.as_ref());
        self.secret.as_ref().is_some_and(|secret| secret.read().is_ok_and(|present| Some(&present) != used))
    }

    /// Resolves when every server has failed. The driver itself would keep trying until its time limit.
    pub(crate) async fn outage(&self) -> Error {
        let mut topology = self.topology.clone();
        while topology.changed().await.is_ok() {
            if let Some(error) = topology.borrow().as_ref().and_then(|topology| self.outage_of(topology)) {
                return error;
            }
        }
        std::future::pending().await
    }

    fn outage_of(&self, topology: &TopologyDescription) -> Option<Error> {
        if let Some(reason) = topology.compatibility_error() {
            let error = Error::new(ErrorKind::Unsupported, "the server is too old; use MongoDB 5.0 or newer");
            return Some(error.with_source(reason.clone()));
        }
        let servers = topology.servers();
        if servers.is_empty() {
            return Some(Error::invalid_config(
                "the URL's hosts are not the members of one replica set with this name; check the hosts and replicaSet",
            ));
        }
        if servers.values().all(|server| server.server_type() == ServerType::RsGhost) {
            let message = "the server is no member of a replica set yet; run rs.initiate() on it, or add it to its set";
            return Some(Error::new(ErrorKind::Unavailable, message));
        }
        let mut causes = Vec::new();
        for (address, server) in &servers {
            let error = server.error()?;
            if matches!(explain(error).kind(), ErrorKind::Unauthorized | ErrorKind::Unsupported) {
                return Some(explain(error));
            }
            causes.push(format!("{address}: {}", error.kind));
        }
        causes.sort();
        let causes = causes.join("; ");
        let was_hung_up_on = ["end of file", "reset", "eof", "close_notify"].iter().any(|words| causes.contains(words));
        let message = if !servers.keys().any(|address| self.options.hosts.contains(address)) {
            "the replica set names its members by addresses that this machine can't reach; make them reachable, or add \
             directConnection=true"
        } else if was_hung_up_on {
            "the server closed the connection; check that it is MongoDB, and whether it needs tls=true, tls=false or \
             cert="
        } else {
            "no server can be reached; check the hosts and the ports"
        };
        Some(Error::new(ErrorKind::Unavailable, message).with_source(causes))
    }
}
