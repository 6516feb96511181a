//! Gets tokens with `google-cloud-auth`.

use super::file::CredentialsFile;
use crate::text_of;
use dlock_core::backend::locked;
use dlock_core::{Clock, Error, ErrorKind, Result};
use dlock_http::{CredentialCache, Fetch, Fetched};
use google_cloud_auth::credentials::{
    AccessTokenCredentials, external_account, external_account_authorized_user, impersonated, user_account,
};
use std::sync::{Arc, Mutex};
use std::time::Duration;

const SCOPES: [&str; 1] = ["https://www.googleapis.com/auth/cloud-platform"];
/// The library renews its token in a task of its own, and does not tell when the token expires. So the cache asks for
/// it at this interval.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

struct Login {
    file: CredentialsFile,
    library: AccessTokenCredentials,
    is_used: bool,
}

pub(super) fn tokens(file: CredentialsFile) -> Result<CredentialCache<String>> {
    let login = Arc::new(Mutex::new(Login { library: build(&file)?, file, is_used: false }));
    Ok(CredentialCache::new(Clock::system(), move |why| fetch(login.clone(), why)))
}

async fn fetch(login: Arc<Mutex<Login>>, why: Fetch) -> Result<Fetched<String>> {
    let (library, path) = {
        let mut login = locked(&login);
        let file = login.file.reread();
        // After a failure, the library pauses for 10 s or gives up. It also can't be told to drop a rejected token.
        if file != login.file || (why == Fetch::Fresh && login.is_used) {
            login.library = build(&file)?;
            login.file = file;
        }
        login.is_used = true;
        (login.library.clone(), login.file.path.clone())
    };
    let token = library.access_token().await.map_err(|error| {
        let (kind, message) = if error.is_transient() {
            (ErrorKind::Unavailable, "Google can't issue a token now; try again later".to_owned())
        } else {
            let advice =
                "check the file and the roles of its account, or run `gcloud auth application-default login` again";
            (ErrorKind::Unauthorized, format!("there is no token for the credentials file {path}; {advice}"))
        };
        Error::new(kind, message).with_source(text_of(&error))
    })?;
    Ok(Fetched::check_after(token.token, CHECK_INTERVAL))
}

fn build(file: &CredentialsFile) -> Result<AccessTokenCredentials> {
    // The library needs a default cryptography provider. An error only means that the program has already installed
    // one.
    let _ = (*dlock_core::backend::input::crypto_provider()?).clone().install_default();
    let content = file.content.clone();
    let built = match file.field("type") {
        "authorized_user" => user_account::Builder::new(content).build_access_token_credentials(),
        "external_account" => {
            external_account::Builder::new(content).with_scopes(SCOPES).build_access_token_credentials()
        }
        "external_account_authorized_user" => {
            external_account_authorized_user::Builder::new(content).build_access_token_credentials()
        }
        "impersonated_service_account" => {
            impersonated::Builder::new(content).with_scopes(SCOPES).build_access_token_credentials()
        }
        _ => return Err(file.unusable("use the file of a service account, a user, a federation or an impersonation")),
    };
    built.map_err(|error| {
        let refusal = file.unusable("it is incomplete or damaged, so create it again with gcloud");
        // Other errors of the parser may quote a secret.
        let details = error.to_string();
        if details.contains("missing") && !details.contains('"') { refusal.with_source(details) } else { refusal }
    })
}
