//! [`CredentialsFile`]: finds and reads a file with Google credentials.

use crate::variable;
use dlock_core::backend::input::read_file;
use dlock_core::{Error, Result};
use serde_json::Value;
use std::fmt;
use std::path::PathBuf;

/// A file with Google credentials, such as the key of a service account or the configuration of a federation.
#[derive(Clone, PartialEq, Eq)]
pub struct CredentialsFile {
    pub(super) path: String,
    pub(super) content: Value,
}

impl CredentialsFile {
    /// The file of `gcloud auth application-default login`, if it exists.
    pub fn of_gcloud() -> Option<String> {
        let standard = || match cfg!(windows) {
            true => Some(PathBuf::from(variable("APPDATA")?).join("gcloud")),
            false => Some(PathBuf::from(variable("HOME")?).join(".config/gcloud")),
        };
        let folders = [variable("CLOUDSDK_CONFIG").map(PathBuf::from), standard()].into_iter().flatten();
        let file =
            folders.map(|folder| folder.join("application_default_credentials.json")).find(|file| file.is_file());
        Some(file?.to_str()?.to_owned())
    }

    /// Reads the file.
    ///
    /// # Errors
    /// [`InvalidConfig`](dlock_core::ErrorKind::InvalidConfig) if the file can't be read, or is not a credentials file.
    pub fn read(path: &str) -> Result<Self> {
        // The parser's error is left out, because it may contain a part of the key.
        let wrong = |line| {
            Error::invalid_config(format!(
                "the credentials file {path} is not the key file of a service account, nor another credentials file \
                 (see its line {line}); use the JSON file as Google issued it"
            ))
        };
        let content: Value =
            serde_json::from_str(&read_file("the credentials file", path)?).map_err(|error| wrong(error.line()))?;
        if content["type"].is_string() { Ok(Self { path: path.to_owned(), content }) } else { Err(wrong(1)) }
    }

    /// Reads the file again. Returns the old content if the file is a pipe, is gone, or is being rewritten.
    #[must_use]
    pub fn reread(&self) -> Self {
        let is_file = std::path::Path::new(&self.path).is_file();
        is_file.then(|| Self::read(&self.path).ok()).flatten().unwrap_or_else(|| self.clone())
    }

    /// The file's path.
    pub fn path(&self) -> &str {
        &self.path
    }

    /// The value of a field, such as `type`. Empty if the file has no such text.
    pub fn field(&self, name: &str) -> &str {
        self.content[name].as_str().unwrap_or_default()
    }

    /// The file's content, including its secrets.
    pub fn to_json(&self) -> String {
        self.content.to_string()
    }

    pub(super) fn unusable(&self, advice: &str) -> Error {
        Error::invalid_config(format!(
            "the credentials file {} has the type {:?}; {advice}",
            self.path,
            self.field("type")
        ))
    }
}

impl fmt::Debug for CredentialsFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialsFile").field("path", &self.path).finish_non_exhaustive()
    }
}
