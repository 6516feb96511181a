//! Converts the HTTP client's errors to [`Error`]s.

use crate::connector::ProxyError;
use dlock_core::{Effect, Error, ErrorKind};
use http::Uri;
use std::error::Error as StdError;
use std::io;

/// How `hyper-util` reports that a proxy answered with status 407.
pub(crate) const PROXY_LOGIN: &str = "proxy authorization required";

/// `was_sent` is `false` if the client could not connect.
pub(crate) fn from_http(error: impl StdError + Send + Sync + 'static, was_sent: bool) -> Error {
    let proxy = causes(&error).find_map(|cause| Some(cause.downcast_ref::<ProxyError>()?.proxy.clone()));
    if let Some(proxy) = proxy {
        let (kind, message) = if has_cause(&error, |cause| cause.to_string().contains(PROXY_LOGIN)) {
            (
                ErrorKind::Unauthorized,
                format!("the proxy {proxy} rejected the login; write its URL as http://user:password@host:port"),
            )
        } else {
            (
                ErrorKind::Unavailable,
                format!("could not connect through the proxy {proxy}; check the proxy, or add the server to NO_PROXY"),
            )
        };
        return Error::new(kind, message).with_source(error).with_effect(Effect::NotApplied);
    }
    let message = if has_cause(&error, is_untrusted_certificate) {
        "the server's certificate is not trusted; check which authority signed it, and for which name"
    } else if has_cause(&error, is_refused) {
        "nothing listens at this address; check that the server is running"
    } else if was_sent {
        "the connection broke before the reply was complete"
    } else {
        "could not connect to the server; check the address, and whether it uses TLS"
    };
    let effect = if was_sent { Effect::Unknown } else { Effect::NotApplied };
    Error::new(ErrorKind::Unavailable, message).with_source(error).with_effect(effect)
}

/// The host and the port to which a request goes, for [`Error::with_address`].
pub fn address_of(uri: &Uri) -> String {
    let default_port = if uri.scheme_str() == Some("http") { 80 } else { 443 };
    format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(default_port))
}

pub(crate) fn no_answer() -> Error {
    Error::new(ErrorKind::Unavailable, "the server gave no answer in time").with_effect(Effect::Unknown)
}

/// Whether a request failed because the server's host name can't be resolved.
pub fn is_unknown_host(error: &Error) -> bool {
    has_cause(error, |error| error.to_string() == "dns error") && !has_cause(error, |error| error.is::<ProxyError>())
}

/// The error and its sources.
pub fn causes<'a>(error: &'a (dyn StdError + 'static)) -> impl Iterator<Item = &'a (dyn StdError + 'static)> {
    std::iter::successors(Some(error), |&error| error.source())
}

fn has_cause(error: &(dyn StdError + 'static), is: fn(&(dyn StdError + 'static)) -> bool) -> bool {
    causes(error).any(is)
}

fn is_untrusted_certificate(error: &(dyn StdError + 'static)) -> bool {
    error.to_string().contains("invalid peer certificate")
}

fn is_refused(error: &(dyn StdError + 'static)) -> bool {
    error.downcast_ref::<io::Error>().is_some_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}
