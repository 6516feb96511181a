//! The settings in a `dynamodb:` URL.

use dlock_core::__private::Risk;
use dlock_core::backend::Capabilities;
use dlock_core::backend::record::{Polling, Purger};
use dlock_core::{Config, Error, Result, StoreUrl};
use std::time::Duration;

#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// The table's name or ARN.
    pub(crate) table: String,
    /// The client's prefix for all keys. A policy may allow only keys that begin with it.
    pub(crate) prefix: Option<String>,
    pub(crate) region: Option<String>,
    /// `false` if the client only looks, or if the user accepts clients in several regions.
    pub(crate) checks_region: bool,
    pub(crate) endpoint: Option<String>,
    pub(crate) create: bool,
    pub(crate) deletion_protection: bool,
    pub(crate) polling: Polling,
    pub(crate) op_timeout: Duration,
}

/// How waiters poll by default. AWS bills each poll as a read.
pub(crate) const POLLING: Polling = Polling {
    interval: Duration::from_millis(500),
    clock_margin: Duration::from_secs(2),
    granularity: Duration::from_millis(1_500),
};

impl Settings {
    /// The key for one of dlock's own items. A policy may allow only the keys below the client's prefix.
    pub(crate) fn below_prefix(&self, name: &str) -> String {
        self.prefix.as_ref().map_or_else(|| name.to_owned(), |prefix| format!("{prefix}/{name}"))
    }

    pub(crate) fn new(url: &StoreUrl) -> Result<Self> {
        Purger::after_of(url)?;
        let table = table_of(url)?;
        let mut region = url.param("region").map(str::to_owned);
        if let Some(of_table) = region_in_arn(&table)
            && region.replace(of_table.to_owned()).is_some_and(|given| given != of_table)
        {
            return Err(Error::invalid_config(
                "the parameter region differs from the region in the table's ARN; remove it",
            ));
        }
        let endpoint = url.param("endpoint").map(str::to_owned);
        if endpoint
            .as_ref()
            .is_some_and(|endpoint| !endpoint.starts_with("http://") && !endpoint.starts_with("https://"))
        {
            return Err(Error::invalid_config("the parameter endpoint must begin with http:// or https://"));
        }
        Ok(Self {
            table,
            prefix: url.param("prefix").filter(|prefix| !prefix.is_empty()).map(str::to_owned),
            region,
            checks_region: !Risk::Regions.accepted_by(url)? && !url.is_read_only(),
            endpoint,
            create: url.flag("create")?,
            deletion_protection: url.flag("deletion_protection")?,
            polling: POLLING.with_url(url)?,
            op_timeout: Config::op_timeout_of(url)?,
        })
    }
}

/// An ARN names a table of another account. It has colons, so it is the URL's path, or a percent-encoded host.
fn table_of(url: &StoreUrl) -> Result<String> {
    let host = url.hosts().first().map_or("", |host| &host.name);
    let arn = format!("{host}{}", url.path());
    let arn = arn.trim_matches('/');
    if arn.starts_with("arn:") {
        let form = "the table's ARN is not valid; write dynamodb:arn:aws:dynamodb:REGION:ACCOUNT:table/NAME";
        return region_in_arn(arn).map(|_| arn.to_owned()).ok_or_else(|| Error::invalid_config(form));
    }
    let [table] = url.hosts() else {
        return Err(Error::invalid_config(
            "a DynamoDB URL must name one table; write dynamodb://table?region=eu-central-1",
        ));
    };
    if table.port.is_some() || !url.path().trim_start_matches('/').is_empty() {
        return Err(Error::invalid_config(
            "a DynamoDB URL must name one table and no host; add your own server as endpoint=http://host:port",
        ));
    }
    if !is_name(&table.name) {
        return Err(Error::invalid_config(format!(
            "{:?} is not a valid table name; use 3 to 255 letters, digits, underscores, dots and hyphens",
            table.name
        )));
    }
    Ok(table.name.clone())
}

fn is_name(name: &str) -> bool {
    (3..=255).contains(&name.len()) && name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c))
}

/// `None` if `table` is not the ARN of a table.
fn region_in_arn(table: &str) -> Option<&str> {
    let ["arn", _, "dynamodb", region, account, resource] = table.split(':').collect::<Vec<_>>()[..] else {
        return None;
    };
    (is_name(region) && is_name(account) && resource.strip_prefix("table/").is_some_and(is_name)).then_some(region)
}

/// The capabilities of this backend with the default settings.
pub const DYNAMO_CAPABILITIES: Capabilities = POLLING.capabilities();

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::ErrorKind;

    #[test]
    fn wrong_settings_are_reported() {
        for (url, word) in [
            ("dynamodb:locks", "name one table"),
            ("dynamodb://a,b", "name one table"),
            ("dynamodb://locks:8000", "endpoint="),
            ("dynamodb://locks/other", "endpoint="),
            ("dynamodb:arn:aws:dynamodb:eu-west-1:123456789012:table/locks/index/a", "ARN is not valid"),
            ("dynamodb:arn:aws:dynamodb:eu-west-1:123456789012:table/locks?region=us-east-1", "differs"),
            ("dynamodb://ab", "not a valid table name"),
            ("dynamodb://lo%2Fcks", "not a valid table name"),
            ("dynamodb://locks?endpoint=localhost:8000", "must begin with http"),
            ("dynamodb://locks?poll=1ms", "10ms to 4s"),
            ("dynamodb://locks?create=maybe", "true or false"),
        ] {
            let error = Settings::new(&url.parse().unwrap()).unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(error.to_string().contains(word), "{url}: {error}");
        }
    }
}
