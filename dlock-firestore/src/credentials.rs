//! How the client gets its access tokens.

use crate::config::Settings;
use base64::Engine;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use dlock_core::backend::input::private_key;
use dlock_core::{Clock, Error, ErrorKind, Result};
use dlock_credentials::google::{CredentialsFile, metadata_tokens};
use dlock_http::{AccessToken, CredentialCache, Fetched};
use ring::rand::SystemRandom;
use ring::signature::{RSA_PKCS1_SHA256, RsaKeyPair};
use serde_json::json;
use std::future::ready;
use std::time::{Duration, SystemTime};

const EMULATOR_TOKEN: &str = "owner";
/// The audience of the signed tokens.
const AUDIENCE: &str = "https://firestore.googleapis.com/";
/// The lifetime of the tokens that the client signs. Google accepts a token lifetime of at most one hour.
const LIFETIME: Duration = Duration::from_secs(3600);
/// A token is dated back by this time, as in Google's library. The service refuses a token from the future.
const CLOCK_SKEW: Duration = Duration::from_secs(10);

#[derive(Debug)]
struct ServiceAccount {
    email: String,
    key_id: String,
    key: RsaKeyPair,
}

/// Returns the tokens, and the project that pays for the quota if it is not the database's.
pub(crate) fn find(settings: &Settings) -> Result<(CredentialCache<String>, Option<String>)> {
    let Some(path) = &settings.credentials else {
        let emulator = |_| ready(Ok(Fetched::check_after(EMULATOR_TOKEN.to_owned(), LIFETIME)));
        return Ok(match settings.is_emulator() {
            true => (CredentialCache::new(Clock::system(), emulator), None),
            false => (metadata_tokens(settings.metadata_host.clone(), None)?, None),
        });
    };
    let file = CredentialsFile::read(path)?;
    if file.field("type") != "service_account" {
        let of_file = Some(file.field("quota_project_id").to_owned()).filter(|project| !project.is_empty());
        return Ok((file.into_tokens()?, dlock_credentials::variable("GOOGLE_CLOUD_QUOTA_PROJECT").or(of_file)));
    }
    ServiceAccount::new(&file)?;
    let sign = move |_| {
        // The key may have been rotated.
        let token = ServiceAccount::new(&file.reread()).and_then(|account| account.sign_token(SystemTime::now()));
        ready(token.map(Fetched::from))
    };
    Ok((CredentialCache::new(Clock::system(), sign), None))
}

impl ServiceAccount {
    fn new(file: &CredentialsFile) -> Result<Self> {
        let path = file.path();
        let unusable = || {
            Error::invalid_config(format!("the credentials file {path} has no usable private key; create a new key"))
        };
        let der = private_key("the field private_key", file.field("private_key"))
            .map_err(|error| unusable().with_source(error))?;
        let key =
            RsaKeyPair::from_pkcs8(der.secret_der()).map_err(|error| unusable().with_source(error.to_string()))?;
        Ok(Self { email: file.field("client_email").to_owned(), key_id: file.field("private_key_id").to_owned(), key })
    }

    /// Google's services accept tokens that a service account has signed itself.
    fn sign_token(&self, now: SystemTime) -> Result<AccessToken> {
        let now = (now - CLOCK_SKEW).duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs();
        let header = json!({ "alg": "RS256", "typ": "JWT", "kid": self.key_id });
        let claims = json!({
            "iss": self.email,
            "sub": self.email,
            "aud": AUDIENCE,
            "iat": now,
            "exp": now + LIFETIME.as_secs(),
        });
        let encode = |part: &[u8]| BASE64_URL_SAFE_NO_PAD.encode(part);
        let signed = format!("{}.{}", encode(header.to_string().as_bytes()), encode(claims.to_string().as_bytes()));
        let mut signature = vec![0; self.key.public().modulus_len()];
        self.key
            .sign(&RSA_PKCS1_SHA256, &SystemRandom::new(), signed.as_bytes(), &mut signature)
            .map_err(|_| Error::new(ErrorKind::Unexpected, "the service account's key can't sign a token"))?;
        Ok(AccessToken::new(format!("{signed}.{}", encode(&signature)), LIFETIME - CLOCK_SKEW))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ring::signature::{RSA_PKCS1_2048_8192_SHA256, UnparsedPublicKey};
    use serde_json::Value;
    use std::process::Command;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    fn credentials(parameters: &str, metadata_host: &str) -> Result<CredentialCache<String>> {
        let url = format!("firestore://shop/locks?{parameters}").parse().unwrap();
        let settings = Settings::with_environment(&url, |_| None).unwrap();
        Ok(find(&Settings { metadata_host: metadata_host.to_owned(), ..settings })?.0)
    }

    async fn token(credentials: &CredentialCache<String>) -> Result<String> {
        credentials.get(Clock::system().now() + Duration::from_secs(10)).await
    }

    fn read_account(path: &str) -> ServiceAccount {
        ServiceAccount::new(&CredentialsFile::read(path).unwrap()).unwrap()
    }

    fn key_file(folder: &std::path::Path, kind: &str) -> String {
        let arguments = ["genpkey", "-algorithm", "RSA", "-pkeyopt", "rsa_keygen_bits:2048"];
        let key = String::from_utf8(Command::new("openssl").args(arguments).output().unwrap().stdout).unwrap();
        let path = folder.join(format!("{kind}.json"));
        let file = json!({ "type": kind, "client_email": "a@shop", "private_key_id": "7", "private_key": key });
        std::fs::write(&path, file.to_string()).unwrap();
        path.display().to_string()
    }

    #[tokio::test]
    async fn service_account_signs_its_own_tokens() {
        let folder = tempfile::tempdir().unwrap();
        let path = key_file(folder.path(), "service_account");
        let credentials = credentials(&format!("credentials={path}"), "").unwrap();
        let token = token(&credentials).await.unwrap();
        assert!(!format!("{credentials:?}").contains(&token));

        let (signed, signature) = token.rsplit_once('.').unwrap();
        let decode = |part| BASE64_URL_SAFE_NO_PAD.decode(part).unwrap();
        let account = read_account(&path);
        let public = UnparsedPublicKey::new(&RSA_PKCS1_2048_8192_SHA256, account.key.public().as_ref());
        public.verify(signed.as_bytes(), &decode(signature)).unwrap();
        let claims: Value = serde_json::from_slice(&decode(signed.split_once('.').unwrap().1)).unwrap();
        assert_eq!((claims["iss"].as_str(), claims["aud"].as_str()), (Some("a@shop"), Some(AUDIENCE)));
        assert_eq!(claims["exp"].as_u64().unwrap() - claims["iat"].as_u64().unwrap(), 3600);
        let issued = SystemTime::UNIX_EPOCH + Duration::from_secs(claims["iat"].as_u64().unwrap());
        assert!(issued.elapsed().unwrap() >= CLOCK_SKEW);

        let mut file: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        file["private_key_id"] = "rotated".into();
        std::fs::write(&path, file.to_string()).unwrap();
        let next = credentials.replace(Clock::system().now(), dlock_core::Moment::MAX).await.unwrap();
        let header = BASE64_URL_SAFE_NO_PAD.decode(next.split('.').next().unwrap()).unwrap();
        assert!(String::from_utf8(header).unwrap().contains("rotated"));
    }

    #[test]
    fn key_file_is_read_as_people_save_it() {
        let folder = tempfile::tempdir().unwrap();
        let path = key_file(folder.path(), "service_account");
        let file: Value = serde_json::from_slice(&std::fs::read(&path).unwrap()).unwrap();
        let public_key = || read_account(&path).key.public().as_ref().to_vec();
        let clean = public_key();
        for form in dlock_fixtures::saved_forms(&format!("{file:#}\n")) {
            std::fs::write(&path, form).unwrap();
            assert_eq!(public_key(), clean);
        }
    }

    #[tokio::test]
    async fn token_of_the_metadata_server_is_kept() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let host = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(async move {
            // The server answers only once.
            let (mut client, _) = listener.accept().await.unwrap();
            let mut request = vec![0; 4096];
            let length = client.read(&mut request).await.unwrap();
            let body = r#"{"access_token":"secret","expires_in":3599,"token_type":"Bearer"}"#;
            let reply = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{body}", body.len());
            client.write_all(reply.as_bytes()).await.unwrap();
            String::from_utf8_lossy(&request[..length]).to_lowercase()
        });
        let credentials = credentials("endpoint=https://127.0.0.1:1", &host).unwrap();
        assert_eq!(token(&credentials).await.unwrap(), "secret");
        assert!(server.await.unwrap().contains("metadata-flavor: google"));
        assert_eq!(token(&credentials).await.unwrap(), "secret");
    }

    #[tokio::test]
    async fn missing_credentials_are_told_from_an_outage_of_the_metadata_server() {
        let refused = format!("127.0.0.1:{}", dlock_fixtures::free_port());
        for (host, kind, word) in [
            ("metadata.invalid", ErrorKind::Unauthorized, "GOOGLE_APPLICATION_CREDENTIALS"),
            (&*refused, ErrorKind::Unavailable, "metadata server"),
        ] {
            let credentials = credentials("endpoint=https://127.0.0.1:1", host).unwrap();
            let error = token(&credentials).await.unwrap_err();
            assert_eq!(error.kind(), kind, "{}", error.chain());
            assert!(error.to_string().contains(word), "{error}");
        }
    }

    #[test]
    fn unusable_key_files_are_reported() {
        let folder = tempfile::tempdir().unwrap();
        let other = key_file(folder.path(), "authorized_user");
        let broken = folder.path().join("broken.json").display().to_string();
        std::fs::write(&broken, r#"{ "type": "service_account", "private_key": "none" }"#).unwrap();
        let missing = folder.path().join("missing.json").display().to_string();
        for (path, word) in [(other, "authorized_user"), (broken, "no usable private key"), (missing, "can't be read")]
        {
            let error = credentials(&format!("credentials={path}"), "").unwrap_err();
            assert_eq!(error.kind(), ErrorKind::InvalidConfig);
            assert!(error.to_string().contains(word) && error.to_string().contains(&path), "{error}");
        }
    }
}
