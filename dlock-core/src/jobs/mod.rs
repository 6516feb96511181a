//! Jobs: work that succeeds once per period or id. The lock keeps two runs apart, and a note says which have succeeded (rules N1 to N3).
//!
//! | module | job |
//! |---|---|
//! | `job` | the settings, and the decision whether to run |
//! | `guard` | records the beginning and the end of one run |
//! | `history` | shows and forgets the runs |
//! | `book` | reads and changes a job's note |
//! | `period`, `calendar` | which period a time belongs to |

mod book;
#[cfg(feature = "calendar")]
mod calendar;
pub(crate) mod guard;
mod history;
pub(crate) mod job;
pub(crate) mod period;
