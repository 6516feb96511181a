//! What the notes of a job contain. `jobs` decides when they change, and `moving` merges those of two stores.
//!
//! **Every later release must read what these modules have stored**, so a name or a field may never change its meaning.
//!
//! | module | job |
//! |---|---|
//! | `ledger` | the job's own note, with its runs |
//! | `orders` | its second note, with the plan, the pause and the retries |
//! | `archive` | the notes with its older ids. Only this module sends requests, through the caller's `Notes`. |
//! | `overlap` | the result of a crontab's line that runs without its lock |
//! | `names` | the names of the further notes |
//! | `span` | a period or a pause |
//! | `job_run` | the public view of these notes |

pub(crate) mod archive;
pub(crate) mod job_run;
pub(crate) mod ledger;
pub(crate) mod names;
pub(crate) mod orders;
pub(crate) mod overlap;
pub(crate) mod span;
