//! [`Rule`]: injects a fault into one request.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::sync::watch;

/// What the proxy does to a request or its reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The request and its reply are forwarded normally.
    Pass,
    /// The call fails as if the server had refused the connection. A TCP proxy has already accepted the connection, so
    /// it treats this action as [`Action::LoseRequest`].
    Refuse,
    /// The request is lost, and the connection is reset.
    LoseRequest,
    /// Only half of the request arrives before the connection is reset.
    CutRequest,
    /// The server carries out the request, but the reply is lost, and the connection is reset.
    LoseReply,
    /// The server carries out the request, but only half of the reply arrives before the connection is reset.
    CutReply,
    /// The server carries out the request, but the client receives nothing more on this connection, which stays open.
    Stall,
    /// The proxy holds back the request and all later data on this connection until [`Rule::resume`] is called. The
    /// server carries out the requests even if the client has disconnected.
    Hold,
    /// The server carries out the request twice, and the second reply is lost. This requires
    /// [`Framing::can_repeat`](super::Framing::can_repeat).
    Twice,
}

/// Selects the requests to which a rule applies.
#[derive(Clone)]
pub struct Requests {
    matches: Arc<Matches>,
    needs_text: bool,
}

type Matches = dyn Fn(&[u8]) -> bool + Send + Sync;

impl Requests {
    /// Selects the requests for which `matches` returns `true`.
    pub fn that(matches: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        Self { matches: Arc::new(matches), needs_text: false }
    }

    /// Selects the requests that contain this string, such as a key or a holder's id.
    ///
    /// The string also matches if everything but its letters and digits is percent-encoded, as in the URLs of Google
    /// Cloud Storage, or if all its bytes are written as lower-case hex digits.
    pub fn with(text: &str) -> Self {
        let encode = |byte: u8| match byte {
            _ if byte.is_ascii_alphanumeric() => char::from(byte).to_string(),
            _ => format!("%{byte:02X}"),
        };
        let hex = text.bytes().map(|byte| format!("{byte:02x}")).collect();
        let forms: [String; 3] = [text.to_owned(), text.bytes().map(encode).collect(), hex];
        let matches = move |request: &[u8]| {
            // The standard library searches text much faster than a loop does in a debug build.
            let request = String::from_utf8_lossy(request);
            forms.iter().any(|form| request.contains(form))
        };
        Self { needs_text: true, ..Self::that(matches) }
    }

    pub(super) fn needs_text(&self) -> bool {
        self.needs_text
    }

    /// Selects all requests.
    pub fn all() -> Self {
        Self::that(|_| true)
    }
}

impl fmt::Debug for Requests {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Requests")
    }
}

/// Injects a fault into one request and tracks whether the fault has occurred. Clones refer to the same rule.
#[derive(Clone, Debug)]
pub struct Rule(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    requests: Requests,
    nth: usize,
    seen: AtomicUsize,
    over: AtomicBool,
    action: Action,
    triggered: watch::Sender<bool>,
    resume: watch::Sender<bool>,
    answered: watch::Sender<bool>,
}

impl Rule {
    pub(super) fn new(requests: Requests, nth: usize, action: Action) -> Self {
        Self(Arc::new(Inner {
            requests,
            nth,
            seen: AtomicUsize::new(0),
            over: AtomicBool::new(false),
            action,
            triggered: watch::Sender::new(false),
            resume: watch::Sender::new(false),
            answered: watch::Sender::new(false),
        }))
    }

    pub(super) fn action(&self) -> Action {
        self.0.action
    }

    /// Counts the request if it matches the rule's filter. Returns whether the rule injects its fault into this
    /// request.
    pub(super) fn applies_to(&self, request: &[u8]) -> bool {
        if !(self.0.requests.matches)(request) {
            return false;
        }
        self.0.seen.fetch_add(1, Ordering::SeqCst) == self.0.nth && !self.0.over.load(Ordering::SeqCst)
    }

    pub(super) fn trigger(&self) {
        self.0.triggered.send_replace(true);
    }

    pub(super) fn answer(&self) {
        self.0.answered.send_replace(true);
    }

    pub(super) async fn resumed(&self) {
        let _ = self.0.resume.subscribe().wait_for(|gone| *gone).await;
    }

    /// The number of matching requests so far.
    pub fn seen(&self) -> usize {
        self.0.seen.load(Ordering::SeqCst)
    }

    /// Ends the fault. The rule still counts matching requests, but no longer acts on them.
    pub fn end(&self) {
        self.0.over.store(true, Ordering::SeqCst);
    }

    /// Whether the fault has happened.
    pub fn is_triggered(&self) -> bool {
        *self.0.triggered.borrow()
    }

    /// Waits until the fault has happened.
    pub async fn triggered(&self) {
        let _ = self.0.triggered.subscribe().wait_for(|triggered| *triggered).await;
    }

    /// Forwards the request that was held back.
    pub fn resume(&self) {
        self.0.resume.send_replace(true);
    }

    /// Waits until the server has answered the request that was held back.
    pub async fn answered(&self) {
        let _ = self.0.answered.subscribe().wait_for(|answered| *answered).await;
    }
}
