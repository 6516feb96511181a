//! [`Tls`]: the TLS settings of a database URL, in the notations of all common drivers.

use super::environment::{Variables, in_home, is_postgres};
use dlock_core::backend::input::{TlsOptions, crypto_provider};
use dlock_core::{Error, Result, StoreUrl};
use std::path::PathBuf;

/// From the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Mode {
    Disable,
    Prefer,
    Require,
    VerifyCa,
    VerifyFull,
}

pub(crate) struct Tls {
    pub(crate) mode: Mode,
    /// The authorities as PEM. The driver trusts the system's in addition. If it is empty, the driver still ignores
    /// `PGSSLROOTCERT`.
    pub(crate) ca: Vec<u8>,
    /// The client's certificate and key as PEM.
    pub(crate) identity: Option<(String, String)>,
    /// Whether the client checks the server only because channel binding is demanded, which the driver can't do.
    pub(crate) replaces_channel_binding: bool,
    /// Whether the client checks the server's name only because the driver can't be limited to the named authority.
    pub(crate) adds_name_check: bool,
}

/// Parameters whose value is a mode.
const MODES: [&str; 4] = ["tls", "sslmode", "ssl", "sslaccept"];

/// Parameters that are true or false, with the mode that each value asks for.
const SWITCHES: &[(&str, Option<Mode>, Option<Mode>)] = &[
    ("ssl_required", Some(Mode::Require), None),
    ("ssl_disabled", Some(Mode::Disable), None),
    ("ssl_verify_cert", Some(Mode::VerifyCa), None),
    ("ssl_verify_identity", Some(Mode::VerifyFull), None),
];

impl Tls {
    /// Adds the files that it reads to `files`.
    pub(crate) fn of(
        url: &StoreUrl,
        variables: Variables<'_>,
        is_socket: bool,
        files: &mut Vec<PathBuf>,
    ) -> Result<Self> {
        if url.param("gssencmode").map(str::to_owned).or_else(|| variables("PGGSSENCMODE")).as_deref()
            == Some("require")
        {
            return Err(Error::invalid_config(
                "encryption with GSSAPI is not supported; remove gssencmode, and write sslmode=verify-full",
            ));
        }
        let mut asked = asked_mode(url, variables)?;
        let setting = |name, variable| url.param(name).map(str::to_owned).or_else(|| variables(variable));
        // MySQL's shells write a file's name in parentheses.
        let file = |name| {
            let given = url.param(name)?;
            Some(given.strip_prefix('(').and_then(|inner| inner.strip_suffix(')')).unwrap_or(given).to_owned())
        };
        let mut ca = file("ca").or_else(|| variables("PGSSLROOTCERT"));
        // libpq skips a client certificate whose file is missing.
        let existing = |variable| variables(variable).filter(|file| std::path::Path::new(file).exists());
        let mut cert = file("cert").or_else(|| existing("PGSSLCERT"));
        let usual_key = || existing("PGSSLKEY").or_else(|| in_home(variables, ".postgresql/postgresql.key"));
        let key = file("key").or_else(|| usual_key().filter(|_| cert.is_some()));
        // For Prisma, `sslcert` is the authority's certificate. A client's certificate would come with a key.
        let is_prisma = || url.param("sslaccept").is_some() || url.param("cert").is_some_and(is_authority);
        if key.is_none() && ca.is_none() && is_prisma() {
            ca = cert.take();
            asked = asked.or(Some(Mode::Require));
        }
        // libpq also finds an authority in the home folder. dlock's own `tls=require` never checks the server with that
        // file.
        if asked == Some(Mode::Require) && url.param("tls").is_none() {
            ca = ca.or_else(|| in_home(variables, ".postgresql/root.crt"));
        }
        let mut mode = match (asked, ca.as_deref()) {
            (None | Some(Mode::Require | Mode::VerifyCa), Some("system")) => Mode::VerifyFull,
            // In libpq and in MySQL's client, an authority turns the check on.
            (None, Some(_)) if !is_postgres(url) => Mode::VerifyCa,
            (Some(Mode::Require), Some(_)) if url.param("sslaccept").is_none() => Mode::VerifyCa,
            (None, _) if url.param("cert").is_some() => Mode::Require,
            (asked, _) => asked.unwrap_or(Mode::Prefer),
        };
        let replaces_channel_binding = needs_channel_binding(setting("channel_binding", "PGCHANNELBINDING"), mode)?;
        if replaces_channel_binding {
            mode = Mode::VerifyFull;
        }
        if mode < Mode::Require && url.param("ca").is_some() {
            return Err(Error::invalid_config(
                "the parameter ca has no effect in this TLS mode; write tls=verify-full",
            ));
        }
        if mode == Mode::Disable && url.param("cert").is_some() {
            return Err(Error::invalid_config(
                "the parameter cert has no effect without TLS; write tls=require or tls=verify-full",
            ));
        }
        // A socket never leaves the machine, and libpq uses no TLS on it.
        if mode == Mode::Disable || (is_socket && (is_postgres(url) || mode == Mode::Prefer)) {
            return Ok(Self {
                mode: Mode::Disable,
                ca: Vec::new(),
                identity: None,
                replaces_channel_binding: false,
                adds_name_check: false,
            });
        }
        refuse_ignored_variables(variables, mode)?;
        let ca = if mode >= Mode::VerifyCa { ca.or_else(|| in_home(variables, ".postgresql/root.crt")) } else { None };
        // The driver also trusts the system's authorities, which certify anybody under their own name.
        let adds_name_check = mode == Mode::VerifyCa && ca.is_some() && !is_socket && !says_verify_ca(url);
        if adds_name_check {
            mode = Mode::VerifyFull;
        }
        check_driver(mode)?;
        let options = TlsOptions::from_files(ca.as_deref(), cert.as_deref(), key.as_deref())?;
        files.extend([ca, cert, key].into_iter().flatten().map(PathBuf::from));
        let ca = options.ca_pem().unwrap_or_default().into_bytes();
        Ok(Self { mode, ca, identity: options.identity_pem()?, replaces_channel_binding, adds_name_check })
    }
}

/// Whether the URL itself has that word, and not only a setting that other drivers take for it.
fn says_verify_ca(url: &StoreUrl) -> bool {
    MODES.iter().any(|name| url.param(name).is_some_and(|value| parse_mode(name, value) == Some(Mode::VerifyCa)))
}

/// Refuses the variables with which libpq would accept fewer servers than the driver can be made to.
fn refuse_ignored_variables(variables: Variables<'_>, mode: Mode) -> Result<()> {
    let list = ["PGSSLCRL", "PGSSLCRLDIR"].into_iter().find(|name| variables(name).is_some());
    if let Some(name) = list.filter(|_| mode >= Mode::VerifyCa) {
        return Err(Error::invalid_config(format!(
            "dlock can't check lists of revoked certificates; unset {name} for dlock"
        )));
    }
    if mode >= Mode::Require && variables("PGSSLMINPROTOCOLVERSION").is_some_and(|version| version.ends_with("1.3")) {
        return Err(Error::invalid_config(
            "dlock uses TLS 1.3 or 1.2, and can't insist on 1.3; unset PGSSLMINPROTOCOLVERSION for dlock",
        ));
    }
    Ok(())
}

/// Whether a file has a certificate that may sign others.
fn is_authority(file: &str) -> bool {
    TlsOptions::from_files(Some(file), None, None).is_ok_and(|options| options.has_authority())
}

/// Without the feature `ring`, the driver has TLS only if the application has chosen a library for it.
fn check_driver(mode: Mode) -> Result<()> {
    const ERROR: &str = "sqlx 0.9 was built without TLS; enable one of its features, such as tls-rustls-aws-lc-rs, or \
                         write tls=disable";
    if !sqlx_core::net::tls::available() {
        if mode > Mode::Prefer {
            return Err(Error::invalid_config(ERROR));
        }
        tracing::warn!(error = ERROR, "connecting to the database without TLS");
    } else if mode == Mode::VerifyCa
        && let Ok(provider) = crypto_provider()
    {
        // In this mode, the driver uses the default provider of rustls, which panics if a program links several and has
        // chosen none.
        let _ = (*provider).clone().install_default();
    }
    Ok(())
}

/// Channel binding keeps a man in the middle out. So does a check of the server's certificate. Returns whether that
/// check must be added.
fn needs_channel_binding(setting: Option<String>, mode: Mode) -> Result<bool> {
    match (setting.as_deref(), mode) {
        (None | Some("disable" | "prefer"), _) => Ok(false),
        (Some("require"), Mode::Disable) => {
            Err(Error::invalid_config("channel_binding=require needs TLS; remove it, or turn TLS on"))
        }
        (Some("require"), mode) => Ok(mode < Mode::VerifyFull),
        _ => Err(Error::invalid_config("the parameter channel_binding is invalid; use disable, prefer or require")),
    }
}

/// The strongest mode that the URL asks for, or else the mode in the environment.
fn asked_mode(url: &StoreUrl, variables: Variables<'_>) -> Result<Option<Mode>> {
    let mut asked = Vec::new();
    for name in MODES {
        let Some(value) = url.param(name) else { continue };
        asked.push(parse_mode(name, value).ok_or_else(|| wrong_mode(&format!("the parameter {name}")))?);
    }
    for (name, if_true, if_false) in SWITCHES.iter().filter(|(name, ..)| url.param(name).is_some()) {
        asked.extend(if url.flag(name)? { if_true } else { if_false });
    }
    // PostgreSQL's JDBC driver takes `ssl=true` for a full check.
    if url.is_jdbc()
        && is_postgres(url)
        && url.param("sslmode").is_none()
        && matches!(url.param("ssl"), Some("true" | ""))
    {
        asked.push(Mode::VerifyFull);
    }
    let strongest = asked.iter().copied().max();
    if asked.contains(&Mode::Disable) && strongest > Some(Mode::Prefer) {
        return Err(Error::invalid_config(
            "the URL turns TLS both on and off; keep only one setting, such as tls=verify-full",
        ));
    }
    match (strongest, variables("PGSSLMODE")) {
        (None, Some(mode)) => parse_mode("tls", &mode).map(Some).ok_or_else(|| wrong_mode("PGSSLMODE")),
        (None, None) if variables("PGREQUIRESSL").as_deref() == Some("1") => Ok(Some(Mode::Require)),
        _ => Ok(strongest),
    }
}

fn wrong_mode(setting: &str) -> Error {
    Error::invalid_config(format!("{setting} is invalid; use disable, prefer, require, verify-ca or verify-full"))
}

fn parse_mode(name: &str, value: &str) -> Option<Mode> {
    let value: String = value.chars().filter(char::is_ascii_alphanumeric).map(|c| c.to_ascii_lowercase()).collect();
    Some(match (name, value.as_str()) {
        (_, "disable" | "disabled" | "none" | "false" | "0" | "off" | "no") => Mode::Disable,
        (_, "allow" | "prefer" | "preferred") => Mode::Prefer,
        // libpq takes `ssl=true` for `require`. Go's MySQL driver takes `tls=true` for a full check.
        ("ssl", "" | "true" | "1" | "on" | "yes") => Mode::Require,
        (_, "require" | "required" | "noverify" | "skipverify" | "trust" | "acceptinvalidcerts") => Mode::Require,
        (_, "verifyca") => Mode::VerifyCa,
        (_, "verifyfull" | "verifyidentity" | "strict" | "true") => Mode::VerifyFull,
        // The JSON of Node's MySQL drivers.
        (_, "rejectunauthorizedfalse") => Mode::Require,
        (_, "rejectunauthorizedtrue") => Mode::VerifyFull,
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::Mode::{Disable, Prefer, Require, VerifyCa, VerifyFull};
    use super::Tls;
    use crate::url::target::tests::read;

    #[test]
    fn each_notation_gives_its_mode() {
        for (url, mode) in [
            ("postgres://h/d", Prefer),
            ("postgres://h/d?sslmode=allow", Prefer),
            ("postgres://h/d?sslmode=no-verify", Require),
            ("postgres://h/d?ssl=true", Require),
            ("postgres://h/d?ssl=true&sslmode=verify-ca", VerifyCa),
            ("jdbc:postgresql://h/d?ssl=true", VerifyFull),
            ("jdbc:postgresql://h/d?ssl=true&sslmode=require", Require),
            ("postgres://h/d?sslrootcert=system", VerifyFull),
            ("postgres://h/d?sslmode=require&channel_binding=require", VerifyFull),
            ("postgres:///d?host=/run&sslmode=require", Disable),
            ("mysql://h/d?ssl-mode=VERIFY_IDENTITY", VerifyFull),
            ("mysql://h/d?useSSL=false&verifyServerCertificate=false", Disable),
            ("mysql://h/d?useSSL=true&requireSSL=true&verifyServerCertificate=true", VerifyCa),
            ("mysql://h/d?tls=true", VerifyFull),
            ("mysql://h/d?sslaccept=strict", VerifyFull),
            (r#"mysql://h/d?ssl={"rejectUnauthorized":true}"#, VerifyFull),
        ] {
            assert_eq!(read(url, &[]).unwrap().tls.mode, mode, "{url}");
        }
        for url in ["mysql://h/d?useSSL=false&tls=require", "postgres://h/d?sslmode=", "mysql://h/d?ssl=Amazon RDS"] {
            assert!(read(url, &[]).is_err(), "{url}");
        }
    }

    #[test]
    fn the_environment_sets_the_mode_unless_the_url_does() {
        let variables = [("PGSSLMODE", "verify-full")];
        for (url, mode) in
            [("postgres://h/d", VerifyFull), ("postgres://h/d?tls=disable", Disable), ("mysql://h/d", Prefer)]
        {
            assert_eq!(read(url, &variables).unwrap().tls.mode, mode, "{url}");
        }
        assert!(read("postgres://h/d", &[("PGSSLMODE", "verify-ful")]).is_err());
    }

    #[test]
    fn a_demand_of_the_environment_that_the_driver_would_ignore_is_refused() {
        for variable @ (name, _) in
            [("PGSSLCRL", "revoked.crl"), ("PGSSLCRLDIR", "crl"), ("PGSSLMINPROTOCOLVERSION", "TLSv1.3")]
        {
            let error = read("postgres://h/d?sslmode=verify-full", &[variable]).err().unwrap();
            assert!(error.to_string().contains(name), "{error}");
            assert!(read("postgres://h/d?sslmode=disable", &[variable]).is_ok());
        }
    }

    #[test]
    fn authority_is_found_where_prisma_and_libpq_look_for_it() {
        let home = tempfile::tempdir().unwrap();
        let file = home.path().join(".postgresql/root.crt");
        std::fs::create_dir(file.parent().unwrap()).unwrap();
        let mut openssl = std::process::Command::new("openssl");
        openssl.args("req -x509 -newkey ed25519 -nodes -keyout /dev/null -subj /CN=authority -out".split(' '));
        assert!(openssl.arg(&file).output().unwrap().status.success());
        let mode = |query: &str| {
            let url = crate::driver().translate(&format!("postgres://host/db?{query}").parse().unwrap()).unwrap();
            let variables = |name: &str| (name == "HOME").then(|| home.path().display().to_string());
            Tls::of(&url, &variables, false, &mut Vec::new()).unwrap().mode
        };
        assert_eq!(mode(&format!("sslcert={}", file.display())), VerifyFull);
        assert_eq!([mode("sslmode=require"), mode("tls=require"), mode("")], [VerifyFull, Require, Prefer]);
        assert_eq!(mode("sslmode=verify-ca"), VerifyCa);
    }
}
