//! A test suite for dlock backends. To test your own backend, write a [`Harness`], which connects clients and can
//! inject faults. Then add a test target with `harness = false` and this `main`:
//!
//! ```no_run
//! # use dlock_conformance::{Harness, run};
//! # use dlock_core::backend::LockBackend;
//! # use dlock_core::{Result, memory::Memory};
//! # use std::sync::Arc;
//! #[derive(Debug)]
//! struct Mine(Memory);
//!
//! #[async_trait::async_trait]
//! impl Harness for Mine {
//!     async fn client(&self) -> Result<Arc<dyn LockBackend>> {
//!         Ok(Arc::new(self.0.another_client()))
//!     }
//! }
//!
//! fn main() -> std::process::ExitCode {
//!     run("mine", || Ok(Mine(Memory::new())))
//! }
//! ```
//!
//! If your store has a server, add `Fault::Proxy`, return [`Proxy::any_protocol`] from [`Harness::proxy`], and
//! implement [`Harness::proxied_client`]. The suite then injects faults into your real connections. If your backend is
//! a [`RecordStore`](dlock_core::backend::record::RecordStore), also add `Fault::RecordStore` and implement
//! [`Harness::record_store`]. With [`Harness::refuse_writes`], the suite checks that your backend never mistakes an
//! error of the store for a result. For a [`SessionStore`](dlock_core::backend::session::SessionStore), implement
//! [`Harness::session_store`] and [`Harness::compact`].
//!
//! Each case is a test, named after its group and requirement, for example `tokens::grow_after_a_release`. A case is
//! ignored if the backend lacks a feature, or if the case had to leave out one of its checks. The end of the run gives
//! each reason once, says what the harness must add, and lists the methods that were not checked. List the faults that
//! your store can't have in [`Harness::impossible_faults`], and the run stops asking for them. No case can detect
//! mistakes such as eviction, so also go through the checklist in [`dlock_core::backend`].
//!
//! One mistake fails many cases. So a run ends with its most basic failure: what the case saw, the call under test, the
//! requirement and the usual cause. Cases that fail in a step that they share, such as taking a free lock, are reported
//! once, with the cause of that step.
//!
//! A case that sees a wrong result, such as the loss of a lock that its client renews, is never repeated. If only a
//! timeout has expired, the message begins with `[delay]`. Requests and waits that are not about time may take 30 s. If
//! threads have waited for a CPU during a tenth of such a case, the suite says so on standard error, and repeats the
//! case once, alone. If that happens often, lower [`Harness::cases_at_once`].
//!
//! | | |
//! |---|---|
//! | `cargo test --test conformance` | all cases |
//! | `cargo test --test conformance lease::` | one group |
//! | `cargo test --test conformance -- --fail-fast` | after a failure, runs only the cases that are more basic |
//! | `DLOCK_CONFORMANCE_QUICK=1` | skips slow cases |
//! | `DLOCK_CONFORMANCE_GROUPS=lease,tokens` | skips all but these groups or cases |
//! | `DLOCK_CONFORMANCE_SLOW=expiry` | runs the slow cases of these groups in quick mode too |
//! | `DLOCK_CONFORMANCE_STRICT=1` | repeats no case |
//! | `DLOCK_SIMULATION_SEED=7` | plays only this sequence in the group `sequences` |
//! | `DLOCK_CONFORMANCE_JSON=report.json` | writes a report |
//! | `DLOCK_CONFORMANCE_LIMIT=600` | gives each case this many seconds instead of 200, and a slow case twice as many |
#![doc = include_str!("cases.md")]

mod any_sessions;
mod any_store;
mod behind_proxy;
#[cfg(target_os = "linux")]
mod blocked;
mod case;
mod cases;
mod context;
mod coverage;
mod delay;
mod execution;
mod explanation;
mod failure;
mod harness;
mod hooks;
mod order;
mod pauses;
pub mod proxy;
mod refusals;
mod report;
mod runner;
mod schedule;
mod starvation;
mod step;
mod unchecked;
mod waiter;
mod worker;

pub use any_sessions::AnySessionStore;
pub use any_store::{AnyPurge, AnyRecordStore, AnyVersion, any_store};
pub use case::{Case, cases};
pub use harness::{Fault, Harness};
pub use proxy::Proxy;
pub use refusals::assert_never_contended;
pub use report::{CaseResult, Outcome, Report, check, check_until, run_case};
pub use runner::run;
