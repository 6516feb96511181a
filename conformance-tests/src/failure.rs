//! [`Failure`]: why a case has not reached its end.

use crate::step::Step;
use std::any::Any;
use std::fmt;

/// Begins the text of a case whose time limit has run out. The closed enum [`Outcome`](crate::Outcome) has no other
/// place for that.
pub(crate) const DELAY: &str = "[delay] ";

#[derive(Clone, Debug)]
pub(crate) enum Failure {
    /// The case has seen a wrong result.
    Wrong(String),
    /// A time limit has run out.
    Late(String),
    /// A call or the whole case has not ended.
    Hangs(String),
    /// A step that many cases share has seen a wrong result, or has run out of time.
    InStep(Step, Box<Failure>),
    /// The case has ended itself, because it can't check its requirement.
    Stopped,
}

impl Failure {
    /// Ends the current case. Unlike a panic, this prints nothing.
    pub(crate) fn raise(self) -> ! {
        std::panic::resume_unwind(Box::new(self))
    }

    /// Reads the payload of a panic, or of [`raise`](Self::raise).
    pub(crate) fn of(payload: &(dyn Any + Send)) -> Self {
        if let Some(failure) = payload.downcast_ref::<Self>() {
            return failure.clone();
        }
        let text = payload.downcast_ref::<String>().map(String::as_str).or_else(|| payload.downcast_ref().copied());
        Self::Wrong(text.unwrap_or("it panicked").to_owned())
    }

    /// Whether a starved machine could cause this failure in a correct backend.
    pub(crate) fn is_about_time(&self) -> bool {
        match self {
            Self::InStep(_, failure) => failure.is_about_time(),
            _ => matches!(self, Self::Late(_) | Self::Hangs(_)),
        }
    }

    /// Assigns the failure to `step`, unless it has a step.
    pub(crate) fn in_step(self, step: Step) -> Self {
        match self {
            Self::Wrong(_) | Self::Late(_) => Self::InStep(step, Box::new(self)),
            _ => self,
        }
    }

    pub(crate) fn step(&self) -> Option<Step> {
        match self {
            Self::InStep(step, _) => Some(*step),
            Self::Hangs(_) => Some(Step::Return),
            _ => None,
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Wrong(why) => f.write_str(why),
            Self::Late(why) => write!(f, "{DELAY}{why}"),
            Self::Hangs(why) => write!(f, "the backend hangs: {why}"),
            Self::InStep(_, failure) => failure.fmt(f),
            Self::Stopped => f.write_str("the case was stopped"),
        }
    }
}
