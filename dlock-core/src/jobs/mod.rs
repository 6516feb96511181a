//! Jobs: work that succeeds once per period or id. The lock keeps two runs apart, and a note says which have succeeded (rules N1 to N5).
//!
//! | module | job |
//! |---|---|
//! | `job` | the settings, and the calls |
//! | `spawn` | calls a job whenever it is due |
//! | `start` | gets the lock for one call |
//! | `guard` | records the beginning and the end of one run |
//! | `turn` | decides whether one call runs |
//! | `report` | events and metrics |
//! | `history` | shows and forgets the runs |
//! | `book` | reads and changes a job's note |
//! | `period`, `calendar`, `schedule` | which period a time belongs to |

mod book;
#[cfg(feature = "calendar")]
mod calendar;
pub(crate) mod guard;
mod history;
pub mod internal;
pub(crate) mod job;
pub(crate) mod period;
mod report;
#[cfg(feature = "calendar")]
mod schedule;
pub(crate) mod spawn;
mod start;
mod turn;
