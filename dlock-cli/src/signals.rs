//! [`Signals`]: the signals that `dlock` receives, for itself or on behalf of its command.

use signal_hook::consts::{SIGHUP, SIGINT, SIGQUIT, SIGTERM};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The time limit for releasing a lock after an error or a termination signal.
pub(crate) const CLEAN_UP_TIMEOUT: Duration = Duration::from_millis(500);

/// The signals that `dlock` forwards to the command. Signals that were ignored at startup, for example by `nohup`, stay
/// ignored.
pub(crate) struct Signals {
    streams: Vec<(Signal, i32)>,
    /// Handles SIGCHLD. If SIGCHLD is ignored, the kernel discards the exit statuses of child processes.
    _children: Signal,
    /// The number of the last termination signal, or zero. The signal handler itself sets the flags, because a signal
    /// to the whole process group may end the command before the streams report it.
    termination: Arc<AtomicUsize>,
    /// Whether a SIGINT has arrived that the command has not handled.
    is_interrupted: Arc<AtomicBool>,
    /// Whether a SIGINT is known to have reached the caller too.
    is_caller_interrupted: bool,
}

impl Signals {
    pub(crate) fn new() -> io::Result<Self> {
        let ignored = ignored();
        let kinds = [
            SignalKind::terminate(),
            SignalKind::interrupt(),
            SignalKind::hangup(),
            SignalKind::quit(),
            SignalKind::user_defined1(),
            SignalKind::user_defined2(),
        ];
        let handled = kinds.into_iter().filter(|kind| ignored & (1 << (kind.as_raw_value() - 1)) == 0);
        let streams: Vec<_> =
            handled.map(|kind| Ok((signal(kind)?, kind.as_raw_value()))).collect::<io::Result<_>>()?;
        let termination = Arc::default();
        let is_interrupted = Arc::default();
        for (_, number) in streams.iter().filter(|(_, number)| Self::is_terminating(*number)) {
            signal_hook::flag::register_usize(*number, Arc::clone(&termination), number.unsigned_abs() as usize)?;
            if *number == SIGINT {
                signal_hook::flag::register(SIGINT, Arc::clone(&is_interrupted))?;
            }
        }
        Ok(Self {
            streams,
            _children: signal(SignalKind::child())?,
            termination,
            is_interrupted,
            is_caller_interrupted: false,
        })
    }

    /// Whether this is a termination signal, and not SIGUSR1 or SIGUSR2.
    pub(crate) fn is_terminating(number: i32) -> bool {
        [SIGTERM, SIGINT, SIGHUP, SIGQUIT].contains(&number)
    }

    pub(crate) fn was_told_to_end(&self) -> bool {
        self.termination().is_some()
    }

    /// The number of the last termination signal.
    pub(crate) fn termination(&self) -> Option<i32> {
        i32::try_from(self.termination.load(Ordering::SeqCst)).ok().filter(|number| *number != 0)
    }

    /// Records that the signal `number` was sent to the whole process group.
    pub(crate) fn group_received(&mut self, number: i32) {
        self.is_caller_interrupted |= number == SIGINT;
    }

    /// Records the command's exit status. A command that does not end with 130 has handled any earlier Ctrl-C, as
    /// `psql` does.
    pub(crate) fn command_exited(&self, status: u8) {
        if status != crate::exit::of_signal(SIGINT) {
            self.is_interrupted.store(false, Ordering::SeqCst);
        }
    }

    /// After Ctrl-C, terminates this process with SIGINT. bash stops a script only if the running program dies of the
    /// signal, and not if it exits with 130.
    pub(crate) fn die_if_interrupted(&self) {
        if self.is_interrupted.load(Ordering::SeqCst)
            && (self.is_caller_interrupted || crate::supervisor::has_terminal())
            // The first process of a container can't be killed by its own signal.
            && std::process::id() != 1
        {
            let _ = signal_hook::low_level::emulate_default_handler(SIGINT);
        }
    }

    /// Waits for the next termination signal. Cancel-safe.
    pub(crate) async fn terminated(&mut self) -> i32 {
        loop {
            let number = self.next().await;
            if Self::is_terminating(number) {
                return number;
            }
        }
    }

    /// Drops `work` at the first signal, and returns that signal's number.
    pub(crate) async fn unless_signalled<T>(&mut self, work: impl Future<Output = T>) -> Result<T, i32> {
        tokio::select! {
            biased;
            number = self.next() => Err(number),
            output = Box::pin(work) => Ok(output),
        }
    }

    /// Waits for `work` to finish. After a further termination signal, waits at most [`CLEAN_UP_TIMEOUT`].
    pub(crate) async fn finish<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let mut work = Box::pin(work);
        tokio::select! {
            biased;
            output = &mut work => return Some(output),
            _ = self.terminated() => {}
        }
        tokio::time::timeout(CLEAN_UP_TIMEOUT, work).await.ok()
    }

    /// Waits for the next signal, and returns its number. Cancel-safe.
    pub(crate) async fn next(&mut self) -> i32 {
        let received = self.streams.iter_mut().map(|(stream, number)| {
            Box::pin(async move {
                stream.recv().await;
                *number
            })
        });
        if received.len() == 0 {
            std::future::pending().await
        } else {
            futures_util::future::select_all(received).await.0
        }
    }
}

/// The signals that this process ignores, as a bit mask. On systems without `/proc`, the mask is zero.
fn ignored() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok()).unwrap_or_default()
}
