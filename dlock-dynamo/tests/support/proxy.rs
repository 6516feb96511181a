//! [`Proxy`]: the fixtures' HTTP proxy, in the terms of DynamoDB.

use dlock_fixtures::{HttpAction, HttpProxy, HttpRequest};
use std::sync::Arc;

#[derive(Clone, Debug)]
pub(crate) struct Request {
    /// The name of the operation, such as `PutItem`.
    pub(crate) operation: String,
    /// The time in the signature, such as `20260131T235959Z`.
    pub(crate) signed: String,
    pub(crate) body: String,
}

/// What the proxy does with a request.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    Pass,
    /// Replies with this status and code, without forwarding the request.
    Refuse(u16, &'static str),
    /// Like `Refuse` with the status 400, and with these further fields of the JSON body.
    RefuseWith(&'static str, &'static str),
    /// Forwards the request, but sends no reply.
    LoseReply,
    /// Forwards the request twice, and returns the second reply.
    Twice,
    /// Closes the connection without forwarding the request.
    Reset,
    /// Closes the client's connection. The request reaches the server only after the test calls `notify_one`.
    Later(Arc<tokio::sync::Notify>),
}

impl From<&HttpRequest> for Request {
    fn from(request: &HttpRequest) -> Self {
        let header = |name| request.header(name).unwrap_or_default();
        Self {
            operation: header("x-amz-target").rsplit('.').next().unwrap_or_default().to_owned(),
            signed: header("x-amz-date").to_owned(),
            body: String::from_utf8_lossy(&request.body).into_owned(),
        }
    }
}

pub(crate) struct Proxy(HttpProxy);

impl Proxy {
    pub(crate) fn start(server: u16) -> Self {
        Self(HttpProxy::start(server))
    }

    pub(crate) fn url(&self) -> String {
        format!("dynamodb://test:secret@locks?endpoint=http://{}", self.0.address())
    }

    pub(crate) fn act(&self, mut act: impl FnMut(&Request) -> Action + Send + 'static) {
        let runtime = tokio::runtime::Handle::current();
        self.0.act(move |request| match act(&request.into()) {
            Action::Pass => HttpAction::Pass,
            Action::Refuse(status, code) => {
                let body = format!(
                    r#"{{"__type":"com.amazonaws.dynamodb.v20120810#{code}","message":"refused by the test"}}"#
                );
                HttpAction::dated_reply(status, "application/x-amz-json-1.0", body)
            }
            Action::RefuseWith(code, fields) => {
                let body = format!(r#"{{"__type":"com.amazonaws.dynamodb.v20120810#{code}",{fields}}}"#);
                HttpAction::dated_reply(400, "application/x-amz-json-1.0", body)
            }
            Action::LoseReply => HttpAction::LoseReply,
            Action::Twice => HttpAction::Twice,
            Action::Reset => HttpAction::Reset,
            Action::Later(when) => {
                let runtime = runtime.clone();
                HttpAction::Later(Box::new(move |forward| {
                    runtime.block_on(when.notified());
                    forward();
                    when.notify_one();
                }))
            }
        });
    }

    /// Sets the server's clock ahead by this many seconds.
    pub(crate) fn set_ahead(&self, seconds: i64) {
        self.0.set_ahead(seconds);
    }

    pub(crate) fn take_log(&self) -> Vec<Request> {
        self.0.take_requests().iter().map(Request::from).collect()
    }
}
