//! [`Variables`]: the environment variables that the `consul` command obeys.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use dlock_core::backend::Host;
use dlock_core::backend::input::{Secret, TlsOptions, read_file};
use dlock_core::{Error, Result, StoreUrl};
use dlock_http::http::{HeaderValue, Uri};
use std::path::Path;

/// Wraps a function that looks a variable up.
pub(crate) struct Variables<F>(pub(crate) F);

impl<F: Fn(&str) -> Option<String>> Variables<F> {
    pub(crate) fn get(&self, name: &str) -> Option<String> {
        self.0(name).map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
    }

    fn is_on(&self, name: &str) -> bool {
        self.get(name).is_some_and(|value| ["true", "t", "1"].contains(&value.to_lowercase().as_str()))
    }

    /// The addresses of the URL's hosts, or else the one in `CONSUL_HTTP_ADDR`.
    pub(crate) fn servers(&self, url: &StoreUrl) -> Result<Vec<String>> {
        let is_secure = url.scheme() == "consuls";
        if url.hosts().is_empty() {
            return Ok(vec![self.address(is_secure || self.is_on("CONSUL_HTTP_SSL"))?]);
        }
        if !is_secure && self.is_on("CONSUL_HTTP_SSL") {
            return Err(Error::invalid_config(
                "CONSUL_HTTP_SSL demands TLS; write consuls:// instead of consul://, or unset it",
            ));
        }
        let (scheme, port) = if is_secure { ("https", 8501) } else { ("http", 8500) };
        let address = |host: &Host| format!("{scheme}://{}", Host { port: host.port.or(Some(port)), ..host.clone() });
        Ok(url.hosts().iter().map(address).collect())
    }

    fn address(&self, needs_tls: bool) -> Result<String> {
        let given = self.get("CONSUL_HTTP_ADDR").ok_or_else(|| {
            Error::invalid_config(
                "a Consul URL needs a host; write consul://host:8500 or consul://h1:8500,h2:8500/prefix, or set \
                 CONSUL_HTTP_ADDR",
            )
        })?;
        let (scheme, rest) = given.split_once("://").unwrap_or(("http", &given));
        if scheme == "unix" {
            return Err(Error::invalid_config(
                "CONSUL_HTTP_ADDR names a Unix socket, which dlock can't use; add 127.0.0.1 to the agent's \
                 addresses.http, and write consul://127.0.0.1:8500",
            ));
        }
        let address = format!("{}://{}", if needs_tls { "https" } else { scheme }, rest.trim_end_matches('/'));
        if !["http", "https"].contains(&scheme) || rest.contains(['@', '?', '#']) || address.parse::<Uri>().is_err() {
            return Err(Error::invalid_config(
                "CONSUL_HTTP_ADDR is not an address; write host:8500 or https://host:8501",
            ));
        }
        Ok(address)
    }

    /// As in the `consul` command, a file takes precedence.
    pub(crate) fn token(&self) -> Result<Option<Secret>> {
        let file =
            self.get("CONSUL_HTTP_TOKEN_FILE").map(|file| Secret::in_file("the file of CONSUL_HTTP_TOKEN_FILE", file));
        match (file, self.get("CONSUL_HTTP_TOKEN")) {
            (None | Some(Err(_)), Some(token)) => Ok(Some(Secret::new(token))),
            (file, _) => file.transpose(),
        }
    }

    pub(crate) fn basic_auth(&self) -> Option<HeaderValue> {
        let login = self.get("CONSUL_HTTP_AUTH")?;
        let pair = if login.contains(':') { login } else { login + ":" };
        let mut header = HeaderValue::try_from(format!("Basic {}", BASE64.encode(pair))).ok()?;
        header.set_sensitive(true);
        Some(header)
    }

    pub(crate) fn tls(&self, url: &StoreUrl) -> Result<TlsOptions> {
        let setting = |name, variable| url.param(name).map(str::to_owned).or_else(|| self.get(variable));
        let ca = setting("ca", "CONSUL_CACERT");
        let cert = setting("cert", "CONSUL_CLIENT_CERT");
        let key = setting("key", "CONSUL_CLIENT_KEY");
        let mut options = TlsOptions::from_files(ca.as_deref(), cert.as_deref(), key.as_deref())?;
        if let Some(folder) = self.get("CONSUL_CAPATH").filter(|_| ca.is_none()) {
            options = options.with_ca("the folder of CONSUL_CAPATH", &read_folder(Path::new(&folder))?)?;
        }
        let Some(domain) = setting("domain", "CONSUL_TLS_SERVER_NAME") else { return Ok(options) };
        // The `consul` command accepts a port after the name.
        let name = domain.split_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
        options.with_domain(name.map_or(&domain, |(name, _)| name))
    }

    /// A warning if the user has turned off the check of the server's certificate.
    pub(crate) fn unverified(&self) -> Option<String> {
        let is_off = self.get("CONSUL_HTTP_SSL_VERIFY").is_some() && !self.is_on("CONSUL_HTTP_SSL_VERIFY");
        let warning = "CONSUL_HTTP_SSL_VERIFY is ignored, because dlock always checks the server's certificate; set \
                       CONSUL_CACERT instead";
        is_off.then(|| warning.to_owned())
    }
}

/// The text of all files in a folder and its subfolders.
fn read_folder(folder: &Path) -> Result<String> {
    let unreadable = |error| Error::invalid_config("the folder of CONSUL_CAPATH can't be read").with_source(error);
    let mut text = String::new();
    for entry in std::fs::read_dir(folder).map_err(unreadable)? {
        let entry = entry.map_err(unreadable)?;
        // A link to a folder could lead in a circle.
        if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            text += &read_folder(&entry.path())?;
        } else if entry.path().is_file() {
            text += &(read_file("the file in CONSUL_CAPATH", entry.path())? + "\n");
        }
    }
    Ok(text)
}
