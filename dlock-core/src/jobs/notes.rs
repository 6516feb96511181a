//! [`JobNotes`]: reads and changes the notes of one job: its runs, its orders, and its archive.

use super::recall::Recall;
use crate::backend::{Note, NoteStore, NoteSwap};
use crate::client::store::Store;
use crate::flow::limiter::Class;
use crate::flow::retry::Stake;
use crate::job_formats::archive::{Archive, Notes};
use crate::job_formats::ledger::Ledger;
use crate::job_formats::names::name_beside;
use crate::job_formats::orders::Orders;
use crate::{Effect, Error, ErrorKind, LockKey, Moment, Result};
use async_trait::async_trait;
use std::sync::Arc;

const ORDERS: &str = "/dlock-orders";

/// A client that loses more races for a note in a row pauses, as after an outage.
const QUICK_TRIES: usize = 5;

#[derive(Clone)]
pub(super) struct JobNotes {
    pub(super) store: Arc<Store>,
    /// The key of the job's lock, with the prefix.
    pub(super) name: LockKey,
    class: Class,
    /// The clones of one call share it.
    recall: Arc<Recall>,
    /// Each ledger that is read has the used attempts of this id, however old they are.
    counted_id: Option<Arc<str>>,
}

/// What to do with a changed ledger, and the answer for the caller.
pub(super) enum Decision<T> {
    Write(T),
    Leave(T),
}

/// A note, and the runs that the client knows with it.
pub(super) struct StoredRuns {
    note: Option<Note>,
    pub(super) ledger: Ledger,
}

pub(super) fn notes_of(store: &Store) -> Result<&dyn NoteStore> {
    store.backend.notes().ok_or_else(|| {
        let advice = if store.backend.can_park() { "use another store, or at_least" } else { "use another store" };
        let message = format!("this store keeps no job history, so it can't remember a job's runs; {advice}");
        Error::new(ErrorKind::Unsupported, message)
    })
}

impl JobNotes {
    pub(super) fn new(store: Arc<Store>, name: LockKey) -> Self {
        Self { store, name, class: Class::Notes, recall: Arc::default(), counted_id: None }
    }

    /// The same notes for one call. Each ledger that it reads has the success or the attempts of this id, however old
    /// they are.
    pub(super) fn for_id(self, id: &str) -> Self {
        Self { recall: Arc::new(Recall::of(id)), ..self.counting(Some(id)) }
    }

    /// The same notes for a caller that needs the attempts of this id, or none.
    pub(super) fn counting(self, id: Option<&str>) -> Self {
        Self { counted_id: id.map(Arc::from), ..self }
    }

    /// The same notes for the holder of the job's lock, whose requests don't wait behind those of standbys (rule K5).
    pub(super) fn of_holder(&self) -> Self {
        Self { class: Class::RunRecord, ..self.clone() }
    }

    pub(super) fn in_op_timeout(&self) -> Moment {
        self.store.clock.now() + self.store.settings.op_timeout
    }

    /// Whether the name of the orders has a hash in place of the end of the job's name.
    pub(super) fn has_long_name(&self) -> bool {
        self.name.as_str().len() + ORDERS.len() > Note::MAX_NAME_BYTES
    }

    fn of_orders(&self) -> Result<Self> {
        let name = LockKey::new(name_beside(&self.name, ORDERS, 0))?;
        Ok(Self { class: self.class, ..Self::new(self.store.clone(), name) })
    }

    pub(super) fn archive(&self, ledger: &Ledger) -> Archive<'_> {
        Archive::of(self, &self.name, ledger)
    }

    async fn ask<T>(&self, effect: Effect, request: impl Future<Output = Result<T>>) -> Result<T> {
        let ask = |answer_by| self.store.clock.reply_by(answer_by, effect, request);
        self.store.limited(self.class, &self.name, ask).await
    }

    /// Reads the runs once.
    pub(super) async fn try_read(&self) -> Result<StoredRuns> {
        self.runs_in(self.read_note(&self.name).await?).await
    }

    pub(super) async fn runs_in(&self, note: Option<Note>) -> Result<StoredRuns> {
        let mut ledger = Ledger::of(note.as_ref()).map_err(|error| error.with_key(&self.name))?;
        self.store.jobs().complete(&self.name, &mut ledger);
        self.recall.complete(self.archive(&ledger), &mut ledger).await?;
        if let Some(id) = &self.counted_id
            && ledger.has_archived_attempts()
            && !ledger.has_succeeded_for(id)
        {
            ledger.archived_attempts = self.archive(&ledger).attempts(id).await?;
        }
        Ok(StoredRuns { note, ledger })
    }

    async fn read_ledger(self) -> Result<Ledger> {
        let calls = self.store.calls.clone();
        let read = calls.call(async move {
            let last_retry = self.in_op_timeout() - self.store.settings.op_timeout / 2;
            Ok(self.store.retry(Stake::Nothing, last_retry).run(|| self.try_read()).await?.ledger)
        });
        read.await
    }

    pub(super) async fn read(&self) -> Result<Ledger> {
        self.clone().read_ledger().await.map_err(|error| self.store.in_context(error, "read the runs of", &self.name))
    }

    pub(super) async fn read_orders(&self) -> Result<Orders> {
        let ledger = self.of_orders()?.read_ledger().await;
        Ok(ledger
            .map_err(|error| self.store.in_context(error, "read the runs of", &self.name))?
            .orders
            .unwrap_or_default())
    }

    /// Reads the orders once.
    pub(super) async fn try_read_orders(&self) -> Result<Orders> {
        Ok(self.of_orders()?.try_read().await?.ledger.orders.unwrap_or_default())
    }

    /// Reads, decides and writes. If another client has written in between, it starts again at once. After a lost
    /// reply, the next `decide` may see its own change.
    pub(super) async fn try_change<T: Send>(
        &self,
        decide: impl FnMut(&mut Ledger) -> Result<Decision<T>> + Send,
    ) -> Result<T> {
        Ok(self.try_change_from(None, decide).await?.0)
    }

    /// Like [`try_change`](Self::try_change), but `first` replaces the first read. Also returns the written note, if
    /// its version is known.
    pub(super) async fn try_change_from<T: Send>(
        &self,
        mut first: Option<StoredRuns>,
        mut decide: impl FnMut(&mut Ledger) -> Result<Decision<T>> + Send,
    ) -> Result<(T, Option<Note>)> {
        for _ in 0..QUICK_TRIES {
            let StoredRuns { note, mut ledger } = match first.take() {
                Some(runs) => runs,
                None => self.try_read().await?,
            };
            let answer = match decide(&mut ledger)? {
                Decision::Leave(answer) => return Ok((answer, None)),
                Decision::Write(answer) => answer,
            };
            let text = self.recall.make_room(self.archive(&ledger), ledger).await?;
            let swap = notes_of(&self.store)?.swap_note_versioned(&self.name, note.as_ref(), &text);
            if let NoteSwap::Written(version) = self.ask(Effect::Unknown, swap).await? {
                return Ok((answer, version.map(|version| Note::new(text, version))));
            }
        }
        Err(Error::new(ErrorKind::Unavailable, "other clients kept changing the job's history"))
    }

    /// Repeats [`try_change`](Self::try_change) for up to `op_timeout`.
    pub(super) async fn change<T: Send>(
        &self,
        decide: impl Fn(&mut Ledger) -> Result<Decision<T>> + Send + Sync,
    ) -> Result<T> {
        self.store.retry(Stake::Nothing, self.in_op_timeout()).run(|| self.try_change(&decide)).await
    }

    pub(super) async fn change_orders<T: Send>(
        &self,
        decide: impl Fn(&mut Orders) -> Result<Decision<T>> + Send + Sync,
    ) -> Result<T> {
        let new = || Orders::for_job(&self.name);
        self.of_orders()?.change(|ledger| decide(ledger.orders.get_or_insert_with(new))).await
    }
}

#[async_trait]
impl Notes for JobNotes {
    async fn read_note(&self, name: &LockKey) -> Result<Option<Note>> {
        self.ask(Effect::NotApplied, notes_of(&self.store)?.read_note(name)).await
    }

    async fn swap_note(&self, name: &LockKey, expected: Option<&Note>, text: &str) -> Result<bool> {
        self.ask(Effect::Unknown, notes_of(&self.store)?.swap_note(name, expected, text)).await
    }
}
