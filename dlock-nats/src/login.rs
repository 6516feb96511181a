//! Logs in with the credentials that a URL names.

use async_nats::{Auth, AuthError, ConnectOptions};
use dlock_core::backend::input::{describe, read_file};
use dlock_core::{Error, Result, StoreUrl};
use nkeys::KeyPair;

/// Returns connection options with credentials. These come from the URL or from a file named in it.
pub(crate) fn login(url: &StoreUrl) -> Result<ConnectOptions> {
    let password = url.secret()?;
    let has_userinfo = url.username().is_some() || password.is_some();
    match (has_userinfo, url.param("token"), url.param("nkey"), url.param("creds")) {
        (false, None, None, None) => Ok(ConnectOptions::new()),
        (true, None, None, None) => {
            let user = url.username().map(str::to_owned);
            // As in other NATS clients, a user or a password on its own is a token.
            Ok(for_each_connection(move |_| {
                let mut auth = Auth::new();
                match (user.clone(), password.as_ref().map(|password| password.read()).transpose()?) {
                    (Some(user), Some(password)) => (auth.username, auth.password) = (Some(user), Some(password)),
                    (user, password) => auth.token = user.or(password),
                }
                Ok(auth)
            }))
        }
        (false, Some(token), None, None) => Ok(ConnectOptions::with_token(token.to_owned())),
        (false, None, Some(file), None) => from_file("the nkey file", file, sign_with_seed),
        (false, None, None, Some(file)) => from_file("the creds file", file, sign_with_credentials),
        _ => Err(Error::invalid_config(
            "a NATS URL has several logins; give a user and a password, or one of token, nkey and creds",
        )),
    }
}

/// Asks for the credentials again for each connection, because they can expire and be replaced. The argument is the
/// server's nonce.
fn for_each_connection(login: impl Fn(&[u8]) -> Result<Auth> + Send + Sync + 'static) -> ConnectOptions {
    ConnectOptions::with_auth_callback(move |nonce| std::future::ready(login(&nonce).map_err(AuthError::new)))
}

/// Signs the server's nonce. The arguments are the file's name for messages, its content, and the nonce.
type Sign = fn(&str, &str, &[u8]) -> Result<Auth>;

/// Logs in with the key in a file. If the file can't be used later, for example because it is a pipe, its first content
/// applies.
fn from_file(what: &'static str, file: &str, sign: Sign) -> Result<ConnectOptions> {
    let name = describe(what, file);
    let first = read_file(what, file)?;
    sign(&name, &first, &[])?;
    let path = std::path::absolute(file).ok().filter(|path| path.is_file());
    Ok(for_each_connection(move |nonce| {
        let current = path.as_ref().and_then(|path| sign(&name, &read_file(what, path).ok()?, nonce).ok());
        current.map_or_else(|| sign(&name, &first, nonce), Ok)
    }))
}

fn sign_with_seed(file: &str, text: &str, nonce: &[u8]) -> Result<Auth> {
    // `nk -gen user -pubout` also prints the public key, and `nsc` adds a frame.
    let key = text.split_whitespace().find_map(|word| KeyPair::from_seed(word).ok());
    let Some((nkey, signature)) = key.and_then(|key| Some((key.public_key(), key.sign(nonce).ok()?))) else {
        return Err(Error::invalid_config(format!("{file} has no seed; use a file with a line that begins with SU")));
    };
    let mut auth = Auth::new();
    (auth.nkey, auth.signature) = (Some(nkey), Some(signature));
    Ok(auth)
}

fn sign_with_credentials(file: &str, text: &str, nonce: &[u8]) -> Result<Auth> {
    let credentials = text.replace("\\n", "\n");
    let section = |name: &str| {
        let (_, section) = credentials.split_once(&format!("BEGIN {name}-----"))?;
        section.split_whitespace().next()
    };
    // The errors of `nkeys` are left out, because they may contain a part of the seed.
    let signature = section("USER NKEY SEED").and_then(|seed| KeyPair::from_seed(seed).ok()?.sign(nonce).ok());
    let Some((jwt, signature)) = section("NATS USER JWT").zip(signature) else {
        return Err(Error::invalid_config(format!("{file} has no NATS credentials; use a file with a JWT and a seed")));
    };
    let mut auth = Auth::new();
    (auth.jwt, auth.signature) = (Some(jwt.to_owned()), Some(signature));
    Ok(auth)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nkey_and_creds_files_are_read_as_people_save_them() {
        let user = KeyPair::new_user();
        let seed = user.seed().unwrap();
        let file = tempfile::NamedTempFile::new().unwrap();
        for form in dlock_fixtures::saved_forms(&format!("{seed}\n{}\n", user.public_key())) {
            std::fs::write(file.path(), form).unwrap();
            let auth = sign_with_seed("the file", &read_file("the file", file.path()).unwrap(), b"nonce").unwrap();
            assert_eq!(auth.nkey, Some(user.public_key()));
            user.verify(b"nonce", &auth.signature.unwrap()).unwrap();
        }
        let frame = |name, text| format!("-----BEGIN {name}-----\n{text}\n------END {name}------\n\n");
        for form in dlock_fixtures::saved_forms(&(frame("NATS USER JWT", "a.b.c") + &frame("USER NKEY SEED", &seed))) {
            std::fs::write(file.path(), form).unwrap();
            let auth =
                sign_with_credentials("the file", &read_file("the file", file.path()).unwrap(), b"nonce").unwrap();
            assert_eq!(auth.jwt.as_deref(), Some("a.b.c"));
            user.verify(b"nonce", &auth.signature.unwrap()).unwrap();
        }
    }
}
