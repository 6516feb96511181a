//! Reads the settings from a Redis URL.

use crate::connection::Entry;
use crate::connection::dialer::Dialer;
use crate::connection::protections::Protections;
use crate::connection::tls::Tls;
use crate::credentials::{Credentials, Login};
use crate::error::from_redis;
use crate::topology::address::Address;
use crate::topology::sentinel::Sentinels;
use crate::urls::{PORT, SENTINEL_PORT};
use dlock_core::backend::Driver;
use dlock_core::backend::input::Secret;
use dlock_core::{Error, Result, StoreUrl};
use redis::{ConnectionAddr, IntoConnectionInfo, RedisConnectionInfo};

/// Parses a URL, and reads the files that it refers to.
pub(crate) fn read(driver: Driver, given: &StoreUrl) -> Result<(Dialer, Entry, Protections)> {
    let url = &driver.translate(given)?;
    let is_socket = url.hosts().is_empty();
    let is_sentinel = url.scheme().contains("sentinel") || url.param("service").is_some();
    if !is_socket && !is_sentinel && url.param("db").is_some_and(|database| database != "0") {
        driver.with_registry_only(&["db"]).translate(given)?;
    }
    let tls = url.scheme().starts_with("rediss").then(|| Tls::from_url(url)).transpose()?;
    let path = url.path().trim_matches('/');
    let (entry, dialer) = if is_sentinel {
        let (service, database) = service_and_database(url, path)?;
        let dialer = primary_dialer(url, database, tls.clone())?;
        (Entry::Sentinels(sentinels(url, service, &dialer, tls)?), dialer)
    } else if let Some(name) = url.param_names().find(|name| name.starts_with("sentinel_")) {
        let message = format!("the parameter {name} is for Sentinels; write redis+sentinel://host:port/service");
        return Err(Error::invalid_config(message));
    } else if is_socket {
        (Entry::Seeds(vec![socket(url)?]), primary_dialer(url, "", None)?)
    } else if ["unix", "socket"].iter().any(|word| url.scheme().ends_with(word)) {
        return Err(Error::invalid_config(
            "the URL of a socket must not have a host; write redis+unix:///path/to/redis.sock",
        ));
    } else {
        (Entry::Seeds(addresses(url, PORT)), primary_dialer(url, path, tls)?)
    };
    Ok((dialer, entry, Protections::of_url(url)?))
}

fn addresses(url: &StoreUrl, port: u16) -> Vec<Address> {
    let mut addresses = Vec::new();
    for host in url.hosts() {
        let address = Address::Tcp { host: host.name.clone(), port: host.port.unwrap_or(port) };
        if !addresses.contains(&address) {
            addresses.push(address);
        }
    }
    addresses
}

fn socket(url: &StoreUrl) -> Result<Address> {
    let path = url.path();
    let is_file =
        path.starts_with('/') && !path.contains('@') && path.contains(|c: char| c != '/' && !c.is_ascii_digit());
    if !is_file {
        let message =
            "a redis URL needs a host; write redis://host:port, or redis+unix:///path/to/redis.sock for a socket";
        return Err(Error::invalid_config(message));
    }
    if url.scheme().starts_with("rediss")
        || ["ca", "cert", "key", "domain"].iter().any(|name| url.param(name).is_some())
    {
        return Err(Error::invalid_config("a Unix socket has no TLS; write redis+unix:///path, or rediss://host:port"));
    }
    Ok(Address::Unix(path.into()))
}

/// The service is the first part of the path, unless a parameter names it.
fn service_and_database<'a>(url: &'a StoreUrl, path: &'a str) -> Result<(&'a str, &'a str)> {
    let (first, rest) = path.split_once('/').unwrap_or((path, ""));
    match url.param("service").filter(|service| !service.is_empty()) {
        _ if url.hosts().is_empty() => None,
        Some(service) => Some((service, if first == service { rest } else { path })),
        None => Some((first, rest)).filter(|_| !path.bytes().all(|byte| byte.is_ascii_digit())),
    }
    .ok_or_else(|| {
        Error::invalid_config(
            "a Sentinel URL needs hosts and a service; write redis+sentinel://h1:26379,h2:26379/service",
        )
    })
}

/// `in_path` is the part of the path that names the database.
fn database(url: &StoreUrl, in_path: &str) -> Result<u16> {
    let number = |text: &str| (!text.is_empty()).then(|| text.parse::<u16>()).transpose();
    let in_path = number(in_path).map_err(|_| {
        Error::invalid_config(
            "the path of a redis URL must be the number of a database; write redis://host:port/0, and ?prefix=name \
             for a namespace",
        )
    })?;
    let in_parameter = number(url.param("db").unwrap_or_default()).map_err(|_| {
        Error::invalid_config("the parameter db is not the number of a database; write db=0, for example")
    })?;
    if in_path.zip(in_parameter).is_some_and(|(one, other)| one != other) {
        return Err(Error::invalid_config("the path and the parameter db name different databases; remove one"));
    }
    Ok(in_path.or(in_parameter).unwrap_or(0))
}

fn dialer(database: u16, user: Option<&str>, secret: Option<Secret>, tls: Option<Tls>) -> Result<Dialer> {
    let mut settings = RedisConnectionInfo::default().set_db(database.into());
    if let Some(user) = user {
        settings = settings.set_username(user);
    }
    // The dialer replaces this address.
    let server = ConnectionAddr::Tcp(String::new(), PORT).into_connection_info().map_err(from_redis)?;
    Ok(Dialer::new(server.set_redis_settings(settings), tls, secret.map_or(Login::InSettings, Login::Secret)))
}

fn primary_dialer(url: &StoreUrl, database_in_path: &str, tls: Option<Tls>) -> Result<Dialer> {
    let mut dialer = dialer(database(url, database_in_path)?, url.username(), url.secret()?, tls)?;
    // `redis-cli` and Lettuce read redis://word@host as a password.
    if let (Some(word), Login::InSettings) = (url.username(), &dialer.login) {
        let mut second = dialer.clone();
        second.login = Login::Fixed(Credentials::new(word).with_username("default"));
        dialer.if_password_is_needed = Some(Box::new(second));
    }
    Ok(dialer)
}

fn sentinels(url: &StoreUrl, service: &str, primary: &Dialer, primary_tls: Option<Tls>) -> Result<Sentinels> {
    let has_tls = if url.param("sentinel_tls").is_some() { url.flag("sentinel_tls")? } else { primary_tls.is_some() };
    let tls = has_tls.then(|| primary_tls.map_or_else(|| Tls::from_url(url), Ok)).transpose()?;
    let secret =
        match (url.param("sentinel_password").filter(|text| !text.is_empty()), url.param("sentinel_password_file")) {
            (Some(_), Some(_)) => {
                return Err(Error::invalid_config(
                    "the URL has both sentinel_password and sentinel_password_file; remove one",
                ));
            }
            (Some(password), None) => Some(Secret::new(password)),
            (None, Some(file)) => Some(Secret::in_file("the file of the parameter sentinel_password_file", file)?),
            (None, None) => None,
        };
    let mut dialer = dialer(0, url.param("sentinel_username"), secret, tls)?;
    // Many deployments give the Sentinels and the servers the same password.
    if matches!(dialer.login, Login::InSettings) {
        let primary = primary.if_password_is_needed.as_deref().unwrap_or(primary);
        dialer.if_password_is_needed = Some(Box::new(dialer.with_login_of(primary)));
    }
    let servers = addresses(url, SENTINEL_PORT).into_iter().map(|address| (dialer.clone(), address));
    Ok(Sentinels::new(service.to_owned(), servers.collect()))
}
