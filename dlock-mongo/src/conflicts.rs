//! [`Conflicts`]: tells whether many clients compete for a document.
//!
//! A client in a crowd leaves no marks. The server repeats concurrent writes of one document in no order, so the marks of many waiters
//! would keep the holder from renewing (rule E7).

use std::sync::atomic::{AtomicU32, Ordering};

/// After this many conflicts in a row, a client is in a crowd until one of its swaps succeeds.
const CROWD: u32 = 3;

#[derive(Debug, Default)]
pub(crate) struct Conflicts(AtomicU32);

impl Conflicts {
    pub(crate) fn count(&self, is_conflict: bool) {
        if is_conflict {
            let _ = self.0.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |count| count.checked_add(1));
        } else {
            self.0.store(0, Ordering::Relaxed);
        }
    }

    pub(crate) fn show_crowd(&self) -> bool {
        self.0.load(Ordering::Relaxed) >= CROWD
    }
}
