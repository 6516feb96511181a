//! What `retry` and `forget` do about the ids in a job's archive (rule N9).

use super::notes::{Decision, JobNotes};
use crate::Result;
use crate::flow::retry::Stake;
use crate::job_formats::archive::Kind;
use crate::job_formats::ledger::Ledger;

impl JobNotes {
    /// Whether an id in the archive has used an attempt since the job's last retry, and has no success.
    pub(super) async fn has_archived_failure(&self) -> Result<bool> {
        let ledger = self.read().await?;
        if !ledger.has_archived_attempts() {
            return Ok(false);
        }
        let after = self.read_orders().await?.new_attempts(None).map_or(0, |retry| retry.after);
        let archive = self.archive(&ledger);
        let search = || async {
            for id in archive.tried_after(after).await? {
                if !ledger.has_succeeded_for(&id) && archive.success(&id).await?.is_none() {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        self.store.retry(Stake::Nothing, self.in_op_timeout()).run(search).await
    }

    /// Keeps a retry of one id for which the orders have no room, if a caller would otherwise count the id's runs up to
    /// the number `after` again.
    pub(super) async fn archive_retry(&self, id: &str, after: u64) -> Result<()> {
        let ledger = self.clone().for_id(id).read().await?;
        let has_earlier_run = ledger.runs_with_archived().iter().any(|run| run.id() == Some(id) && run.number <= after);
        if !has_earlier_run || ledger.has_succeeded_for(id) {
            return Ok(());
        }
        let archive = self.archive(&ledger);
        self.store.retry(Stake::Nothing, self.in_op_timeout()).run(|| archive.add_retry(id, after)).await?;
        if ledger.has_archived_attempts() {
            return Ok(());
        }
        let mark = |ledger: &mut Ledger| {
            ledger.set_archived_attempts(true);
            Ok(Decision::Write(()))
        };
        self.change(mark).await
    }

    /// Frees the space of the archived runs that `ledger` has forgotten.
    pub(super) async fn clear_archive(&self, ledger: &Ledger) -> Result<()> {
        let archive = self.archive(ledger);
        if ledger.has_forgotten_many() {
            self.store.retry(Stake::Nothing, self.in_op_timeout()).run(|| archive.clear(Kind::Successes)).await?;
        }
        if !ledger.has_archived_attempts() {
            return Ok(());
        }
        self.store.retry(Stake::Nothing, self.in_op_timeout()).run(|| archive.clear(Kind::Attempts)).await?;
        let unmark = |ledger: &mut Ledger| {
            ledger.set_archived_attempts(false);
            // The runs since then may have archived further attempts.
            Ok(if ledger.is_empty() { Decision::Write(()) } else { Decision::Leave(()) })
        };
        self.change(unmark).await
    }
}
