//! Parses a [`StoreUrl`]. No error message repeats a part of the URL, unless [`display`] finds the part harmless.

use super::CLIENT_PARAMETERS;
use super::display::{self, Doubt};
use super::hints::{self, Tables};
use super::spelling::Part;
use super::{ARN, clean, two_stores};
use crate::user_input::files::{self, is_blank};
use crate::{Error, Host, Result, StoreUrl};
use percent_encoding::percent_decode_str;
use std::path::Path;
use std::str::FromStr;

pub(crate) const UNVERIFIED: &str = "TLS without a check of the server is not offered; remove this setting, and add \
                                     ca= with a file that holds the server's certificate or its authority's (`openssl \
                                     s_client -connect HOST:PORT </dev/null >server.pem` saves the server's), and \
                                     domain= if the certificate names another host";

impl FromStr for StoreUrl {
    type Err = Error;

    /// # Errors
    /// [`InvalidConfig`](crate::ErrorKind::InvalidConfig) if the URL is invalid. The error message contains no secrets.
    fn from_str(given: &str) -> Result<Self> {
        Self::parse(given, &[])
    }
}

impl StoreUrl {
    pub(crate) fn parse_file(path: &Path, tables: Tables<'_>) -> Result<Self> {
        let text = files::text_of("the URL file", path, files::read_bytes(path))?;
        Self::parse(clean::line_of_file(&text, &files::describe("the URL file", path))?, tables)
    }

    /// The tables only add hints to errors. A text has the same parts for every store.
    pub(crate) fn parse(given: &str, tables: Tables<'_>) -> Result<Self> {
        if given.len() > StoreUrl::MAX_LENGTH {
            return Err(Error::invalid_config(
                "the store URL is longer than 64 KiB; put certificates and keys into files, and name the files",
            ));
        }
        let text = clean::unwrap(given);
        if let Some((_, stores)) =
            text.split_once(':').filter(|(scheme, _)| scheme.eq_ignore_ascii_case(two_stores::SCHEME))
        {
            return StoreUrl::parse_move(stores, tables);
        }
        let mut url = parse(text, tables)?;
        for warning in url.swallowed_parameters() {
            tracing::warn!("{warning}");
        }
        url.spelling.is_jdbc = given.split(text).next().is_some_and(|front| front.contains("jdbc:"));
        // Released clients refuse a URL with anything in front or with a line end, but they keep other blanks at its
        // end.
        let has_only_blanks_added = given.starts_with(text) && !given.contains(char::is_control);
        if has_only_blanks_added && given.len() > text.len() {
            url.spelling.blank_after = match url.params.last() {
                Some((name, _)) if name == "prefix" => return Err(url.ends_with_blank()),
                Some((name, _)) => (!CLIENT_PARAMETERS.contains(&name.as_str())).then_some(Part::Parameter),
                None if text.contains('?') || (url.path.is_empty() && !url.hosts.is_empty()) => None,
                None => Some(Part::Path),
            };
        }
        Ok(url)
    }
}

fn parse(text: &str, tables: Tables<'_>) -> Result<StoreUrl> {
    let (scheme, rest) = clean::split_scheme(text, tables)?;
    if rest.ends_with("#insecure") {
        return Err(Error::invalid_config(format!("the store URL ends with #insecure; {UNVERIFIED}")));
    }
    if rest.contains('#') {
        let advice = hints::advice(tables, text).unwrap_or_else(|| "remove the comment that it begins".to_owned());
        return Err(Error::invalid_config(format!("the store URL has a '#'; write it as %23, or {advice}")));
    }
    if rest.contains(char::is_control) {
        return Err(Error::invalid_config("the store URL has a line break or another control character; remove it"));
    }
    let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
    let mut url = StoreUrl { scheme: scheme.to_ascii_lowercase(), ..StoreUrl::default() };
    url.spelling.query = query.to_owned();
    let rest = rest.strip_prefix("//").filter(|rest| rest.starts_with(ARN) && !rest.contains('@')).unwrap_or(rest);
    let path = match rest.strip_prefix("//") {
        None => rest,
        Some(rest) => read_servers(&mut url, rest)?,
    };
    url.path = decoded(path, "path")?;
    url.spelling.has_authority = rest.starts_with("//");
    url.spelling.path = path.to_owned();
    url.spelling.doubt = Doubt::of(&url);
    for (name, value) in form_urlencoded::parse(query.as_bytes()) {
        match url.param(&name) {
            None if url.params.len() >= 100 => {
                return Err(Error::invalid_config("the store URL has more than 100 parameters; remove some"));
            }
            None => url.params.push((name.into_owned(), value.into_owned())),
            Some(earlier) if earlier == value => {}
            Some(_) => {
                let which = if display::common_value(&name).is_some() {
                    format!("the parameter {name}")
                } else {
                    "a parameter".into()
                };
                return Err(Error::invalid_config(format!("the store URL has {which} twice; remove one")));
            }
        }
    }
    Ok(url)
}

/// Reads the login and the hosts, and returns the path. The scheme and the login may be repeated, as in
/// `scheme://a,scheme://b`.
fn read_servers<'a>(url: &mut StoreUrl, mut rest: &'a str) -> Result<&'a str> {
    let repeated = format!("{}:", url.scheme);
    loop {
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let Some(next) = path.strip_prefix("//").filter(|_| authority.ends_with(':')) else {
            read_authority(url, authority)?;
            return Ok(path);
        };
        let Some(authority) = authority.strip_suffix(&repeated).and_then(|rest| rest.strip_suffix([',', ';'])) else {
            let problem = match authority.rsplit('@').next() {
                Some("http:") => "the store URL has two schemes; remove http://",
                Some("https:") => "the store URL has two schemes; remove https://, and use the store's scheme for TLS",
                _ => {
                    "the store URL has more than one scheme; write the scheme only once, as in scheme://h1:port,h2:port"
                }
            };
            return Err(Error::invalid_config(problem));
        };
        read_authority(url, authority)?;
        rest = next;
    }
}

fn read_authority(url: &mut StoreUrl, authority: &str) -> Result<()> {
    let mut hosts = authority;
    if let Some((userinfo, rest)) = authority.rsplit_once('@') {
        hosts = rest;
        let (user, password) = userinfo.split_once(':').map_or((userinfo, None), |(user, rest)| (user, Some(rest)));
        let username = Some(decoded(user, "user")?).filter(|user| !user.is_empty());
        let password = password.map(|password| decoded(password, "password")).transpose()?;
        if !url.hosts.is_empty() && (&username, &password) != (&url.username, &url.password) {
            return Err(Error::invalid_config(
                "the hosts of the store URL have different logins; write the scheme and the login only once",
            ));
        }
        url.username = username;
        url.password = password;
    }
    // In `user@:5433/db?host=/run/sockets`, the port belongs to a host that is given as a parameter.
    let has_host = url.spelling.query.split('&').any(|pair| pair.starts_with("host="));
    if let Some(port) = hosts.strip_prefix(':').filter(|port| has_host && port.parse::<u16>().is_ok()) {
        url.set_param("port", port.to_owned());
    } else if !hosts.is_empty() {
        for host in hosts.split(',') {
            url.hosts.push(read_host(host.trim_matches(is_blank))?);
        }
    }
    Ok(())
}

fn read_host(text: &str) -> Result<Host> {
    if let Some(problem) = host_problem(text) {
        return Err(Error::invalid_config(problem));
    }
    let (name, port) = match text.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((name, rest)) => (name, rest.strip_prefix(':').or(rest.is_empty().then_some(""))),
        None => text.split_once(':').map_or((text, Some("")), |(name, port)| (name, Some(port))),
    };
    let port = match port {
        // The port is optional, but `host:` is an error. Otherwise, the password in `user:/password@host` would become
        // part of the path.
        Some("") if !text.ends_with(':') => None,
        Some(port) => Some(port.parse().ok().filter(|port| *port != 0).ok_or_else(|| {
            Error::invalid_config(
                "a port in the store URL is not a number from 1 to 65535, or the password needs %-escapes: write / as \
                 %2F and ? as %3F",
            )
        })?),
        None => return Err(Error::invalid_config("in the store URL, write an address in brackets as [address]:port")),
    };
    if name.is_empty() {
        return Err(Error::invalid_config("the store URL has an empty host; write host:port"));
    }
    Ok(Host { name: decoded(name, "host")?, port })
}

/// Recognises the notations of other clients.
fn host_problem(text: &str) -> Option<&'static str> {
    let is_ipv6 = |text: &str| text.parse::<std::net::Ipv6Addr>().is_ok();
    Some(if text.starts_with("tcp(") || text.starts_with("unix(") {
        "the store URL has a host in Go's notation; write host:port without tcp( ), or name a socket with the \
         parameter socket"
    } else if text.starts_with('$') || text.contains(['{', '<']) {
        "a host in the store URL looks like a variable that was not expanded; give the variable's value"
    } else if text.contains('=') {
        "the store URL has a setting among its hosts; write scheme://user:password@host:port?name=value&name=value"
    } else if text.contains([';', ' ']) {
        "the store URL has a semicolon or a space among its hosts; separate hosts with commas"
    } else if is_ipv6(text) || text.rsplit_once(':').is_some_and(|(address, _)| is_ipv6(address)) {
        "the store URL has an IPv6 address without brackets; write [address]:port"
    } else {
        return None;
    })
}

fn decoded(text: &str, part: &str) -> Result<String> {
    match percent_decode_str(text).decode_utf8() {
        Ok(text) => Ok(text.into_owned()),
        Err(_) => Err(Error::invalid_config(format!(
            "the percent-decoded {part} of the store URL is not UTF-8; write a % that belongs to it as %25"
        ))),
    }
}
