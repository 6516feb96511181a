//! Reads certificates and keys from PEM text.
//!
//! The PEM parser of rustls needs exact line breaks, which environment variables and secret stores often destroy, and
//! its errors contain the text that it could not parse.

use crate::{Invalid, Result};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};

const CERTIFICATE: &str = "CERTIFICATE";

/// The label and the body of each section. The body is `None` if the section has no end.
fn sections(text: &str) -> impl Iterator<Item = (&str, Option<&str>)> {
    let mut before = "";
    text.split("-----BEGIN ").enumerate().filter_map(move |(at, section)| {
        // A certificate that is commented out must not be trusted.
        let line = std::mem::replace(&mut before, section).rsplit(['\n', '\r']).next().unwrap_or_default();
        let (label, rest) = section.split_once("-----").filter(|_| at > 0 && !line.trim_start().starts_with('#'))?;
        Some((label, rest.split_once("-----END ").map(|(body, _)| body)))
    })
}

fn decode(what: &str, body: Option<&str>) -> Result<Vec<u8>> {
    let damaged = || Invalid(format!("{what} is cut off or damaged; copy the PEM file again"));
    let mut body = body.ok_or_else(damaged)?.replace("\\n", "").replace("\\r", "");
    body.retain(|c| !c.is_whitespace() && c != '\\');
    STANDARD.decode(body).ok().filter(|der| !der.is_empty()).ok_or_else(damaged)
}

fn missing(what: &str, wanted: &str, label: &str) -> Invalid {
    Invalid(format!("{what} has no {wanted}; use a PEM file with a section BEGIN {label}"))
}

/// Returns at least one certificate.
pub(crate) fn certificates(what: &str, text: &str) -> Result<Vec<CertificateDer<'static>>> {
    let bodies = sections(text).filter(|(label, _)| *label == CERTIFICATE);
    let found: Vec<_> = bodies.map(|(_, body)| decode(what, body).map(CertificateDer::from)).collect::<Result<_>>()?;
    if found.is_empty() { Err(missing(what, "certificate", CERTIFICATE)) } else { Ok(found) }
}

/// Reads the first private key. Fails if it is encrypted.
pub fn private_key(what: &str, text: &str) -> Result<PrivateKeyDer<'static>> {
    for (label, body) in sections(text) {
        if label == "ENCRYPTED PRIVATE KEY" || body.is_some_and(|body| body.contains("Proc-Type: 4,ENCRYPTED")) {
            return Err(Invalid(format!(
                "{what} has an encrypted key; decrypt it with `openssl pkey -in encrypted.pem -out key.pem`"
            )));
        }
        match label {
            "PRIVATE KEY" => return Ok(PrivateKeyDer::Pkcs8(decode(what, body)?.into())),
            "RSA PRIVATE KEY" => return Ok(PrivateKeyDer::Pkcs1(decode(what, body)?.into())),
            "EC PRIVATE KEY" => return Ok(PrivateKeyDer::Sec1(decode(what, body)?.into())),
            _ => {}
        }
    }
    Err(missing(what, "readable private key", "PRIVATE KEY"))
}

/// The revocation lists in a text, as clean PEM.
pub(crate) fn revocation_lists(what: &str, text: &str) -> Result<String> {
    let lists = sections(text).filter(|(label, _)| *label == "X509 CRL");
    lists.map(|(label, body)| Ok(encode(label, &decode(what, body)?))).collect()
}

/// Writes certificates as clean PEM.
pub(crate) fn encode_certificates(certificates: &[CertificateDer<'_>]) -> String {
    certificates.iter().map(|certificate| encode(CERTIFICATE, certificate)).collect()
}

/// Writes a key as clean PEM.
pub(crate) fn encode_key(key: &PrivateKeyDer<'_>) -> String {
    let label = match key {
        PrivateKeyDer::Pkcs1(_) => "RSA PRIVATE KEY",
        PrivateKeyDer::Sec1(_) => "EC PRIVATE KEY",
        _ => "PRIVATE KEY",
    };
    encode(label, key.secret_der())
}

fn encode(label: &str, der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(48).map(|bytes| STANDARD.encode(bytes)).collect();
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", lines.join("\n"))
}
