//! Jobs: work that succeeds once per period or id. The lock keeps two runs apart, and a note says which have succeeded (rules N1 to N8).
//!
//! | module | job |
//! |---|---|
//! | `job` | the settings, and the calls |
//! | `spawn`, `runner` | call a job whenever it is due |
//! | `start` | gets the lock for one call |
//! | `guard` | records the beginning and the end of one run |
//! | `turn` | decides whether one call runs |
//! | `attempts` | how often the work may start, and the pauses in between |
//! | `timetable` | which times are due, done or missed |
//! | `report` | events and metrics |
//! | `history` | shows the runs |
//! | `steer` | pauses, resumes, retries and forgets a job |
//! | `book` | reads and changes a job's notes |
//! | `shared` | what the jobs of one client tell each other |
//! | `period`, `calendar`, `schedule` | which period a time belongs to |

mod attempts;
mod book;
#[cfg(feature = "calendar")]
mod calendar;
pub(crate) mod guard;
mod history;
pub mod internal;
pub(crate) mod job;
pub(crate) mod period;
mod report;
mod runner;
#[cfg(feature = "calendar")]
mod schedule;
pub(crate) mod shared;
pub(crate) mod spawn;
mod start;
mod steer;
mod timetable;
mod turn;
