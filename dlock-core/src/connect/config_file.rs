//! Reads a [`Config`] from a configuration file, as a plain URL or as a table.

use crate::user_input::duration::parse_duration;
use crate::{Config, StoreUrl};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer};
use std::fmt;
use std::time::Duration;

#[derive(Deserialize)]
#[serde(remote = "Config", rename = "Config", deny_unknown_fields)]
struct Table {
    url: StoreUrl,
    #[serde(default)]
    prefix: Option<String>,
    #[serde(default, deserialize_with = "duration")]
    ttl: Option<Duration>,
    #[serde(default, deserialize_with = "duration")]
    op_timeout: Option<Duration>,
    #[serde(default, deserialize_with = "duration")]
    outage: Option<Duration>,
    #[serde(default)]
    wait_through_outages: Option<bool>,
    #[serde(default, deserialize_with = "duration")]
    local_window: Option<Duration>,
    #[serde(default)]
    label: Option<String>,
    #[serde(default)]
    own_thread: Option<bool>,
    #[serde(default)]
    lazy: Option<bool>,
    // The last field, because a format without names reads the fields in this order.
    #[serde(default, deserialize_with = "count")]
    in_flight: Option<usize>,
    #[serde(skip)]
    is_prefix_checked: bool,
    #[serde(skip)]
    leaves_pause_to_calls: bool,
}

impl<'de> Deserialize<'de> for Config {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        // Under `#[serde(flatten)]`, only a request for a struct leaves out the application's other keys. serde shows
        // that case only in the deserializer's type.
        let is_flattened = std::any::type_name::<D>().contains("FlatMapDeserializer");
        if is_flattened || !deserializer.is_human_readable() {
            return Table::deserialize(deserializer);
        }
        deserializer.deserialize_any(UrlOrTable)
    }
}

struct UrlOrTable;

impl<'de> Visitor<'de> for UrlOrTable {
    type Value = Config;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the URL of a store, or a table with the key `url`")
    }

    fn visit_str<E: serde::de::Error>(self, url: &str) -> Result<Config, E> {
        url.parse().map(Config::new).map_err(E::custom)
    }

    fn visit_map<A: MapAccess<'de>>(self, table: A) -> Result<Config, A::Error> {
        Table::deserialize(MapAccessDeserializer::new(table))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, fields: A) -> Result<Config, A::Error> {
        Table::deserialize(SeqAccessDeserializer::new(fields))
    }
}

/// Reads a text such as `30s`, or a number of seconds.
fn duration<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Duration>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a duration such as \"30s\"")]
    enum Written {
        Text(String),
        Seconds(f64),
    }
    let parsed = Option::deserialize(deserializer)?.map(|written| match written {
        Written::Text(text) => parse_duration(&text),
        Written::Seconds(seconds) => parse_duration(&seconds.to_string()),
    });
    parsed.transpose().map_err(serde::de::Error::custom)
}

/// Reads a number, which an environment variable brings as a text.
fn count<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<usize>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "a whole number")]
    enum Written {
        Text(String),
        Number(usize),
    }
    let parsed = Option::deserialize(deserializer)?.map(|written| match written {
        Written::Text(text) => text.trim().parse(),
        Written::Number(number) => Ok(number),
    });
    parsed.transpose().map_err(|_| serde::de::Error::custom("in_flight is not a whole number"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_url_is_a_configuration() {
        let config: Config = serde_json::from_str(r#""redis://u:secret@host?ttl=5s""#).expect("a URL");
        assert_eq!(config.url.param("ttl"), Some("5s"));
    }

    #[test]
    fn error_names_a_wrong_key_and_never_the_password() {
        let error = |text| serde_json::from_str::<Config>(text).expect_err(text).to_string();
        assert!(!error(r#""redis://u:secret@host:port""#).contains("secret"));
        assert!(error(r#"{ "url": "memory:", "tll": "5s" }"#).contains("tll"));
    }

    #[test]
    fn flattened_configuration_leaves_other_keys_to_the_application() {
        #[derive(Deserialize)]
        struct Settings {
            #[serde(flatten)]
            locks: Config,
        }
        let settings: Settings =
            serde_json::from_str(r#"{ "url": "memory:", "ttl": 5, "port": 80 }"#).expect("a table");
        assert_eq!(settings.locks.ttl, Some(Duration::from_secs(5)));
    }
}
