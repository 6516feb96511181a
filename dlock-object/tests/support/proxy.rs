//! [`Proxy`]: the fixtures' HTTP proxy, in the terms of S3.

use dlock_fixtures::{HttpAction, HttpProxy};

/// What the proxy does with a request.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Action {
    Pass,
    /// Replies with this status and code, without forwarding the request.
    Refuse(u16, &'static str),
    /// Forwards the request, and still replies with this status and code.
    PassAndRefuse(u16, &'static str),
    /// Forwards the request without this header, like a server that ignores the header.
    Ignore(&'static str),
    /// Redirects each write to a login page, and answers each read with that page, like the gateway of a public Wi-Fi
    /// network.
    Login,
}

fn refusal(status: u16, code: &str) -> HttpAction {
    let body = format!("<Error><Code>{code}</Code><Message>refused by the test</Message></Error>");
    HttpAction::dated_reply(status, "application/xml", body)
}

pub(crate) struct Proxy(HttpProxy);

impl Proxy {
    pub(crate) fn start(server: u16) -> Self {
        Self(HttpProxy::start(server))
    }

    pub(crate) fn address(&self) -> String {
        self.0.address()
    }

    pub(crate) fn url(&self) -> String {
        format!("s3://test:secret@locks?endpoint=http://{}", self.address())
    }

    /// `act` receives the first line of each request.
    pub(crate) fn act(&self, mut act: impl FnMut(&str) -> Action + Send + 'static) {
        self.0.act(move |request| match act(request.first_line()) {
            Action::Pass => HttpAction::Pass,
            Action::Ignore(header) => HttpAction::Ignore(header),
            Action::Login if request.first_line().starts_with("PUT") => {
                HttpAction::Reply(303, "location: /login\r\n".to_owned(), String::new())
            }
            Action::Login => HttpAction::Reply(200, "etag: \"login\"\r\n".to_owned(), "login".to_owned()),
            Action::Refuse(status, code) => refusal(status, code),
            Action::PassAndRefuse(status, code) => HttpAction::AfterPassing(Box::new(refusal(status, code))),
        });
    }

    pub(crate) fn take_log(&self) -> Vec<String> {
        self.0.take_log()
    }
}
