//! The tasks that use what is built on a lock. Each task repeats one [`Piece`].

mod any;
mod body;
mod election;
mod job;
mod once;
mod scope;
mod several;
mod shards;
mod spawned;
mod ticket;

use super::task::{Task, random_time};
use crate::history::{Piece, WorkerEvent};
use dlocks::Locks;
use futures_util::FutureExt;
use std::sync::Arc;
use tokio::time::sleep;

pub(super) fn is_supported(piece: Piece, locks: &Locks) -> bool {
    let capabilities = locks.capabilities();
    match piece {
        Piece::Job | Piece::Close | Piece::Ticket | Piece::Adoption => locks.backend().can_park(),
        Piece::Scope | Piece::Shards => capabilities.shared && capabilities.shows.label,
        Piece::Once | Piece::Spawn => locks.backend().notes().is_some(),
        Piece::All | Piece::Any | Piece::Election => true,
    }
}

impl Task {
    pub(super) async fn repeat(self: Arc<Self>, piece: Piece) {
        let mut rng = self.rng();
        while self.worker.must_work() {
            // Each round returns whether it has got its locks.
            let round = match piece {
                Piece::Job => self.run_job(&mut rng).boxed(),
                Piece::Close => self.close_during_job(&mut rng).boxed(),
                Piece::Ticket => self.make_ticket(&mut rng).boxed(),
                Piece::Adoption => self.use_ticket(&mut rng).boxed(),
                Piece::All => self.take_several(&mut rng).boxed(),
                Piece::Any => self.take_any(&mut rng).boxed(),
                Piece::Once => self.run_once(&mut rng).boxed(),
                Piece::Spawn => self.spawn_job(&mut rng).boxed(),
                Piece::Scope => self.work_in_scope(&mut rng).boxed(),
                Piece::Election => self.lead(&mut rng).boxed(),
                Piece::Shards => self.share_shards(&mut rng).boxed(),
            };
            if self.served(&format!("{piece:?}"), round).await == Some(true) {
                self.record(self.next_id(), WorkerEvent::PieceUsed { piece });
            }
            // The pauses leave most of a slow store's time to the plain locks.
            let longest = if piece == Piece::Close { 2_000 } else { 800 };
            tokio::select! {
                () = sleep(random_time(&mut rng, 100..longest)) => {}
                () = self.worker.stopped() => {}
            }
        }
    }
}
