//! Makes the old store refuse the clients that still have its URL after the switch (rule M7).

use super::pair::{Pair, Side};
use super::permissions::Access;
use super::switches::Switches;
use crate::types::label;
use crate::types::refusals::{Refusal, Refusals};
use crate::{Result, StoreUrl};

/// Leaves room for many moves in one note.
const MAX_URL_BYTES: usize = 500;

impl Pair {
    /// Call this before the old store's note has the switch, because a stored switch adds no refusal. So a repeated
    /// switch finishes an interrupted one, but brings no lifted refusal back.
    pub(super) async fn refuse_old_url(&self, prefix: Option<&str>, new_url: &StoreUrl) -> Result<()> {
        let offsets = [self.old_offset, self.boundary];
        let (switches, _) = self.old.read(self.read_by(), Switches::read(&*self.old.backend)).await?;
        let is_stored = switches.has(offsets, prefix);
        let refusal = Refusal {
            offsets,
            prefix: prefix.unwrap_or_default().to_owned(),
            new_url: label::cut(&new_url.to_string(), MAX_URL_BYTES),
        };
        let change = |refusals: &mut Refusals| {
            if prefix.is_some() {
                refusals.lift(|other| other.offsets == offsets && other.prefix.is_empty());
            }
            if !is_stored {
                refusals.add(refusal.clone());
            }
        };
        self.change_refusals(&self.old, change).await
    }

    /// Lifts all refusals of this move.
    pub(super) async fn admit_old_url(&self) -> Result<()> {
        let offsets = [self.old_offset, self.boundary];
        self.change_refusals(&self.old, |refusals| refusals.lift(|refusal| refusal.offsets == offsets)).await
    }

    /// After a move back, the first URL leads to the right locks again.
    pub(super) async fn admit_returning_clients(&self) -> Result<()> {
        let has_returned = |refusal: &Refusal| refusal.offsets[1] == self.old_offset;
        self.change_refusals(&self.new, |refusals| refusals.lift(has_returned)).await
    }

    async fn change_refusals(&self, side: &Side, change: impl Fn(&mut Refusals) + Send + Sync) -> Result<()> {
        let Some(notes) = side.backend.notes() else { return Ok(()) };
        let name = Refusals::name()?;
        let write = async {
            loop {
                let note = notes.read_note(&name).await?;
                let mut refusals = Refusals::of(note.as_ref())?;
                change(&mut refusals);
                let is_unchanged = refusals == Refusals::of(note.as_ref())?;
                if is_unchanged || notes.swap_note(&name, note.as_ref(), &refusals.into_text()).await? {
                    return Ok(());
                }
            }
        };
        side.read(self.read_by(), side.on_own_keys(Access::Write, write)).await
    }
}
