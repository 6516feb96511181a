//! [`Notes`]: what a running case reports besides its failure, and [`Gap`]: why a case has no result.

use crate::Outcome;
use crate::failure::Failure;
use dlock_core::backend::locked;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::path::Path;
use std::pin::pin;
use std::sync::{Arc, Mutex, Once, OnceLock};

/// The last line of the outcome of a case that has left out some checks, but has reached its end.
pub(crate) const OTHERS_PASSED: &str = "the other checks of the case have passed";

/// Why a case is ignored. If a case has several reasons, the last one in this list counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Gap {
    /// The backend lacks the feature.
    NotApplicable,
    /// The environment variables of the run leave the case out.
    OtherLevel,
    /// The case did not reach all the code that it tests.
    NotChecked,
}

impl Gap {
    /// How the text of [`Outcome::Ignored`](crate::Outcome::Ignored) begins. That closed enum has no other place for
    /// the gap.
    pub(crate) fn prefix(self) -> &'static str {
        match self {
            Gap::NotApplicable | Gap::OtherLevel => "",
            Gap::NotChecked => "not checked: ",
        }
    }

    /// What the summary of a run calls such cases.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Gap::NotApplicable => "not applicable",
            Gap::OtherLevel => "not run at this level",
            Gap::NotChecked => "not checked",
        }
    }
}

/// Why a case that has not failed has no full result.
#[derive(Clone, Debug)]
pub(crate) struct Reasons {
    pub(crate) gap: Gap,
    pub(crate) texts: Vec<String>,
    /// Whether the case has reached its end, and has only left out some checks.
    have_others_passed: bool,
}

impl Reasons {
    pub(crate) fn one(gap: Gap, why: impl Into<String>) -> Self {
        Self { gap, texts: vec![why.into()], have_others_passed: false }
    }

    pub(crate) fn outcome(&self) -> Outcome {
        let mut lines: Vec<_> = self.texts.iter().map(|why| format!("{}{why}", self.gap.prefix())).collect();
        lines.extend(self.have_others_passed.then(|| OTHERS_PASSED.to_owned()));
        Outcome::Ignored(lines.join("\n"))
    }
}

/// How a case that has not failed has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    Reached,
    Stopped,
}

thread_local! {
    /// Belongs to the case that this thread works for. Each case has its own runtime and threads.
    static CURRENT: RefCell<Notes> = RefCell::default();
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Notes {
    gaps: Arc<Mutex<BTreeSet<(Gap, String)>>>,
    failed_call: Arc<OnceLock<String>>,
    first_panic: Arc<OnceLock<Failure>>,
    is_of_a_case: bool,
}

impl Notes {
    /// Makes the functions of this module report to this value, if they run on this thread.
    pub(crate) fn enter(&self) {
        static HOOK: Once = Once::new();
        HOOK.call_once(note_panics);
        CURRENT.set(Self { is_of_a_case: true, ..self.clone() });
    }

    /// The first panic on any thread of the case, even if nobody has awaited its task.
    pub(crate) fn first_panic(&self) -> Option<Failure> {
        self.first_panic.get().cloned()
    }

    /// `None` if the case has checked everything.
    pub(crate) fn reasons(&self, end: End) -> Option<Reasons> {
        let gaps = locked(&self.gaps);
        let (last, _) = gaps.last()?;
        Some(Reasons {
            gap: *last,
            texts: gaps.iter().filter(|(gap, _)| gap == last).map(|(_, why)| why.clone()).collect(),
            have_others_passed: end == End::Reached && gaps.iter().all(|(gap, _)| *gap == Gap::NotChecked),
        })
    }

    /// The call that was under test when the case failed, if the case tests several.
    pub(crate) fn failed_call(&self) -> Option<&str> {
        self.failed_call.get().map(String::as_str)
    }
}

fn note_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let is_in_case = CURRENT.try_with(|notes| {
            let notes = notes.borrow();
            let _ = notes.first_panic.set(Failure::of(panic.payload()));
            notes.is_of_a_case
        });
        // The report has the suite's own assertions. Only a panic of the backend is news.
        let folder = Path::new(file!()).parent().unwrap_or(Path::new(""));
        let is_of_the_suite = panic.location().is_some_and(|place| Path::new(place.file()).starts_with(folder));
        let wants_backtrace = std::env::var_os("RUST_BACKTRACE").is_some_and(|value| value != "0");
        if is_in_case != Ok(true) || !is_of_the_suite || wants_backtrace {
            print(panic);
        }
    }));
}

fn note(gap: Gap, reason: String) {
    CURRENT.with_borrow(|notes| locked(&notes.gaps).insert((gap, reason)));
}

/// Makes the current case count as not applicable, unless it fails. The case goes on.
pub(crate) fn ignore(reason: impl Into<String>) {
    note(Gap::NotApplicable, reason.into());
}

/// Like [`ignore`], for a check that applies, but that the case must leave out. `advice` names the check. After a
/// semicolon, it says what to add.
pub(crate) fn not_checked(advice: impl Into<String>) {
    note(Gap::NotChecked, advice.into());
}

/// Like [`not_checked`], but ends the case.
pub(crate) fn stop(advice: &str) -> ! {
    not_checked(advice);
    Failure::Stopped.raise()
}

/// Like [`ignore`], but ends the case.
pub(crate) fn does_not_apply(reason: &str) -> ! {
    ignore(reason);
    Failure::Stopped.raise()
}

/// Names the call under test, just before the case fails.
pub(crate) fn blame(call: impl Into<String>) {
    CURRENT.with_borrow(|notes| drop(notes.failed_call.set(call.into())));
}

/// Runs `checks`. If they fail, [blames](blame) the call that `call` then returns. Checks that run at the same time are
/// not blamed.
#[allow(clippy::future_not_send, reason = "a case runs on one thread")]
pub(crate) async fn testing<T>(call: impl Fn() -> Option<String>, checks: impl Future<Output = T>) -> T {
    struct Blame<'a, F: Fn() -> Option<String>>(&'a F);
    impl<F: Fn() -> Option<String>> Drop for Blame<'_, F> {
        fn drop(&mut self) {
            if let Some(call) = std::thread::panicking().then(self.0).flatten() {
                blame(call);
            }
        }
    }
    let mut checks = pin!(checks);
    poll_fn(|context| {
        let _blame = Blame(&call);
        checks.as_mut().poll(context)
    })
    .await
}
