//! What the supervisor does about the processes that outlive the command.

use super::{Supervisor, unsignalled};
use crate::supervisor::job::{Member, names};
use crate::supervisor::message::Report;
use crate::supervisor::{QUIET_TIME, Settings};
use crate::text;
use dlocks::Moment;
use rustix::process::Signal;

/// The command has exited, but other members of the job may still run.
pub(super) struct Exit {
    pub(super) status: u8,
    pub(super) at: Moment,
    /// When the other members get SIGTERM, unless they are work.
    pub(super) linger_end: Moment,
    /// Whether the other members may be the work of a command that has succeeded, and get more time.
    pub(super) expects_work: bool,
    /// Whether no member was left when the job had to be terminated.
    pub(super) had_finished: bool,
    /// What `dlock` was last told.
    has_work: bool,
    /// Since when the job has had no member.
    empty_since: Option<Moment>,
    /// When the members that ignore SIGTERM get SIGKILL. `None` until they have got SIGTERM.
    kill_at: Option<Moment>,
    has_named_leftovers: bool,
    has_named_work: bool,
    has_reported_wait: bool,
}

impl Exit {
    pub(super) fn new(status: u8, at: Moment, settings: Settings, was_signalled: bool) -> Self {
        Self {
            status,
            at,
            linger_end: at + settings.linger.short,
            expects_work: status == 0 && !was_signalled && settings.linger.expects_work(),
            had_finished: false,
            has_work: true,
            empty_since: None,
            kill_at: None,
            has_named_leftovers: false,
            has_named_work: false,
            has_reported_wait: false,
        }
    }
}

impl Supervisor {
    /// Reports whether the command has left work. Returns the last report if the job has ended.
    pub(super) fn last_report(&mut self, now: Moment) -> Option<Report> {
        let kill_at = self.kill_at();
        let exit = self.exit.as_mut()?;
        if exit.had_finished {
            return Some(Report::Ended(exit.status));
        }
        let members = self.job.members();
        let has_work = members.iter().any(Member::is_work);
        if std::mem::replace(&mut exit.has_work, has_work) != has_work {
            // This precedes the report of the exit, so that a signal between the two can't seem to interrupt work.
            // But it follows the report of a signal, which may have ended the work.
            let signal = self.reports.iter().position(|report| matches!(report, Report::Signalled));
            self.reports.insert(signal.map_or(0, |at| at + 1), Report::WorkLeft(has_work));
        }
        if !members.is_empty() {
            exit.empty_since = None;
            return None;
        }
        // A filter looks like a helper until its daemon has closed the pipe, which the daemon may be about to do.
        let settled_at = *exit.empty_since.get_or_insert(now) + QUIET_TIME.min(self.settings.linger.short);
        if self.job.has_helpers() && now < settled_at.min(kill_at) {
            return None;
        }
        Some(if self.terminated_at.is_some() { Report::Terminated } else { Report::Ended(exit.status) })
    }

    /// Reports once which processes the job still waits for. After the linger time, other messages name them.
    pub(super) fn name_leftovers(&mut self, now: Moment) {
        let Some(exit) = &mut self.exit else { return };
        if exit.has_named_leftovers || now < exit.at + QUIET_TIME || now >= exit.linger_end {
            return;
        }
        if let Some(names) = names(&self.job.members()) {
            exit.has_named_leftovers = true;
            self.reports.push(Report::Lingering(names));
        }
    }

    /// Whether the job still waits for background work. Says so once, and reports work that has used up its time.
    fn waits_for_work(&mut self, now: Moment) -> bool {
        let Some(exit) = &mut self.exit else { return false };
        if !exit.expects_work {
            return false;
        }
        let mut work = self.job.members();
        work.retain(Member::is_work);
        let limit = self.settings.linger.for_work;
        if !work.is_empty() && now < exit.at + limit {
            if !exit.has_named_work
                && let Some(names) = names(&work)
            {
                exit.has_named_work = true;
                self.notice(format!(
                    "keeping the lock for up to {} while the command's background work runs: {names}; if that is \
                     part of the job, end the script with `wait $!`; start a daemon with `setsid -f`, and pass \
                     --linger 10s to end what is no work, such as a tunnel",
                    text::duration(limit)
                ));
            }
            return true;
        }
        exit.expects_work = false;
        exit.linger_end = now;
        if !work.iter().all(Member::is_zombie) {
            self.reports.push(Report::WorkUnfinished);
        }
        false
    }

    /// Ends what the command has left running, once the linger time is over. The lock is healthy, so a member that is
    /// stopping gracefully gets all the time that it needs.
    pub(super) fn end_leftovers(&mut self, now: Moment) {
        let is_early = |exit: &Exit| now < exit.linger_end || exit.empty_since.is_some();
        if self.exit.as_ref().is_none_or(is_early) || self.waits_for_work(now) {
            return;
        }
        let Some(exit) = &mut self.exit else { return };
        let grace = self.settings.grace;
        let linger = self.settings.linger.short;
        let kill_at = *exit.kill_at.get_or_insert((now + grace).max(exit.at + linger));
        let was_cut_short = exit.linger_end < exit.at + linger;
        let waited = exit.linger_end.since(exit.at);
        let (stopping, others): (Vec<_>, Vec<_>) =
            self.job.members().into_iter().partition(|member| member.is_stopping);
        let is_wait_reported = stopping.is_empty()
            || now < exit.linger_end + grace
            || std::mem::replace(&mut exit.has_reported_wait, true);
        if !is_wait_reported && let Some(names) = names(&stopping) {
            self.notice(format!("keeping the lock while these processes stop: {names}"));
        }
        let mut fresh = unsignalled(others.clone());
        if !fresh.is_empty() {
            self.job.with_members(|job, members| {
                fresh = unsignalled(members);
                job.terminate(&fresh);
            });
        }
        if let Some(names) = names(&fresh) {
            self.reports.push(Report::EndingLeftovers);
            self.notice(if was_cut_short {
                format!("sent SIGTERM to what the command left running: {names}")
            } else {
                let waited = text::rounded(waited);
                format!(
                    "sent SIGTERM to what still ran {waited} after the command had exited: {names}; --linger sets \
                     this time"
                )
            });
        }
        let deaf: Vec<_> = others.into_iter().filter(|member| member.has_ignored_signal).collect();
        // A process that is stopping may still need the others.
        if now >= kill_at && stopping.is_empty() && fresh.is_empty() {
            self.job.signal(&deaf, Signal::KILL);
            if !self.job.has_other_user()
                && let Some(names) = names(&deaf)
            {
                self.notice(format!("sent SIGKILL to what ignored SIGTERM: {names}"));
            }
        }
    }
}
