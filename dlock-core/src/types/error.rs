//! [`Error`]: what went wrong, and whether the operation may have changed the store.

use super::location::Location;
use crate::{Host, LockInfo, LockKey, LostCause, Moment};
use std::borrow::Cow;
use std::error::Error as StdError;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

/// A result with an [`Error`] of this crate.
pub type Result<T, E = Error> = std::result::Result<T, E>;

/// The kind of an [`Error`], which tells the caller how to react.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum ErrorKind {
    /// A setting is not valid, such as a URL, a TTL or a limit.
    InvalidConfig,
    /// A lock key is empty, too long or contains a control character.
    InvalidKey,
    /// The store does not support the requested feature, or the backend's cargo feature is disabled.
    Unsupported,
    /// The store rejected the credentials, or the user lacks a permission.
    Unauthorized,
    /// The store did not reply, or can't serve requests at the moment. Or other clients kept changing the lock, so that
    /// no write of this call succeeded.
    Unavailable,
    /// The call did not get the lock within `wait_at_most`, because others held it or kept changing it.
    /// [`Error::lock_info`] shows the holders, if the store has reported them.
    TimedOut,
    /// The lock is no longer held. [`Error::lost_cause`] shows why.
    LeaseLost,
    /// The store has unreadable data under this key. The data was not changed.
    Corrupt,
    /// The client was closed, or its tokio runtime has shut down.
    Closed,
    /// Any other error.
    Unexpected,
    /// The call of a [`Scope`](crate::Scope) would wait indefinitely. Drop the scope's guards, and start the work
    /// again.
    Deadlock,
    /// A job has used all its [`attempts`](crate::Job::attempts) for this period or id, without a success.
    OutOfAttempts,
    /// An operator has [paused](crate::Job::pause) the job.
    Paused,
}

/// Whether the failed operation may have changed the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Effect {
    /// The store was not changed.
    NotApplied,
    /// The request may have changed the store, or may still change it.
    Unknown,
}

/// The error type of all operations.
///
/// `Display` shows one sentence, such as `redis: could not renew "jobs/7": the server did not answer`. [`Error::chain`]
/// adds the underlying errors, each once. Some drivers' errors include the text of their own source, so a reporter that
/// prints every [`source`](StdError::source), such as anyhow, shows that text twice.
#[derive(Clone)]
pub struct Error(Box<Inner>);

#[derive(Clone)]
struct Inner {
    kind: ErrorKind,
    effect: Effect,
    message: Cow<'static, str>,
    backend: Option<&'static str>,
    /// In a move, whether `backend` is the old or the new store.
    role: Option<&'static str>,
    operation: Option<&'static str>,
    key: Option<LockKey>,
    /// The hosts in the store URL. Set only for errors that occur while connecting to the store or preparing it.
    hosts: Option<String>,
    /// The server that failed. It is shown only after `located` has checked that it is no secret.
    address: Option<String>,
    is_located: bool,
    source: Option<Arc<dyn StdError + Send + Sync>>,
    info: Option<LockInfo>,
    lost: Option<LostCause>,
    is_not_set_up: bool,
    /// Whether the client's locks have left this store (rule M7).
    has_moved: bool,
    is_passing: bool,
    has_lasted: bool,
    pause_end: Option<Moment>,
    is_of_tls_mismatch: bool,
    /// Whether the request may have been sent, although it has no effect.
    is_of_read: bool,
    blame: Blame,
}

/// What a message says about a call that has run out of time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blame {
    /// The cause is known, or the call has not run out of time.
    Certain,
    /// The message names the usual cause, but the call may have lost every race instead.
    Assumed,
    /// The writes of other clients have won every race (rule E12).
    OtherWriters,
}

impl Error {
    /// Creates an error for an operation that did not change the store. Write `message` in lower case. If the caller
    /// can fix the problem, end the message by saying how.
    pub fn new(kind: ErrorKind, message: impl Into<Cow<'static, str>>) -> Self {
        Self(Box::new(Inner {
            kind,
            effect: Effect::NotApplied,
            message: message.into(),
            backend: None,
            role: None,
            operation: None,
            key: None,
            hosts: None,
            address: None,
            is_located: false,
            source: None,
            info: None,
            lost: None,
            is_not_set_up: false,
            has_moved: false,
            is_passing: false,
            has_lasted: false,
            pause_end: None,
            is_of_tls_mismatch: false,
            is_of_read: false,
            blame: Blame::Certain,
        }))
    }

    /// Creates an error of the kind [`ErrorKind::InvalidConfig`]. Name the invalid setting in `message`, and say how to
    /// fix it.
    pub fn invalid_config(message: impl Into<Cow<'static, str>>) -> Self {
        Self::new(ErrorKind::InvalidConfig, message)
    }

    /// The error for a lock that is no longer held.
    pub fn lost(cause: LostCause) -> Self {
        let mut error = Self::new(ErrorKind::LeaseLost, format!("the lease was lost: {cause}"));
        error.0.lost = Some(cause);
        error
    }

    /// The error for a request that got no reply. `effect` says whether the store may have carried it out.
    pub(crate) fn no_answer(effect: Effect) -> Self {
        Self::new(ErrorKind::Unavailable, "the store did not answer in time").assumed().of_read().with_effect(effect)
    }

    /// The error of a call whose writes have all lost against those of other clients. `kind` is `TimedOut` for a wait.
    pub(crate) fn crowded(kind: ErrorKind) -> Self {
        let mut error = Self::new(kind, crowded_message(kind));
        error.0.blame = Blame::OtherWriters;
        error
    }

    /// Records that the call has run out of time, and that the message only names the usual cause.
    pub(crate) fn assumed(mut self) -> Self {
        self.0.blame = Blame::Assumed;
        self
    }

    /// Replaces an [assumed](Self::assumed) cause if the lock `is_crowded`. The kind and the effect stay, so that each
    /// caller reacts as it would otherwise.
    pub(crate) fn or_crowded(mut self, is_crowded: bool) -> Self {
        if is_crowded && self.0.blame == Blame::Assumed {
            self.0.message = crowded_message(self.kind()).into();
            self.0.blame = Blame::OtherWriters;
            self.0.source = None;
        }
        self
    }

    /// Whether the message blames the writes of other clients.
    pub(crate) fn is_crowded(&self) -> bool {
        self.0.blame == Blame::OtherWriters
    }

    /// A read never changes anything, even if the store reports an unknown outcome.
    pub(crate) fn of_read(mut self) -> Self {
        self.0.is_of_read = true;
        self.with_effect(Effect::NotApplied)
    }

    /// Whether a request that has failed after the time `took` has gone unanswered, as on a dead connection (rule K7).
    /// A driver may also spend that time on refused connections, but then knows that it has sent nothing.
    pub(crate) fn is_unanswered(&self, took: Duration, op_timeout: Duration) -> bool {
        let may_be_sent = self.effect() == Effect::Unknown || self.0.is_of_read;
        self.is_retryable() && may_be_sent && took >= op_timeout / 4 * 3
    }

    pub(crate) fn closed() -> Self {
        Self::new(ErrorKind::Closed, "the client was closed")
    }

    /// Adds the underlying error, whose text must not contain secrets.
    #[must_use]
    pub fn with_source(mut self, source: impl Into<Box<dyn StdError + Send + Sync>>) -> Self {
        self.0.source = Some(source.into().into());
        self
    }

    /// Records whether the operation may have changed the store.
    #[must_use]
    pub fn with_effect(mut self, effect: Effect) -> Self {
        self.0.effect = effect;
        self
    }

    /// Adds the backend's name.
    #[must_use]
    pub fn with_backend(mut self, name: &'static str) -> Self {
        if self.0.role.is_none() || self.0.backend.is_none() {
            self.0.backend = Some(name);
        }
        self
    }

    /// Says which store of a move has failed. The error keeps the name of that store's backend from now on.
    pub(crate) fn in_store(mut self, role: &'static str) -> Self {
        self.0.role = self.0.role.or(Some(role));
        self
    }

    /// Whether a listing can continue with the other locks after this error.
    pub(crate) fn concerns_one_lock(&self) -> bool {
        matches!(self.kind(), ErrorKind::Corrupt | ErrorKind::Unsupported)
    }

    /// Adds the operation, such as `"acquire"`, and the key of the affected lock. Does not overwrite an existing
    /// operation or key.
    #[must_use]
    pub fn during(mut self, operation: &'static str, key: Option<&LockKey>) -> Self {
        self.0.operation = self.0.operation.or(Some(operation));
        self.0.key = self.0.key.take().or_else(|| key.cloned());
        self
    }

    /// Replaces the operation, for a caller whose own operation consists of other ones.
    #[must_use]
    pub fn with_operation(mut self, operation: &'static str) -> Self {
        self.0.operation = Some(operation);
        self
    }

    /// Replaces the key, for a caller that has used another lock on the way.
    pub(crate) fn with_key(mut self, key: &LockKey) -> Self {
        self.0.key = Some(key.clone());
        self
    }

    /// Records that the table or bucket for the locks does not exist yet.
    #[must_use]
    pub fn not_set_up(mut self) -> Self {
        self.0.is_not_set_up = true;
        self
    }

    /// Whether the backend has reported that its table or bucket does not exist yet. `dlock init` creates it.
    pub fn is_not_set_up(&self) -> bool {
        self.0.is_not_set_up
    }

    pub(super) fn moved(mut self) -> Self {
        self.0.has_moved = true;
        self
    }

    /// Records that this error may be transient, although its kind is usually permanent. A call that retries during an
    /// outage then also retries after this error.
    #[must_use]
    pub fn passing(mut self) -> Self {
        self.0.is_passing = true;
        self
    }

    /// Whether the backend has marked this error as [`passing`](Self::passing). For example, an address that leads to a
    /// Redis replica is either wrong, or in the middle of a failover.
    pub fn is_passing(&self) -> bool {
        self.0.is_passing
    }

    // Rules E16 and T6.
    /// Records that the store grants no lock before `end`, as after a failover. A backend returns such an
    /// [`Unavailable`](ErrorKind::Unavailable) error at once, also from `acquire`. A waiter then asks again at `end`,
    /// or gets this error if its time is up before.
    #[must_use]
    pub fn with_pause_until(mut self, end: Moment) -> Self {
        self.0.pause_end = Some(end);
        self
    }

    /// The end of the pause, if the backend has reported one with [`with_pause_until`](Self::with_pause_until).
    pub fn pause_end(&self) -> Option<Moment> {
        self.0.pause_end
    }

    /// The cause, without the backend, the operation and the key.
    pub fn message(&self) -> &str {
        &self.0.message
    }

    /// Adds the hosts from the store URL, unless the message already names them all.
    pub(crate) fn with_hosts(mut self, hosts: &[Host]) -> Self {
        let hosts: Vec<_> = hosts.iter().map(Host::to_string).collect();
        if !hosts.iter().all(|host| contains_word(&self.0.message, host)) {
            self.0.hosts = Some(hosts.join(","));
        }
        self
    }

    /// Records the server that failed, as `host:port`. If the kind is [`Unavailable`](ErrorKind::Unavailable), the
    /// client adds this address to the message, instead of the hosts in the URL.
    ///
    /// Don't write the address into the message yourself, because the host of a mistyped URL can be part of a password.
    #[must_use]
    pub fn with_address(mut self, address: impl Into<String>) -> Self {
        self.0.address = Some(address.into());
        self
    }

    /// Inserts the address of an outage between the message's cause and its advice. Only the first call has an effect.
    pub(crate) fn located(mut self, location: &Location) -> Self {
        if !self.is_retryable() || std::mem::replace(&mut self.0.is_located, true) {
            return self;
        }
        let causes = std::iter::successors(Some(&self), |&error| error.source()?.downcast_ref());
        let reported = causes.filter_map(|error| error.0.address.clone()).last();
        let (label, address) = match (location, &reported) {
            (Location::Doubtful, _) | (Location::Unknown, None) => return self,
            (_, Some(address)) => ("", address.as_str()),
            (Location::Hosts(hosts), None) => ("store: ", &**hosts),
        };
        let Inner { message, hosts, .. } = &mut *self.0;
        if !contains_word(message, address) && hosts.as_deref() != Some(address) {
            let end_of_cause = message.find("; ").unwrap_or(message.len());
            message.to_mut().insert_str(end_of_cause, &format!(" ({label}{address})"));
        }
        self
    }

    /// Adds the lock's state as last reported by the store.
    #[must_use]
    pub fn with_lock_info(mut self, info: LockInfo) -> Self {
        self.0.info = Some(info);
        self
    }

    /// What went wrong.
    pub fn kind(&self) -> ErrorKind {
        self.0.kind
    }

    /// Whether the operation may have changed the store.
    pub fn effect(&self) -> Effect {
        self.0.effect
    }

    /// Whether the kind is [`ErrorKind::Unavailable`], so that a retry may succeed. Also see
    /// [`is_passing`](Self::is_passing).
    pub fn is_retryable(&self) -> bool {
        self.0.kind == ErrorKind::Unavailable
    }

    /// Records that a call has already given this error its time to pass, so that an outer call does not wait for that
    /// time again.
    pub(crate) fn lasted(mut self) -> Self {
        self.0.has_lasted = true;
        self
    }

    pub(crate) fn has_lasted(&self) -> bool {
        self.0.has_lasted
    }

    pub(crate) fn of_tls_mismatch(mut self) -> Self {
        self.0.is_of_tls_mismatch = true;
        self
    }

    pub(super) fn is_of_tls_mismatch(&self) -> bool {
        self.0.is_of_tls_mismatch
    }

    /// The backend's name. During a move, this is the backend of the store that has failed.
    pub fn backend(&self) -> Option<&'static str> {
        self.0.backend
    }

    /// The operation, such as `acquire` or `renew`.
    pub fn operation(&self) -> Option<&'static str> {
        self.0.operation
    }

    /// The key of the affected lock.
    pub fn key(&self) -> Option<&LockKey> {
        self.0.key.as_ref()
    }

    /// For [`ErrorKind::TimedOut`]: the lock's state as last reported by the store.
    pub fn lock_info(&self) -> Option<&LockInfo> {
        self.0.info.as_ref()
    }

    /// The error and all its sources on one line, for logs.
    pub fn chain(&self) -> String {
        let mut chain = self.to_string();
        let mut source = self.source();
        while let Some(error) = source {
            // Some errors already include the text of their source.
            let text = error.to_string();
            if !chain.ends_with(&text) && !contains_word(&chain, &text) {
                chain = format!("{chain}: {text}");
            }
            source = error.source();
        }
        chain
    }

    /// For [`ErrorKind::LeaseLost`]: why the lock was lost.
    pub fn lost_cause(&self) -> Option<LostCause> {
        self.0.lost
    }
}

fn crowded_message(kind: ErrorKind) -> String {
    let until = match kind {
        ErrorKind::TimedOut => " until the wait timeout expired",
        _ => ", so every write of this client lost the race",
    };
    let remedy = "run nearer to the store, or spread the calls over several keys";
    format!("other clients kept changing the lock{until}; {remedy}")
}

/// Whether a call has failed because the writes of other clients have won every race.
pub fn is_crowded(error: &Error) -> bool {
    error.is_crowded()
}

/// Whether `text` contains `word` as a whole word. For example, "the database" does not contain the word "data".
fn contains_word(text: &str, word: &str) -> bool {
    text.match_indices(word).any(|(start, _)| {
        !text[..start].ends_with(char::is_alphanumeric)
            && !text[start + word.len()..].starts_with(char::is_alphanumeric)
    })
}

/// Whether the client gets no lock because its URL is from before a move.
pub fn has_moved(error: &Error) -> bool {
    error.0.has_moved
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.0.backend, self.0.role) {
            (Some(backend), Some(role)) => write!(f, "{backend} (the {role} store): ")?,
            (Some(backend), None) => write!(f, "{backend}: ")?,
            (None, Some(role)) => write!(f, "the {role} store: ")?,
            (None, None) => {}
        }
        if let Some(operation) = self.0.operation {
            write!(f, "could not {operation}")?;
            if let Some(key) = &self.0.key {
                write!(f, " {key:?}")?;
            }
            if let Some(hosts) = &self.0.hosts {
                let preposition = if operation == "connect" { "to" } else { "on" };
                write!(f, " {preposition} {hosts}")?;
            }
            f.write_str(": ")?;
        }
        f.write_str(&self.0.message)
    }
}

impl fmt::Debug for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?} ({:?}): {}", self.0.kind, self.0.effect, self.chain())
    }
}

impl StdError for Error {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        self.0.source.as_deref().map(|source| source as _)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_as_small_as_a_pointer_and_reads_as_one_sentence() {
        assert_eq!(size_of::<Error>(), size_of::<usize>());
        let error = Error::new(ErrorKind::Unavailable, "no answer within 2s")
            .with_backend("redis")
            .during("renew", LockKey::new("jobs/7").ok().as_ref())
            .with_effect(Effect::Unknown);
        assert_eq!(error.to_string(), r#"redis: could not renew "jobs/7": no answer within 2s"#);
        assert!(error.is_retryable());
        assert_eq!(error.effect(), Effect::Unknown);
    }
}
