//! Names the cause of a failed connection.
//!
//! Drivers report a TLS problem like an outage. This module looks only at the first connection. Later, the same problem
//! may be a server that is being restarted with a new certificate, and the client must keep trying.

use super::schemes::TlsSchemes;
use crate::{Error, ErrorKind, StoreUrl};

/// Phrases in the errors of rustls and of servers, each with the message for it. The drivers pass many of these errors
/// on only as text.
const TLS_CAUSES: &[(&[&str], &str)] = &[
    (
        &["CaUsedAsEndEntity"],
        "the server's certificate is not trusted, because it is marked as an authority; name it with ca=, or if you \
         already do, make a new one with `openssl req -x509 -addext basicConstraints=CA:FALSE -addext \
         subjectAltName=DNS:host`",
    ),
    (
        &["UnknownIssuer", "invalid peer certificate: BadSignature"],
        "the server's certificate is not trusted, because its authority is unknown; add ca= (also called tls_ca or \
         sslrootcert) with a PEM file of the authority that signed it",
    ),
    (
        &["not valid for any names"],
        "the server's certificate is not trusted, because it has no subjectAltName; make a new one that has the \
         host's name there",
    ),
    (
        &["not valid for name", "NotValidForName"],
        "the server's certificate is not trusted, because it is for another name; use a host name that the \
         certificate lists",
    ),
    (
        &["invalid peer certificate: certificate expired", "invalid peer certificate: certificate not valid yet"],
        "the server's certificate is not trusted, because it has expired or is not valid yet; renew it, or set this \
         machine's clock",
    ),
    (
        &["UnsupportedCertVersion"],
        "the server's certificate is of X.509 version 1, which is not supported; make a new one with a \
         subjectAltName, which gives version 3",
    ),
    (&["invalid peer certificate"], "the server's certificate is not trusted; check it, and the parameter ca"),
    (
        &[
            "alert: BadCertificate",
            "alert: CertificateRequired",
            "alert: UnknownCA",
            "alert: CertificateUnknown",
            "alert: CertificateExpired",
            "alert: UnsupportedCertificate",
        ],
        "the server needs a client certificate that it trusts; add cert= and key=, or check who signed the \
         certificate and when it expires",
    ),
    (
        &["server does not support TLS"],
        "the server has no TLS, but the URL or the environment demands it; turn TLS on, or write tls=disable",
    ),
    (
        &["alert: ProtocolVersion", "alert: HandshakeFailure", "peer is incompatible"],
        "the server rejected the TLS handshake; check that it offers TLS 1.2 or 1.3, and whether it needs cert= and \
         key=",
    ),
];

fn mismatch(message: String, source: Option<String>) -> Error {
    let error = Error::new(ErrorKind::Unavailable, message).of_tls_mismatch();
    match source {
        Some(source) => error.with_source(source),
        None => error,
    }
}

/// What a probe of the server has found.
#[derive(PartialEq, Eq)]
#[cfg_attr(not(feature = "tls-no-provider"), allow(dead_code))]
pub(crate) enum Probed {
    /// The port speaks TLS and the URL does not, or the reverse.
    OtherScheme,
    /// The server ends the handshake with this alert.
    Alert(String),
}

pub(crate) fn with_tls_cause(error: Error, url: &StoreUrl, tls: Option<TlsSchemes>, probed: Option<Probed>) -> Error {
    // With these kinds, the backend has already named the cause.
    if matches!(error.kind(), ErrorKind::Unauthorized | ErrorKind::InvalidConfig) {
        return error;
    }
    let has_wrong_scheme = probed == Some(Probed::OtherScheme);
    let alert = if let Some(Probed::Alert(alert)) = probed { Some(alert) } else { None };
    let chain = error.chain() + alert.as_deref().unwrap_or_default();
    if let Some(TlsSchemes { plain, secure, .. }) = tls {
        let is_secure = url.scheme() == secure;
        if !is_secure && (has_wrong_scheme || chain.contains("HTTP request to an HTTPS server")) {
            return mismatch(format!("the port speaks TLS; write {secure}:// instead of {plain}://"), None);
        }
        if is_secure
            && (has_wrong_scheme || chain.contains("InvalidContentType") || chain.contains("does not offer it"))
        {
            return mismatch(format!("the port has no TLS; write {plain}://, or name the server's port for TLS"), None);
        }
    }
    let has_phrase = |phrases: &[&str], text: &str| phrases.iter().any(|phrase| text.contains(phrase));
    let Some((phrases, message)) = TLS_CAUSES.iter().find(|(phrases, _)| has_phrase(phrases, &chain)) else {
        return error;
    };
    // Keep only the innermost error with the phrase, because the outer ones speak of an outage.
    let sources = std::iter::successors(std::error::Error::source(&error), |source| source.source());
    mismatch(
        (*message).to_owned(),
        sources.map(ToString::to_string).chain(alert).filter(|text| has_phrase(phrases, text)).last(),
    )
}
