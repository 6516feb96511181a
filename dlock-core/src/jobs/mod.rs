//! Jobs: work that succeeds once per period or id. The lock keeps two runs apart, and a note says which have succeeded
//! (rules N1 to N9). `job_formats` says what the notes contain.
//!
//! Begin with `Timetable::decide`, which alone says whether work is due. These modules do no I/O:
//!
//! | module | job |
//! |---|---|
//! | `timetable` | decides what is due, what comes next, and what is missed |
//! | `rules` | the settings of a caller that this decision depends on |
//! | `outlook` | asks the timetable with the stored schedule, for operators and metrics |
//! | `plan` | what a new schedule takes over from the stored one |
//! | `attempts` | how often the work may start, and the pauses in between |
//! | `period`, `calendar`, `schedule` | which period a time belongs to |
//!
//! These act on the decision:
//!
//! | module | job |
//! |---|---|
//! | `job` | the settings, and the public calls |
//! | `checks` | checks the settings, and turns them into a call |
//! | `outcome` | what the caller gets |
//! | `call` | one call of a job, and its outcomes |
//! | `start` | gets the lock for one call |
//! | `guard` | records the beginning and the end of one run |
//! | `spawn`, `runner` | call a job whenever it is due |
//! | `turns` | limits how many spawned jobs start at the same time |
//! | `announce` | stores a replica's schedule as the job's plan |
//! | `command`, `crontab` | what only `dlock run` or `dlock cron` needs |
//! | `overlap` | records the result of a line that runs without its lock |
//! | `history` | shows the runs |
//! | `steer` | pauses, resumes, retries and forgets a job |
//! | `notes` | reads and changes a job's notes |
//! | `recall` | finds an old id in the job's archive, and writes the ids that leave its note |
//! | `old_ids` | retries and forgets the ids in the archive |
//! | `shared` | what the jobs of one client tell each other |
//! | `report` | events and metrics |

mod announce;
mod attempts;
#[cfg(feature = "calendar")]
mod calendar;
mod call;
mod checks;
mod command;
pub(crate) mod crontab;
pub(crate) mod guard;
mod history;
pub(crate) mod internal;
pub(crate) mod job;
mod notes;
mod old_ids;
pub(crate) mod outcome;
mod outlook;
pub(crate) mod overlap;
pub(crate) mod period;
mod plan;
mod recall;
mod report;
mod rules;
mod runner;
#[cfg(feature = "calendar")]
mod schedule;
mod shared;
pub(crate) mod spawn;
mod start;
mod steer;
mod timetable;
mod turns;
