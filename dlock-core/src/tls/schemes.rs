//! [`TlsSchemes`]: which URLs turn TLS on, and what other clients call its settings.

use crate::url::display::fold;
use crate::url::parse::UNVERIFIED;
use crate::url::parse_flag;
use crate::{Error, Result, StoreUrl};

pub(crate) const TLS_PARAMETERS: &[&str] = &["ca", "cert", "key", "domain"];
pub(crate) const TLS_ALIASES: &[(&str, &str)] = &[
    ("tls_ca", "ca"),
    ("ca_file", "ca"),
    ("tls_ca_file", "ca"),
    ("ssl_ca", "ca"),
    ("ssl_ca_certs", "ca"),
    ("ssl_ca_file", "ca"),
    ("sslrootcert", "ca"),
    ("tls_cert", "cert"),
    ("cert_file", "cert"),
    ("ssl_cert", "cert"),
    ("ssl_certfile", "cert"),
    ("tls_key", "key"),
    ("key_file", "key"),
    ("ssl_key", "key"),
    ("ssl_keyfile", "key"),
    ("tls_server_name", "domain"),
    ("sni", "domain"),
];

/// The schemes of one store without and with TLS.
#[derive(Clone, Copy)]
pub(crate) struct TlsSchemes {
    pub(crate) plain: &'static str,
    pub(crate) secure: &'static str,
    #[cfg_attr(not(feature = "tls-no-provider"), expect(dead_code))]
    pub(crate) port: u16,
}

impl TlsSchemes {
    pub(crate) fn needed_by(self, name: &str) -> Error {
        let Self { plain, secure, .. } = self;
        Error::invalid_config(format!("the parameter {name} is for TLS; write {secure}:// instead of {plain}://"))
    }

    /// Returns whether a parameter turns TLS or its checks on or off. Fails unless it asks for what the scheme does
    /// anyway.
    pub(crate) fn check_switch(self, url: &StoreUrl, name: &str, value: &str) -> Result<bool> {
        let is_secure = url.scheme == self.secure;
        let Self { plain, secure, .. } = self;
        let problem = match Switch::of(name, value) {
            None => return Ok(false),
            Some(Switch::Tls(Some(on))) if on == is_secure => return Ok(true),
            Some(_) if !is_secure => return Err(self.needed_by(name)),
            Some(Switch::Check(true)) => return Ok(true),
            Some(Switch::Check(false)) => format!("turns a check off; {UNVERIFIED}"),
            Some(Switch::Tls(None)) => return Err(url.bad_param(name, "write true, or remove it")),
            Some(_) => format!("turns TLS off, but {secure}:// turns it on; remove the parameter, or write {plain}://"),
        };
        Err(Error::invalid_config(format!("the parameter {name} {problem}")))
    }
}

/// Another client's parameter that turns TLS, or the check of the server, on or off.
pub(crate) enum Switch {
    Tls(Option<bool>),
    Check(bool),
}

impl Switch {
    pub(crate) fn of(name: &str, value: &str) -> Option<Self> {
        let flag = parse_flag(value);
        Some(Self::Check(match fold(name).as_str() {
            "ssl" | "tls" | "secure" | "usessl" | "usetls" => return Some(Self::Tls(flag)),
            "sslcertreqs" => !["none", "certnone", "0"].contains(&fold(value).as_str()),
            "sslcheckhostname" | "verifypeer" | "sslverify" | "tlsverify" | "rejectunauthorized" => {
                flag != Some(false) && fold(value) != "none"
            }
            "insecure" | "skipverify" | "insecureskipverify" | "tlsskipverify" | "tlsinsecure" => flag == Some(false),
            _ => return None,
        }))
    }
}
