//! The exit codes of `dlock`, and its error messages. The codes have the same meaning as in `sysexits.h` and in shells.

use dlocks::{Effect, Error, ErrorKind};
use std::process::ExitCode;

/// `dlock show --quiet` found that the lock is free.
pub(crate) const FREE: u8 = 1;
/// The command line, a key, a TTL or a crontab is not valid.
pub(crate) const USAGE: u8 = 64;
/// The store is down, or can't serve requests now.
pub(crate) const UNAVAILABLE: u8 = 69;
/// A check failed, jobs waited for each other in a cycle, or `dlock` had an unexpected error.
pub(crate) const SOFTWARE: u8 = 70;
pub(crate) const HELD_BY_OTHERS: u8 = 75;
/// The lock was lost while the command ran, or `dlock` ended the work at a time limit.
pub(crate) const LOST: u8 = 76;
/// A job has used all its `--attempts`, or is paused. Either way, it waits for an operator.
pub(crate) const OUT_OF_ATTEMPTS: u8 = 77;
/// The store is not set up, or its URL is not valid.
pub(crate) const CONFIG: u8 = 78;
pub(crate) const NOT_EXECUTABLE: u8 = 126;
pub(crate) const NOT_FOUND: u8 = 127;
/// The exit code of a program terminated by signal N is this number plus N.
pub(crate) const SIGNAL: u8 = 128;

/// The exit code of a program that the signal `number` has terminated.
pub(crate) fn of_signal(number: i32) -> u8 {
    SIGNAL.saturating_add(u8::try_from(number).unwrap_or_default())
}

#[derive(Debug)]
pub(crate) struct Failure {
    pub(crate) code: u8,
    pub(crate) message: String,
    /// Whether the table for the locks does not exist yet.
    pub(crate) is_not_set_up: bool,
    /// Whether a request may have taken a lock although its reply has not come.
    pub(crate) is_in_doubt: bool,
    /// Whether the store may serve requests later, although the exit code blames its URL.
    pub(crate) is_passing: bool,
}

impl Failure {
    pub(crate) fn new(code: u8, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), is_not_set_up: false, is_in_doubt: false, is_passing: false }
    }

    /// Whether a command that runs until it is stopped starts anyway.
    pub(crate) fn is_outage(&self) -> bool {
        self.code == UNAVAILABLE || self.is_passing
    }

    /// An error whose cause is on the command line.
    pub(crate) fn usage(error: Error) -> Self {
        Self::new(USAGE, error.chain())
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        let code = match error.kind() {
            _ if dlocks::backend::input::is_tls_mismatch(&error) => CONFIG,
            _ if dlocks::__private::has_moved(&error) => CONFIG,
            // Until the client is connected, `InvalidConfig` means that the store's URL is invalid.
            ErrorKind::InvalidConfig | ErrorKind::Unsupported | ErrorKind::Unauthorized | ErrorKind::Corrupt
                if matches!(error.operation(), None | Some("connect")) =>
            {
                CONFIG
            }
            ErrorKind::InvalidKey | ErrorKind::InvalidConfig => USAGE,
            ErrorKind::Unsupported | ErrorKind::Unauthorized | ErrorKind::Corrupt => CONFIG,
            ErrorKind::Unavailable => UNAVAILABLE,
            ErrorKind::TimedOut => HELD_BY_OTHERS,
            ErrorKind::LeaseLost => LOST,
            ErrorKind::OutOfAttempts | ErrorKind::Paused => OUT_OF_ATTEMPTS,
            _ => SOFTWARE,
        };
        let hint = if error.kind() == ErrorKind::OutOfAttempts { ", with --force" } else { "" };
        let is_in_doubt = error.effect() == Effect::Unknown;
        let is_passing = error.is_passing();
        Self { code, message: error.chain() + hint, is_not_set_up: error.is_not_set_up(), is_in_doubt, is_passing }
    }
}

impl From<std::io::Error> for Failure {
    fn from(error: std::io::Error) -> Self {
        Self::new(SOFTWARE, error.to_string())
    }
}

/// Prints a failure's message, and returns its exit code.
pub(crate) fn fail(failure: Failure) -> ExitCode {
    print_message(&failure.message);
    failure.code.into()
}

/// Prints a message to standard error.
pub(crate) fn print_message(message: &str) {
    print_after("", message);
}

/// Prints a message with `margin` in front of each of its lines.
pub(crate) fn print_after(margin: &str, message: &str) {
    use std::io::Write;
    let lines: Vec<_> = message.lines().map(crate::text::printable).collect();
    let text = format!("{margin}dlock: {}\n", lines.join(&format!("\n{margin}")));
    // One write keeps the message in one piece if the command prints at the same time.
    let _ = std::io::stderr().write_all(text.as_bytes());
}
