//! The settings in a `firestore:` URL.

use dlock_core::backend::Capabilities;
use dlock_core::backend::record::{Polling, Purger};
use dlock_core::{Config, Error, Result, StoreUrl};
use dlock_credentials::google::{CredentialsFile, METADATA_HOST};
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    pub(crate) project: String,
    pub(crate) collection: String,
    pub(crate) database: String,
    /// The address of the service, without a path.
    pub(crate) endpoint: String,
    /// The path of the credentials file.
    pub(crate) credentials: Option<String>,
    pub(crate) metadata_host: String,
    /// Whether to leave room for renewals on a service that accepts about one write per second for each document.
    pub(crate) has_slow_writes: bool,
    pub(crate) polling: Polling,
    pub(crate) op_timeout: Duration,
}

const DATABASE: &str = "(default)";
const ENDPOINT: &str = "https://firestore.googleapis.com";

/// How far a read's timestamp usually lags behind the service's clock at most. A write's timestamp is exact.
pub(crate) const READ_AGE: Duration = Duration::from_millis(100);

/// How waiters poll by default. Google bills each poll as a read.
const POLLING: Polling =
    Polling { interval: Duration::from_millis(500), clock_margin: Duration::from_millis(200), granularity: READ_AGE };

/// The capabilities of this backend with the default settings.
pub const FIRESTORE_CAPABILITIES: Capabilities = POLLING.slow_capabilities();

impl Settings {
    pub(crate) fn new(url: &StoreUrl) -> Result<Self> {
        let mut settings = Self::with_environment(url, dlock_credentials::variable)?;
        if cfg!(feature = "google-credentials") && settings.credentials.is_none() && !settings.is_emulator() {
            settings.credentials = CredentialsFile::of_gcloud();
        }
        Ok(settings)
    }

    pub(crate) fn with_environment(url: &StoreUrl, variable: impl Fn(&str) -> Option<String>) -> Result<Self> {
        Purger::after_of(url)?;
        let form = "write firestore://project/collection";
        let [project] = url.hosts() else {
            return Err(Error::invalid_config(format!("a Firestore URL names one project; {form}")));
        };
        if project.port.is_some() {
            return Err(Error::invalid_config(
                "a Firestore URL names a project and not a host; give your own server as endpoint=http://host:port",
            ));
        }
        let collection = url.path().trim_matches('/');
        let is_reserved = collection.starts_with("__") && collection.ends_with("__");
        if collection.is_empty() || collection.contains('/') || is_reserved {
            return Err(Error::invalid_config(format!(
                "a Firestore URL names one collection at the top of the database; {form}"
            )));
        }
        let emulator =
            variable("FIRESTORE_EMULATOR_HOST").map(|host| format!("http://{}", host.trim_start_matches("http://")));
        let endpoint = url.param("endpoint").map(str::to_owned).or(emulator).unwrap_or_else(|| ENDPOINT.to_owned());
        if !endpoint.starts_with("http://") && !endpoint.starts_with("https://") {
            return Err(Error::invalid_config("the parameter endpoint must begin with http:// or https://"));
        }
        let is_emulator = endpoint.starts_with("http://");
        let key_file = variable("GOOGLE_APPLICATION_CREDENTIALS").filter(|_| !is_emulator);
        Ok(Self {
            project: project.name.clone(),
            collection: collection.to_owned(),
            database: url.param("database").unwrap_or(DATABASE).to_owned(),
            endpoint: endpoint.trim_end_matches('/').to_owned(),
            credentials: url.param("credentials").map(str::to_owned).or(key_file),
            metadata_host: variable("GCE_METADATA_HOST").unwrap_or_else(|| METADATA_HOST.to_owned()),
            has_slow_writes: if url.param("slow_writes").is_some() { url.flag("slow_writes")? } else { !is_emulator },
            polling: POLLING.with_url(url)?,
            op_timeout: Config::op_timeout_of(url)?,
        })
    }

    /// Only emulators use plain HTTP.
    pub(crate) fn is_emulator(&self) -> bool {
        self.endpoint.starts_with("http://")
    }

    /// The prefix of the names of all documents.
    pub(crate) fn root(&self) -> String {
        format!("projects/{}/databases/{}/documents", self.project, self.database)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::ErrorKind;

    fn settings(url: &str, environment: &[(&str, &str)]) -> Result<Settings> {
        let variable = |name: &str| Some(environment.iter().find(|(known, _)| *known == name)?.1.to_owned());
        Settings::with_environment(&url.parse().unwrap(), variable)
    }

    #[test]
    fn url_takes_precedence_over_the_environment() {
        let environment =
            [("FIRESTORE_EMULATOR_HOST", "localhost:8080"), ("GOOGLE_APPLICATION_CREDENTIALS", "/key.json")];
        let plain = settings("firestore://shop/locks", &[]).unwrap();
        assert_eq!((&*plain.endpoint, plain.credentials), (ENDPOINT, None));
        let emulator = settings("firestore://shop/locks", &environment).unwrap();
        assert_eq!((&*emulator.endpoint, emulator.credentials), ("http://localhost:8080", None));
        let service = settings("firestore://shop/locks?database=eu", &environment[1..]).unwrap();
        assert_eq!(service.root(), "projects/shop/databases/eu/documents");
        assert_eq!(service.credentials.unwrap(), "/key.json");
        let url = "firestore://shop/locks?endpoint=http://127.0.0.1:1/&credentials=/other.json";
        let both = settings(url, &environment).unwrap();
        assert_eq!((&*both.endpoint, both.credentials.as_deref()), ("http://127.0.0.1:1", Some("/other.json")));
    }

    #[test]
    fn limits_for_slow_writes_can_be_lifted() {
        for (query, is_slow) in [
            ("", true),
            ("slow_writes=false", false),
            ("endpoint=http://a", false),
            ("endpoint=http://a&slow_writes=true", true),
        ] {
            assert_eq!(settings(&format!("firestore://shop/locks?{query}"), &[]).unwrap().has_slow_writes, is_slow);
        }
    }

    #[test]
    fn wrong_settings_are_reported() {
        for (url, word) in [
            ("firestore:locks", "names one project"),
            ("firestore://a,b/locks", "names one project"),
            ("firestore://shop:8080/locks", "endpoint="),
            ("firestore://shop", "names one collection"),
            ("firestore://shop/jobs/7/locks", "names one collection"),
            ("firestore://shop/__locks__", "names one collection"),
            ("firestore://shop/locks?endpoint=localhost:8080", "must begin with http"),
            ("firestore://shop/locks?poll=1ms", "10ms to 4s"),
        ] {
            let error = settings(url, &[]).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(error.to_string().contains(word), "{url}: {error}");
        }
    }
}
