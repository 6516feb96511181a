//! Turns a URL into the options of MongoDB's driver.

use crate::error::explain;
use crate::settings::path_of;
use crate::urls::{FLAGS, PASSED_ON, UNVERIFIED};
use dlock_core::backend::Host;
use dlock_core::backend::input::describe;
use dlock_core::{Error, Result, StoreUrl};
use mongodb::options::ClientOptions;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use std::time::Duration;

/// A connection serves one request at a time, and the server commits concurrent writes together.
pub(crate) const POOL_SIZE: u32 = 32;
const MAX_CONNECTING: u32 = 8;

/// For `mongodb+srv://`, this function asks DNS for the hosts. It has no time limit.
pub(crate) async fn client_options(
    url: &StoreUrl,
    password: Option<&str>,
    op_timeout: Duration,
) -> Result<ClientOptions> {
    let text = connection_string(url, password)?;
    let mut options = ClientOptions::parse(text).await.map_err(|error| explain(&error))?;
    options.app_name.get_or_insert_with(|| "dlock".to_owned());
    options.retry_reads = Some(false);
    options.retry_writes = Some(false);
    options.max_pool_size = Some(POOL_SIZE);
    options.max_connecting = Some(MAX_CONNECTING);
    // These limits end before the request's, so that the error has a cause, and says that nothing was written.
    options.server_selection_timeout = Some(op_timeout * 3 / 4);
    // The driver also drops a server whose heartbeat is this late, so a slow reply must fit in (rule K1).
    options.connect_timeout = Some(op_timeout * 9 / 10);
    Ok(options)
}

fn connection_string(url: &StoreUrl, password: Option<&str>) -> Result<String> {
    if url.hosts().is_empty() {
        return Err(Error::invalid_config(
            "a MongoDB URL needs a host; write mongodb://host:27017/database or mongodb+srv://name/database",
        ));
    }
    let login = match (url.username(), password) {
        (None, None) => String::new(),
        (None, Some(_)) => return Err(Error::invalid_config("the URL has a password but no user; add the user")),
        (Some(user), None) => format!("{}@", escaped(user)),
        (Some(user), Some(password)) => format!("{}:{}@", escaped(user), escaped(password)),
    };
    let host = |host: &Host| if host.name.contains('/') { escaped(&host.name) } else { host.to_string() };
    let hosts: Vec<_> = url.hosts().iter().map(host).collect();
    let path = escaped(path_of(url)?.unwrap_or_default());
    let pairs: Vec<_> = parameters(url)?.iter().map(|(name, value)| format!("{name}={}", escaped(value))).collect();
    let query = if pairs.is_empty() { String::new() } else { format!("?{}", pairs.join("&")) };
    Ok(format!("{}://{login}{}/{path}{query}", url.scheme(), hosts.join(",")))
}

fn parameters(url: &StoreUrl) -> Result<Vec<(&'static str, String)>> {
    for name in UNVERIFIED {
        if url.flag(name)? {
            return Err(Error::invalid_config(format!(
                "the parameter {name} turns a check off, and TLS without a check of the server is not offered; remove \
                 it, and add ca= with a file that holds the server's certificate or its authority's"
            )));
        }
    }
    // The driver's error would quote the value, which can hold a token.
    if url.param("authMechanismProperties").is_some_and(|value| value.split(',').any(|pair| !pair.contains(':'))) {
        return Err(Error::invalid_config(
            "the parameter authMechanismProperties is wrong; write NAME:value,NAME:value",
        ));
    }
    let mut pairs: Vec<_> = PASSED_ON.iter().filter_map(|name| Some((*name, url.param(name)?.to_owned()))).collect();
    // Compass writes this name for the usual negotiation, but the driver does not know it.
    pairs.retain(|(name, value)| *name != "authMechanism" || !value.eq_ignore_ascii_case("DEFAULT"));
    for name in FLAGS.iter().filter(|name| url.param(name).is_some()) {
        pairs.push((name, url.flag(name)?.to_string()));
    }
    for (name, for_driver) in [("ca", "tlsCAFile"), ("cert", "tlsCertificateKeyFile")] {
        pairs.extend(pem_file(url, name)?.map(|path| (for_driver, path)));
    }
    Ok(pairs)
}

/// Returns the absolute path of a file for TLS. The driver opens the file itself, so it would hang on a pipe.
fn pem_file(url: &StoreUrl, name: &str) -> Result<Option<String>> {
    let Some((path, text)) = url.param(name).zip(url.file(name)?) else { return Ok(None) };
    let problem = if url.param("tls").is_some() && !url.flag("tls")? {
        "is for TLS, but the URL turns TLS off; remove one of the two parameters"
    } else if !std::path::Path::new(path).is_file() {
        "is not a regular file, which MongoDB's driver needs; save its content in one"
    } else if !text.contains("BEGIN CERTIFICATE") {
        "has no certificate; name a file in PEM format"
    } else if name == "cert" && (!text.contains("PRIVATE KEY") || text.contains("ENCRYPTED")) {
        "has no unencrypted key; append the client's key to it"
    } else {
        // The program may change its working folder before the next connection.
        return Ok(Some(std::path::absolute(path).map_or_else(|_| path.to_owned(), |path| path.display().to_string())));
    };
    Err(Error::invalid_config(format!("{} {problem}", describe(&format!("the {name} file"), path))))
}

fn escaped(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}
