//! The manual. Read the [`concepts`] first, and then the guide for your task.
//!
//! | kind | pages |
//! |---|---|
//! | guides | [take a lock](take_a_lock), [configure the store](configure_the_store), [run a job](run_a_job), [run a crontab](run_a_crontab), [elect a leader](elect_a_leader), [limit concurrency](limit_concurrency), [protect data](protect_data), [run a pipeline](run_a_pipeline), [test your code](test_your_code), [monitor], [replace your lock](replace_your_lock), [change the store](change_the_store) |
//! | reference | [stores], [URLs](urls), [command], [crontabs](crontab), [Python](python), [jobs], [fencing], [moves], [metrics], [costs], [errors], [outages], [troubleshooting] |
//! | promises | [safety], [compatibility], [performance] |
//!
//! These modules exist only in the documentation. A path in parentheses names a file in dlock's repository. The README
//! of a store is also the front page of that store's crate.

// `testing/manual` runs the examples, because they need more dependencies than this crate has.
#![cfg(all(doc, not(doctest)))]

include!(concat!(env!("OUT_DIR"), "/manual.rs"));
