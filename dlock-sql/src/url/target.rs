//! [`Target`]: the server, the login and the TLS settings that a URL and the environment give.

use super::environment::{Variables, is_postgres};
use super::pgpass;
use super::tls::Tls;
use dlock_core::{Error, Result, StoreUrl};
use std::path::PathBuf;

/// The connection settings from a database URL.
#[expect(missing_debug_implementations, reason = "it contains the password")]
pub struct Target {
    /// A host name, or an absolute path: PostgreSQL's folder of sockets, or MySQL's socket.
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) database: String,
    pub(crate) user: Option<String>,
    pub(crate) password: Option<String>,
    /// The maximum number of connections.
    pub(crate) pool: u32,
    pub(crate) tls: Tls,
    /// PostgreSQL's settings for each session.
    pub(crate) settings: Vec<(String, String)>,
    /// The files from which the password and the certificates come.
    pub(crate) files: Vec<PathBuf>,
}

impl Target {
    /// `url` must be translated.
    pub(crate) fn of(url: &StoreUrl, variables: Variables<'_>) -> Result<Self> {
        // MySQL must not obey PostgreSQL's variables.
        let variables = &|name: &str| variables(name).filter(|_| is_postgres(url));
        let (host, port) = address(url, variables)?;
        let database = database(url)?.map(str::to_owned);
        let database = database.or_else(|| variables("PGDATABASE")).ok_or_else(|| {
            Error::invalid_config(format!(
                "the URL does not name a database; write {}://user@host:{port}/database",
                url.scheme()
            ))
        })?;
        let pool = url.parsed("pool")?.unwrap_or(5);
        if !(2..=1000).contains(&pool) {
            return Err(Error::invalid_config(format!("the parameter pool is {pool}; use a number from 2 to 1000")));
        }
        let mut files: Vec<_> = url.param("password_file").map(PathBuf::from).into_iter().collect();
        let tls = Tls::of(url, variables, host.starts_with('/'), &mut files)?;
        let user = url.username().map(str::to_owned);
        let mut password = url.secret()?.map(|secret| secret.read()).transpose()?;
        if is_postgres(url) && password.is_none() && variables("PGPASSWORD").is_none() {
            password = pgpass::password(url, (&host, port), &database, variables, &mut files)?;
        }
        Ok(Self { host, port, database, user, password, pool, tls, settings: settings(url)?, files })
    }
}

/// Whether PostgreSQL's password or client certificate comes from a file that the URL does not name.
pub(crate) fn has_login_file(url: &StoreUrl, variables: Variables<'_>) -> bool {
    if !is_postgres(url) || variables("PGPASSWORD").is_some() || url.param("passfile").is_some() {
        return false;
    }
    if variables("PGPASSFILE").is_some() || variables("PGSSLCERT").is_some() {
        return true;
    }
    // `~/.pgpass` may only have the passwords of other databases.
    let (Ok((host, port)), Ok(database)) = (address(url, variables), database(url)) else { return false };
    let database = database.map(str::to_owned).or_else(|| variables("PGDATABASE")).unwrap_or_default();
    matches!(pgpass::password(url, (&host, port), &database, variables, &mut Vec::new()), Ok(Some(_)))
}

/// Where the pool of an application leads.
#[derive(Debug)]
pub struct Endpoint {
    /// The same as [`Target::host`].
    pub(crate) host: String,
    pub(crate) port: u16,
    pub(crate) database: String,
    pub(crate) user: String,
    /// The settings of each session, as in libpq's `options`.
    pub(crate) options: String,
}

impl Endpoint {
    /// The server's host and port, or its socket, for an error message.
    pub(crate) fn address(&self) -> String {
        let Self { host, port, .. } = self;
        if host.starts_with('/') {
            host.clone()
        } else if host.parse::<std::net::Ipv6Addr>().is_ok() {
            format!("[{host}]:{port}")
        } else {
            format!("{host}:{port}")
        }
    }

    /// Whether everything that `url` says about the place of the locks is true of this endpoint.
    pub(crate) fn serves(&self, url: &StoreUrl) -> Result<bool> {
        let (host, port) = address(url, &|name| match name {
            "PGHOST" => Some(self.host.clone()),
            "PGPORT" if url.hosts().is_empty() && url.param("host").is_none() => Some(self.port.to_string()),
            _ => None,
        })?;
        let has = |(name, value): &(String, String)| {
            let setting = format!("{name}={value}");
            self.options.split_whitespace().any(|word| word.ends_with(&setting))
        };
        Ok(host.trim_matches(['[', ']']).eq_ignore_ascii_case(self.host.trim_matches(['[', ']']))
            && port == self.port
            && database(url)?.is_none_or(|database| database == self.database)
            && url.username().is_none_or(|user| user == self.user)
            && settings(url)?.iter().all(has))
    }
}

pub(crate) fn database(url: &StoreUrl) -> Result<Option<&str>> {
    let in_path = Some(url.path().trim_matches('/')).filter(|name| !name.is_empty());
    agreed("the database", in_path, url.param("dbname"))
}

fn agreed<T: PartialEq>(what: &str, one: Option<T>, other: Option<T>) -> Result<Option<T>> {
    if one.is_some() && other.is_some() && one != other {
        return Err(Error::invalid_config(format!("the URL names {what} twice, with different values; remove one")));
    }
    Ok(one.or(other))
}

fn address(url: &StoreUrl, variables: Variables<'_>) -> Result<(String, u16)> {
    let one_host = || {
        Error::invalid_config(format!(
            "a database URL needs exactly one host, the primary; write {}://user@host:port/database",
            url.scheme()
        ))
    };
    let in_url = match url.hosts() {
        [] => None,
        [host] => Some(host),
        _ => return Err(one_host()),
    };
    // Prisma writes a socket in parentheses. It needs a host next to a socket, so the socket counts.
    let socket = url.param("socket").map(|path| path.trim_matches(['(', ')']));
    if socket.is_some_and(|path| !path.starts_with('/')) {
        return Err(Error::invalid_config("the parameter socket must be an absolute path"));
    }
    let socket = agreed("the socket", socket, url.param("host").filter(|host| host.starts_with('/')))?;
    let host = match socket {
        Some(socket) => Some(socket),
        None => agreed("the host", in_url.map(|host| host.name.as_str()), url.param("host"))?,
    };
    let host = host.map(str::to_owned).or_else(|| variables("PGHOST"));
    let host = host.filter(|host| !host.is_empty() && !host.contains(',')).ok_or_else(one_host)?;
    if let Some((folder, port)) = host.rsplit_once("/.s.PGSQL.")
        && let Ok(port) = port.parse()
    {
        return Ok((folder.to_owned(), port));
    }
    let default = if is_postgres(url) { 5432 } else { 3306 };
    let in_environment = variables("PGPORT").map(|port| port.parse::<u16>());
    let port = match (agreed("the port", in_url.and_then(|host| host.port), url.parsed("port")?)?, in_environment) {
        (Some(port), _) => port,
        (None, None) => default,
        (None, Some(port)) if in_url.is_none() => {
            port.map_err(|_| Error::invalid_config("PGPORT is not a port; correct or unset it"))?
        }
        // Released clients ignore the variable, and all clients with this URL must use one server.
        (None, Some(port)) => {
            if port != Ok(default) {
                let error = "PGPORT is ignored, because the URL names a host; write the port into the URL";
                tracing::warn!(error, "connecting to port {default}");
            }
            default
        }
    };
    Ok((host, port))
}

/// Reads libpq's `options`, such as `-c search_path=app --lock_timeout=1s`, and a list of several schemas.
fn settings(url: &StoreUrl) -> Result<Vec<(String, String)>> {
    let options = url.param("options").unwrap_or_default().replace("\\ ", "\0");
    let mut settings = Vec::new();
    for word in options.split_whitespace().filter(|word| *word != "-c") {
        let setting = word.strip_prefix("--").or_else(|| word.strip_prefix("-c")).unwrap_or(word);
        match setting.split_once('=') {
            // Neon needs these only from clients that don't send the host's name in the TLS handshake.
            Some(("endpoint" | "project", _)) if setting == word => {}
            Some((name, value)) if is_postgres(url) => settings.push((name.to_owned(), value.replace('\0', " "))),
            _ => {
                return Err(Error::invalid_config(
                    "the parameter options is for PostgreSQL's settings; write options=-c%20name%3Dvalue",
                ));
            }
        }
    }
    let schemas = url.param("schema").filter(|schemas| is_postgres(url) && schemas.contains(','));
    settings.extend(schemas.map(|schemas| ("search_path".to_owned(), schemas.to_owned())));
    Ok(settings)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn read(url: &str, variables: &[(&str, &str)]) -> Result<Target> {
        let variable =
            |name: &str| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned());
        // Without a registry, the driver refuses the parameters that select the server.
        let driver = crate::connect::driver_for_any_caller::<sqlx::Postgres>(None);
        Target::of(&driver.translate(&url.parse()?)?, &variable)
    }

    #[test]
    fn the_server_is_found_as_other_clients_find_it() {
        let variables = [("PGHOST", "other"), ("PGPORT", "7"), ("PGDATABASE", "other")];
        for (url, expected) in [
            ("postgres://h/d/", ("h", 5432, "d")),
            ("postgres://", ("other", 7, "other")),
            ("postgres:///?host=h&port=1&dbname=d", ("h", 1, "d")),
            ("postgres://u@localhost/d?host=/cloudsql/p:r:i", ("/cloudsql/p:r:i", 5432, "d")),
            ("postgresql+pg8000://u@/d?unix_sock=/run/.s.PGSQL.5433", ("/run", 5433, "d")),
            ("postgresql://u@:5433/d?host=/run/x", ("/run/x", 5433, "d")),
            ("mysql://localhost/d?socket=(/run/my.sock)", ("/run/my.sock", 3306, "d")),
            ("mysql+pymysql://u@/d?unix_socket=/run/my.sock", ("/run/my.sock", 3306, "d")),
        ] {
            let target = read(url, &variables).unwrap();
            assert_eq!((&*target.host, target.port, &*target.database), expected, "{url}");
        }
        for url in ["mysql:///d", "postgres://a/d?host=b", "postgres://a:1/d?port=2", "postgres://a/d?dbname=e"] {
            assert!(read(url, &variables).is_err(), "{url}");
        }
    }

    #[test]
    fn options_become_settings() {
        let target = read(r"postgres://h/d?options=-c a%3D1 -cb=x\ y --c=3 endpoint%3Dep-1&currentSchema=x,y", &[]);
        let settings: Vec<_> = target.unwrap().settings.iter().map(|(name, value)| format!("{name}={value}")).collect();
        assert_eq!(settings, ["a=1", "b=x y", "c=3", "search_path=x,y"]);
    }

    #[test]
    fn only_a_file_with_the_login_of_this_postgres_counts() {
        let home = tempfile::tempdir().unwrap();
        let has_file = |url: &str, names: &[&str]| {
            let variables = |name: &str| names.contains(&name).then(|| home.path().display().to_string());
            has_login_file(&url.parse().unwrap(), &variables)
        };
        assert!(has_file("postgres://h/d", &["PGPASSFILE"]) && has_file("postgres://h/d", &["PGSSLCERT"]));
        assert!(!has_file("postgres://h/d", &["PGPASSFILE", "PGPASSWORD"]));
        assert!(!has_file("mysql://h/d", &["PGPASSFILE"]));
        assert!(!has_file("postgres://h/d", &["HOME"]));
        std::fs::write(home.path().join(".pgpass"), "h:*:d:*:stale").unwrap();
        assert!(has_file("postgres://h/d", &["HOME"]) && !has_file("postgres://other/d", &["HOME"]));
    }
}
