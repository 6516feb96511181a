//! [`Leash`]: passes the renewals and the loss of a lock on to a supervised command.

use super::{Settings, SupervisedCommand};
use dlocks::{LostCause, Moment};
use std::time::Duration;

/// The pause before `dlock` kills the job again. A process may have forked during the last attempt.
const KILL_PAUSE: Duration = Duration::from_millis(10);

/// The supervisor may be suspended, so `dlock` also kills the job directly at [`kill_at`](Self::kill_at).
pub(crate) struct Leash {
    settings: Settings,
    pub(crate) valid_until: Moment,
    pub(crate) kill_at: Moment,
    pub(crate) lost_cause: Option<LostCause>,
    pub(crate) has_killed: bool,
}

impl Leash {
    pub(crate) fn new(settings: Settings, valid_until: Moment) -> Self {
        Self { settings, valid_until, kill_at: valid_until - settings.margin, lost_cause: None, has_killed: false }
    }

    /// Whether a renewal still gives the job more time.
    pub(crate) fn is_intact(&self) -> bool {
        self.lost_cause.is_none() && !self.has_killed
    }

    pub(crate) async fn extend(&mut self, command: &mut SupervisedCommand, valid_until: Moment) {
        self.valid_until = valid_until;
        self.kill_at = valid_until - self.settings.margin;
        command.set_deadline(valid_until).await;
    }

    pub(crate) async fn end(&mut self, command: &mut SupervisedCommand, cause: LostCause, now: Moment) {
        self.lost_cause = Some(cause);
        self.kill_at = self.kill_at.min(now + self.settings.grace);
        command.end().await;
    }

    pub(crate) fn kill(&mut self, command: &mut SupervisedCommand, now: Moment) {
        self.has_killed = true;
        command.kill();
        self.kill_at = now + KILL_PAUSE;
    }
}
