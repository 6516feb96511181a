//! [`Settings`]: the settings in a URL.

use crate::login::login;
use crate::subjects::Subjects;
use crate::tls::with_tls;
use async_nats::{ConnectOptions, ServerAddr};
use dlock_core::backend::{Capabilities, Host, InspectFields, Lifetime, TokenSurvives, TtlRange, Wake};
use dlock_core::{Config, Error, Result, StoreUrl, Ttl};
use std::time::Duration;

pub(crate) const PORT: u16 = 4222;
const BUCKET: &str = "dlock";
const INBOX: &str = "_INBOX";
const MAX_REPLICAS: usize = 5;
/// A smaller bucket can't hold a record with a long queue.
const MIN_BYTES: i64 = 64 << 10;
/// The default `clock_margin`: the maximum clock skew between servers (rule C4).
const CLOCK_MARGIN: Duration = Duration::from_millis(200);
/// How long an expired lease may still block other clients, in addition to the clock margin.
const LATENESS: Duration = Duration::from_millis(100);

/// The driver replaces a connection that is silent for three of these intervals, and sends its ping after the first. So
/// two should be enough for a slow reply (rule K1), but three must leave time to renew a short lease on the new
/// connection.
fn ping_interval(op_timeout: Duration, ttl: Duration) -> Duration {
    (ttl / 15 * 2).clamp(op_timeout / 4, op_timeout / 5 * 2)
}

/// The capabilities of this backend with the default settings.
pub const NATS_CAPABILITIES: Capabilities = Capabilities {
    shared: true,
    permits: true,
    fifo: true,
    wake: Wake::Event,
    ttl: TtlRange { min: Duration::from_millis(500), step: Duration::from_millis(1), max: Ttl::MAX_DURATION },
    lifetime: Lifetime::Lease,
    expires_after_ttls: 1,
    lateness: CLOCK_MARGIN.saturating_add(LATENESS),
    death_seen_within: None,
    token_survives: TokenSurvives { restart: true, data_loss: true },
    leases_survive_restart: true,
    fence_floor: true,
    shows: InspectFields { label: true, remaining: true, since: true, waiters: true },
};

#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) servers: Vec<ServerAddr>,
    pub(crate) subjects: Subjects,
    pub(crate) create: bool,
    pub(crate) is_read_only: bool,
    /// The number of replicas for a new bucket. `None` means three replicas in a cluster, and one replica otherwise.
    pub(crate) replicas: Option<usize>,
    /// The size limit of a new bucket.
    pub(crate) max_bytes: Option<i64>,
    pub(crate) clock_margin: Duration,
    pub(crate) op_timeout: Duration,
    /// The prefix of the subjects on which the client receives replies.
    pub(crate) inbox: String,
}

impl Settings {
    /// Parses a translated URL, and reads the files that it refers to.
    pub(crate) fn read(url: &StoreUrl) -> Result<(Self, ConnectOptions)> {
        if url.hosts().is_empty() {
            return Err(Error::invalid_config(
                "a NATS URL needs a host; write nats://host:4222/bucket or nats://h1:4222,h2:4222/bucket",
            ));
        }
        let server = |host: &Host| {
            let host = Host { port: Some(host.port.unwrap_or(PORT)), ..host.clone() };
            let address: Result<ServerAddr, _> = format!("{}://{host}", url.scheme()).parse();
            address.map_err(|error| {
                Error::invalid_config(format!("the NATS URL has a wrong host, {host}")).with_source(error)
            })
        };
        let bucket = match url.path().trim_matches('/') {
            "" => BUCKET,
            bucket => bucket,
        };
        if !bucket.chars().all(|c| c.is_ascii_alphanumeric() || "_-".contains(c)) {
            return Err(Error::invalid_config(format!(
                "{bucket:?} is not a valid bucket name; use letters, digits, underscores and hyphens"
            )));
        }
        let replicas = url.parsed("replicas")?;
        if replicas.is_some_and(|replicas| !(1..=MAX_REPLICAS).contains(&replicas)) {
            return Err(Error::invalid_config("the parameter replicas is out of range; give a number from 1 to 5"));
        }
        let inbox = url.param("inbox").unwrap_or(INBOX);
        let is_wrong = |c: char| c.is_whitespace() || c.is_control() || "*>".contains(c);
        if inbox.split('.').any(|part| part.is_empty() || part.contains(is_wrong)) {
            return Err(Error::invalid_config(format!(
                "the parameter inbox can't be {inbox:?}; use a subject without wildcards, spaces and empty parts"
            )));
        }
        let domain = url.param("js_domain");
        if let Some(domain) = domain.filter(|name| name.is_empty() || name.contains(|c| is_wrong(c) || c == '.')) {
            return Err(Error::invalid_config(format!(
                "the parameter js_domain can't be {domain:?}; use the domain from the jetstream section of the hub's \
                 configuration"
            )));
        }
        let settings = Self {
            servers: url.hosts().iter().map(server).collect::<Result<_>>()?,
            subjects: Subjects { bucket: bucket.to_owned(), domain: domain.map(str::to_owned) },
            create: url.flag("create")?,
            is_read_only: url.is_read_only(),
            replicas,
            max_bytes: url.param("max_bytes").map(read_size).transpose()?,
            clock_margin: url.duration("clock_margin")?.unwrap_or(CLOCK_MARGIN),
            op_timeout: Config::op_timeout_of(url)?,
            inbox: inbox.to_owned(),
        };
        let options = login(url)?
            .name("dlock")
            // The driver's own part of the inbox can be the same in two forked workers, which would get each other's
            // replies.
            .custom_inbox_prefix(format!("{inbox}.{:016x}", dlock_core::backend::random_id()))
            .connection_timeout(settings.op_timeout)
            .ping_interval(ping_interval(
                settings.op_timeout,
                url.duration("ttl")?.unwrap_or(dlock_core::Ttl::DEFAULT.get()),
            ));
        Ok((settings, with_tls(options, url)?))
    }

    pub(crate) fn capabilities(&self) -> Capabilities {
        Capabilities { lateness: self.clock_margin.saturating_add(LATENESS), ..NATS_CAPABILITIES }
    }
}

/// Reads a size such as `64MiB`. As in a server's configuration, `MB` means the same, and `M` is a million bytes.
fn read_size(text: &str) -> Result<i64> {
    let (number, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let factor = match unit.trim().to_lowercase().as_str() {
        "" | "b" => 1,
        "k" => 1_000,
        "m" => 1_000_000,
        "g" => 1_000_000_000,
        "kb" | "ki" | "kib" => 1 << 10,
        "mb" | "mi" | "mib" => 1 << 20,
        "gb" | "gi" | "gib" => 1 << 30,
        _ => 0,
    };
    let size = number.parse::<i64>().ok().and_then(|number| number.checked_mul(factor));
    size.filter(|size| *size >= MIN_BYTES).ok_or_else(|| {
        Error::invalid_config(
            "the parameter max_bytes is not a size of at least 64KiB; write for example max_bytes=64MiB",
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use dlock_core::ErrorKind;

    fn read(url: &str) -> Result<Settings> {
        Ok(Settings::read(&crate::driver().translate(&url.parse().unwrap())?)?.0)
    }

    #[test]
    fn hosts_and_bucket_are_read() {
        let url = "nats://h1,h2:4223,[::1]/locks?replicas=3&op_timeout=2s&clock_margin=1s&inbox=_INBOX.app";
        let settings = read(url).unwrap();
        let servers: Vec<_> = settings.servers.iter().map(|server| (server.host().to_owned(), server.port())).collect();
        assert_eq!(servers, [("h1".to_owned(), 4222), ("h2".to_owned(), 4223), ("::1".to_owned(), 4222)]);
        assert_eq!((settings.subjects.bucket.as_str(), settings.replicas), ("locks", Some(3)));
        assert_eq!(settings.capabilities().lateness, Duration::from_millis(1_100));
        for (size, bytes) in [("64MiB", 64 << 20), ("1%20gb", 1 << 30), ("2M", 2_000_000), ("70000", 70_000)] {
            assert_eq!(read(&format!("nats://h?max_bytes={size}")).unwrap().max_bytes, Some(bytes));
        }
        let settings = read("tls://h").unwrap();
        assert_eq!(settings.subjects.bucket, "dlock");
        assert_eq!(settings.capabilities(), NATS_CAPABILITIES);
    }

    #[test]
    fn wrong_url_is_refused_without_showing_the_password() {
        for (url, word) in [
            ("nats:", "needs a host"),
            ("nats://h/a/b", "not a valid bucket name"),
            ("nats://h/a.b", "not a valid bucket name"),
            ("nats://h?replicas=6", "1 to 5"),
            ("nats://h?max_bytes=64", "at least 64KiB"),
            ("nats://h?max_bytes=-1", "at least 64KiB"),
            ("nats://h?max_bytes=1TBs", "at least 64KiB"),
            ("nats://h?max_bytes=99999999999GB", "at least 64KiB"),
            ("nats://h?js_domain=hub", "dlocks::connect"),
            ("nats://h?inbox=", "parameter inbox"),
            ("nats://h?inbox=a..b", "parameter inbox"),
            ("nats://h?inbox=_INBOX.", "parameter inbox"),
            ("nats://h?inbox=a%20b", "parameter inbox"),
            ("nats://h?inbox=a.*", "parameter inbox"),
            ("nats://h?inbox=%3E", "parameter inbox"),
            ("nats://hunter2@h?token=hunter2", "several logins"),
            ("nats://user:hunter2@h?token=hunter2", "several logins"),
            ("nats://h?ca=/x", "write tls://"),
            ("tls://h?ca=/no/such/file", "can't be read"),
            ("nats://h?creds=/no/such/file", "can't be read"),
            ("nats://h?creds=/dev/null", "no NATS credentials"),
            ("tls://h?cert=/dev/null", "both parameters"),
        ] {
            let error = read(url).err().unwrap_or_else(|| panic!("{url} was accepted"));
            assert_eq!(error.kind(), ErrorKind::InvalidConfig, "{url}");
            assert!(error.to_string().contains(word), "{url}: {error}");
            assert!(!format!("{error:?}").contains("hunter2"), "{url}: {error:?}");
        }
    }
}
