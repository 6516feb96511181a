//! The connection on which a client receives its notifications, with an injected bug.

use super::Flaw;
use super::server::HEARTBEAT;
use dlock_core::HolderId;
use dlock_core::backend::record::WaiterNotifier;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::net::TcpStream;
use tokio::task::AbortHandle;
use tokio::time::timeout;

const SILENCE: Duration = HEARTBEAT.saturating_mul(4);

static OF_THE_PROCESS: LazyLock<WaiterNotifier> = LazyLock::new(WaiterNotifier::default);

type Notifications = Lines<BufReader<TcpStream>>;

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) notifier: WaiterNotifier,
    task: AbortHandle,
}

impl Subscription {
    pub(super) async fn start(address: &str, flaw: Option<Flaw>) -> io::Result<Self> {
        let is_shared = flaw == Some(Flaw::OnlyTheSharedNotifierWakes);
        let notifier = if is_shared { OF_THE_PROCESS.clone() } else { WaiterNotifier::default() };
        let first = subscribe(address).await?;
        let task = tokio::spawn(run(first, address.to_owned(), notifier.clone(), flaw)).abort_handle();
        Ok(Self { notifier, task })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn subscribe(address: &str) -> io::Result<Notifications> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(b"listen\n").await?;
    let mut lines = BufReader::new(stream).lines();
    lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    Ok(lines)
}

async fn run(mut lines: Notifications, address: String, notifier: WaiterNotifier, flaw: Option<Flaw>) {
    let silence = if flaw == Some(Flaw::SilentSubscriptionKept) { Duration::MAX } else { SILENCE };
    loop {
        while let Ok(Ok(Some(line))) = timeout(silence, lines.next_line()).await {
            notifier.notify(&HolderId::from_store(line));
        }
        match flaw {
            Some(Flaw::NeverSubscribesAgain) => return,
            Some(Flaw::WakesBeforeItSubscribesAgain) => notifier.notify_all(),
            _ => {}
        }
        lines = loop {
            if let Ok(Ok(lines)) = timeout(SILENCE, subscribe(&address)).await {
                break lines;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        if !matches!(flaw, Some(Flaw::NewSubscriptionWakesNobody | Flaw::WakesBeforeItSubscribesAgain)) {
            notifier.notify_all();
        }
    }
}
