//! A [`SessionStore`](dlock_core::backend::session::SessionStore) in memory, which parks locks and proves hand-overs.

mod client;
mod server;

use super::Flaw;
use async_trait::async_trait;
use client::Client;
use dlock_conformance::{AnySessionStore, Fault, Harness, Proxy};
use dlock_core::backend::session::{SessionBackend, SessionStore};
use dlock_core::backend::{LockBackend, locked};
use dlock_core::{Clock, Effect, Error, ErrorKind, LocksBuilder, Moment, Result};
use server::Server;
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

#[derive(Debug)]
pub(crate) struct Queues {
    server: Arc<Mutex<Server>>,
    flaw: Option<Flaw>,
    /// Each backend, and the number of its client.
    clients: Mutex<Vec<(Weak<SessionBackend<Client>>, i64)>>,
}

impl Queues {
    pub(crate) fn new(flaw: Option<Flaw>) -> Self {
        let server = Arc::new(Mutex::new(Server::default()));
        let weak = Arc::downgrade(&server);
        std::thread::spawn(move || {
            while weak.upgrade().map(|server| locked(&server).expire()).is_some() {
                std::thread::sleep(Duration::from_millis(20));
            }
        });
        Self { server, flaw, clients: Mutex::default() }
    }

    async fn connect(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Client> {
        let number = locked(&self.server).next_revision();
        let proxy = proxy.cloned().unwrap_or_else(Proxy::in_process);
        let client = Client { server: self.server.clone(), proxy, number, flaw: self.flaw, connection: Arc::default() };
        let clock = Clock::system();
        let answer = clock.timeout_at(clock.now() + op_timeout, client.keys(None, "connect")).await;
        let no_answer = || Err(Error::new(ErrorKind::Unavailable, "no answer in time").with_effect(Effect::Unknown));
        answer.unwrap_or_else(no_answer).map(|_| client)
    }

    async fn backend(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        let client = self.connect(proxy, op_timeout).await?;
        let number = client.number;
        let backend = Arc::new(SessionBackend::with_store(client, op_timeout));
        locked(&self.clients).push((Arc::downgrade(&backend), number));
        Ok(backend)
    }
}

#[async_trait]
impl Harness for Queues {
    async fn client(&self) -> Result<Arc<dyn LockBackend>> {
        self.backend(None, LocksBuilder::OP_TIMEOUT).await
    }

    fn faults(&self) -> &'static [Fault] {
        &[Fault::Proxy, Fault::Death, Fault::EndSession]
    }

    async fn proxied_client(&self, proxy: &Proxy, op_timeout: Duration) -> Result<Arc<dyn LockBackend>> {
        self.backend(Some(proxy), op_timeout).await
    }

    async fn session_store(&self, proxy: Option<&Proxy>, op_timeout: Duration) -> Result<Option<AnySessionStore>> {
        Ok(Some(AnySessionStore::new(self.connect(proxy, op_timeout).await?)))
    }

    async fn watches(&self) -> Result<Option<usize>> {
        Ok(Some(locked(&self.server).watches.len()))
    }

    async fn compact(&self) -> Result<()> {
        let mut server = locked(&self.server);
        server.compacted = server.next_revision();
        Ok(())
    }

    async fn end_session(&self, client: &Arc<dyn LockBackend>) -> Result<()> {
        let clients = locked(&self.clients);
        let (_, number) =
            clients.iter().find(|(known, _)| std::ptr::addr_eq(known.as_ptr(), Arc::as_ptr(client))).unwrap();
        let mut server = locked(&self.server);
        for session in server.sessions.values_mut().filter(|session| session.client == *number) {
            session.ends = Moment::MIN;
        }
        server.expire();
        Ok(())
    }
}
