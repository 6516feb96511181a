//! [`Recall`]: what one call with an id has learned from the job's archive, so that it repeats no request.

use crate::Result;
use crate::job_formats::archive::Archive;
use crate::job_formats::ledger::{Fitted, Ledger, Run};
use crate::types::mutex::locked;
use std::collections::BTreeSet;
use std::sync::Mutex;

#[derive(Default)]
pub(super) struct Recall {
    /// `None` if no earlier success counts for the call.
    id: Option<String>,
    /// The archive lacked the id when this was the number of the job's newest run.
    missing_at: Mutex<Option<u64>>,
    /// The numbers of the runs that the call has written to the archive.
    archived: Mutex<BTreeSet<u64>>,
}

impl Recall {
    pub(super) fn of(id: &str) -> Self {
        Self { id: Some(id.to_owned()), ..Self::default() }
    }

    /// Adds the id's success from the archive to a ledger that was just read.
    pub(super) async fn complete(&self, archive: Archive<'_>, ledger: &mut Ledger) -> Result<()> {
        let Some(id) = &self.id else { return Ok(()) };
        let Some(archived_before) = ledger.archived_before() else { return Ok(()) };
        // A success since the last look is still in the ledger, unless 32 others have followed it.
        let is_still_missing = locked(&self.missing_at).is_some_and(|newest| archived_before <= newest);
        if is_still_missing || ledger.has_succeeded_for(id) {
            return Ok(());
        }
        match archive.success(id).await? {
            Some(success) => ledger.add_archived(success),
            None => *locked(&self.missing_at) = Some(ledger.last_number()),
        }
        Ok(())
    }

    /// Archives what the note has no room for, and returns the note's text (rule N9).
    pub(super) async fn make_room(&self, archive: Archive<'_>, ledger: Ledger) -> Result<String> {
        for success in ledger.leaving() {
            self.add(&archive, success).await?;
        }
        let Fitted { text, attempts } = ledger.fit();
        for attempt in &attempts {
            self.add(&archive, attempt).await?;
        }
        Ok(text)
    }

    async fn add(&self, archive: &Archive<'_>, run: &Run) -> Result<()> {
        if !locked(&self.archived).contains(&run.number) {
            archive.add(run).await?;
            locked(&self.archived).insert(run.number);
        }
        Ok(())
    }
}
