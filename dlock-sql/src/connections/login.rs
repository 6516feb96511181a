//! [`Login`]: keeps a pool's password and certificates up to date, because other programs replace these files before
//! they expire.

use crate::dialect::Dialect;
use crate::error::{is_for_another_name, is_untrusted};
use crate::url::environment::environment;
use crate::url::target::Target;
use dlock_core::backend::locked;
use dlock_core::{Error, ErrorKind, StoreUrl};
use sqlx::Pool;
use std::io;
use std::path::PathBuf;
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

#[derive(Debug)]
pub(crate) struct Login {
    url: StoreUrl,
    address: (String, u16),
    replaces_channel_binding: bool,
    adds_name_check: bool,
    files: Vec<PathBuf>,
    /// When each file was written, and its size, at the time at which it was last read.
    stamps: Mutex<Vec<Option<(SystemTime, u64)>>>,
}

/// The time limit for finding out whether anything listens at the server's address.
const KNOCK: Duration = Duration::from_millis(200);

impl Login {
    pub(crate) fn new(url: &StoreUrl, target: &Target) -> Self {
        Self {
            url: url.clone(),
            address: (target.host.clone(), target.port),
            replaces_channel_binding: target.tls.replaces_channel_binding,
            adds_name_check: target.tls.adds_name_check,
            // A pipe can be read only once.
            files: target.files.iter().filter(|file| file.is_file()).cloned().collect(),
            stamps: Mutex::default(),
        }
    }

    /// Call this before the pool may open a connection. If a file can't be used, for example because it is half
    /// written, the pool keeps its settings.
    pub(crate) fn refresh<DB: Dialect>(&self, pool: &Pool<DB>) {
        let stamp = |file: &PathBuf| file.metadata().and_then(|found| Ok((found.modified()?, found.len()))).ok();
        let current: Vec<_> = self.files.iter().map(stamp).collect();
        let mut stamps = locked(&self.stamps);
        if *stamps != current {
            match Target::of(&self.url, &environment) {
                Ok(target) => pool.set_connect_options(DB::connect_options(&target)),
                Err(error) => {
                    tracing::warn!(%error, "keeping the earlier password and certificates")
                }
            }
            *stamps = current;
        }
    }

    /// Names the cause of a failed first connection, where the driver does not.
    pub(crate) async fn explain(&self, error: Error) -> Error {
        let chain = error.chain();
        let (host, port) = &self.address;
        if self.replaces_channel_binding && is_untrusted(&error) {
            return Error::invalid_config(
                "channel_binding is not supported, so the client checks the server's certificate instead, and does \
                 not trust it; add ca= with a PEM file of its authority, or remove channel_binding",
            );
        }
        if self.adds_name_check && is_for_another_name(&error) {
            return Error::invalid_config(
                "the server's certificate is for another name; use a host name that it lists, or for a tunnel or Cloud \
                 SQL, add tls=verify-ca, which accepts any name, also from the system's authorities",
            );
        }
        // A login without a password may be a token, and the server repeats it.
        if let (ErrorKind::Unauthorized, Some(user), None | Some("")) =
            (error.kind(), self.url.username(), self.url.password())
        {
            let hidden = chain.replace(&format!("\"{user}\""), "***").replace(&format!("'{user}'"), "***");
            return if hidden == chain { error } else { Error::new(error.kind(), hidden) };
        }
        // The pool retries a refused connection, and then reports only its timeout.
        if error.is_retryable() && !host.starts_with('/') {
            let knock = tokio::time::timeout(KNOCK, tokio::net::TcpStream::connect((host.as_str(), *port))).await;
            if matches!(knock, Ok(Err(refused)) if refused.kind() == io::ErrorKind::ConnectionRefused) {
                return Error::new(
                    ErrorKind::Unavailable,
                    "nothing listens at this address; check the URL, and that the server runs",
                );
            }
        }
        error
    }
}
