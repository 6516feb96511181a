//! Tickets. A worker posts each ticket in a file, where it stays after its adoption, so that other workers try it too.

use crate::history::{AcquisitionId, Nanos, WorkerEvent, millis, now};
use crate::worker::keys;
use crate::worker::operation::{Operation, Wait};
use crate::worker::task::{Task, pick, random_time};
use dlocks::{LockGuard, Ticket};
use rand::Rng;
use rand_chacha::ChaCha8Rng;
use serde::{Deserialize, Serialize};
use std::path::PathBuf;
use std::time::Duration;
use tokio::time::timeout;

/// The time of each ticket. A renewal asks for the same, and gets [`Ticket::STEP_TTL`].
const TIME: Duration = Duration::from_millis(1_500);
/// How long after its creation a ticket may be renewed. With more renewals, a ticket that nobody adopts would never
/// end.
const RENEWED_FOR: Nanos = 700_000_000;
/// How long after its creation workers try to adopt a ticket. This outlasts a renewed ticket.
const TRIED_FOR: Nanos = 33_000_000_000;

#[derive(Serialize, Deserialize)]
struct Posted {
    ticket: Ticket,
    made: Nanos,
    /// `false` if the ticket must run out, so that the checker sees whether it lasts.
    may_be_adopted: bool,
}

impl Task {
    fn ticket_file(&self, key: &str) -> PathBuf {
        self.worker.options.folder.join(format!("ticket-of-{}.json", key.replace('/', "-")))
    }

    pub(super) async fn make_ticket(&self, rng: &mut ChaCha8Rng) -> bool {
        let operation = Operation::on(pick(rng, &keys::TICKETS), rng).impatient();
        let Some((id, guard)) = self.acquire(&self.worker.locks, &operation).await else { return false };
        self.work_and_hand_over(id, &operation, guard, rng).await
    }

    /// Returns whether a ticket was made.
    async fn work_and_hand_over(
        &self,
        id: AcquisitionId,
        operation: &Operation,
        guard: LockGuard,
        rng: &mut ChaCha8Rng,
    ) -> bool {
        self.holding(id, operation, guard.held()).work().await;
        let patience = if rng.random_bool(0.1) { random_time(rng, 0..5) } else { Duration::MAX };
        let made = now();
        let Ok(result) = timeout(patience, guard.into_ticket(TIME)).await else { return false };
        self.released(id, &result);
        let Ok(ticket) = result else { return false };
        let event = WorkerEvent::TicketMade { ticket: ticket.to_string(), token: ticket.token().0, ms: millis(TIME) };
        self.worker.record(id, made, event);
        let posted = serde_json::to_vec(&Posted { ticket, made, may_be_adopted: rng.random_bool(0.7) });
        // Readers must never see half of a file.
        let file = self.ticket_file(operation.key);
        let draft = file.with_extension(format!("{}-{}", id.worker, id.task));
        std::fs::write(&draft, posted.expect("a ticket is JSON")).expect("the folder can be written");
        std::fs::rename(draft, file).expect("the folder can be written");
        true
    }

    /// Renews and adopts the last ticket of a key. Returns whether the adoption has succeeded.
    pub(super) async fn use_ticket(&self, rng: &mut ChaCha8Rng) -> bool {
        let key = pick(rng, &keys::TICKETS);
        let Ok(text) = std::fs::read(self.ticket_file(key)) else { return false };
        let Posted { ticket, made, may_be_adopted } = serde_json::from_slice(&text).expect("a posted ticket");
        let age = now().saturating_sub(made);
        // A renewed ticket that must run out would block its key for much of the run.
        if !may_be_adopted || age > TRIED_FOR {
            return false;
        }
        if age < RENEWED_FOR && rng.random_bool(0.6) {
            self.renew(&ticket).await;
        }
        if rng.random_bool(0.7) {
            return self.adopt(key, &ticket, rng).await;
        }
        let mut rival_rng = rng.clone();
        rival_rng.set_stream(rng.random());
        let (first, second) = tokio::join!(self.adopt(key, &ticket, rng), self.adopt(key, &ticket, &mut rival_rng));
        first || second
    }

    async fn renew(&self, ticket: &Ticket) {
        let id = self.next_id();
        self.record(id, WorkerEvent::TicketRenewalStarted { ticket: ticket.to_string() });
        let renewed = self.worker.locks.renew_ticket(ticket, TIME).await;
        self.check_error(&renewed);
        if renewed.is_ok() {
            self.record(id, WorkerEvent::TicketRenewed);
        }
    }

    async fn adopt(&self, key: &'static str, ticket: &Ticket, rng: &mut ChaCha8Rng) -> bool {
        let wait = if rng.random_bool(0.1) { Wait::CancelAfter(random_time(rng, 0..5)) } else { Wait::Try };
        let operation = Operation { wait, ..Operation::on(key, rng) };
        let id = self.begin(&operation);
        self.record(id, WorkerEvent::Adopts { ticket: ticket.to_string() });
        let result = operation.unless_cancelled(self.worker.locks.adopt(ticket)).await;
        let Some(guard) = self.guard_of(id, result.map(|adopted| adopted.map(Some))) else { return false };
        if rng.random_bool(0.3) {
            self.work_and_hand_over(id, &operation, guard, rng).await;
        } else {
            let holding = self.holding(id, &operation, guard.held());
            holding.work().await;
            self.release(holding, &operation, guard).await;
        }
        true
    }
}
