//! [`ClientPerTask`]: makes the tasks of one process compete like separate processes.

use crate::subject::{Client, HeldLock, Result, Subject};
use async_trait::async_trait;
use std::sync::{Arc, Mutex, PoisonError};

type Idle = Arc<Mutex<Vec<Arc<dyn Client>>>>;

/// Wraps a lock implementation so that no two tasks use the same client at the same time. Every hand-over then goes
/// through the store.
#[derive(Clone)]
pub struct ClientPerTask {
    subject: Arc<dyn Subject>,
    tasks: u32,
}

impl ClientPerTask {
    /// Connects one client of `subject` for each of `tasks` tasks.
    pub fn new(subject: Arc<dyn Subject>, tasks: u32) -> Self {
        Self { subject, tasks }
    }
}

impl std::fmt::Debug for ClientPerTask {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ClientPerTask").field("tasks", &self.tasks).finish_non_exhaustive()
    }
}

#[async_trait]
impl Subject for ClientPerTask {
    async fn client(&self) -> Result<Arc<dyn Client>> {
        let mut all = Vec::new();
        for _ in 0..self.tasks {
            all.push(self.subject.client().await?);
        }
        Ok(Arc::new(Pool { idle: Arc::new(Mutex::new(all.clone())), all }))
    }
}

struct Pool {
    all: Vec<Arc<dyn Client>>,
    idle: Idle,
}

#[async_trait]
impl Client for Pool {
    async fn acquire(&self, key: &str) -> Result<Box<dyn HeldLock>> {
        let client = self
            .idle
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .pop()
            .ok_or("there are more tasks than clients")?;
        let lock = client.acquire(key).await?;
        Ok(Box::new(PooledLock { lock, client, idle: self.idle.clone() }))
    }

    async fn close(&self) -> Result<()> {
        for client in &self.all {
            client.close().await?;
        }
        Ok(())
    }
}

struct PooledLock {
    lock: Box<dyn HeldLock>,
    client: Arc<dyn Client>,
    idle: Idle,
}

#[async_trait]
impl HeldLock for PooledLock {
    async fn release(self: Box<Self>) -> Result<()> {
        let released = self.lock.release().await;
        self.idle.lock().unwrap_or_else(PoisonError::into_inner).push(self.client);
        released
    }
}
