//! What a database URL leaves to environment variables and the home folder.

use dlock_core::StoreUrl;
use std::path::Path;

/// Reads an environment variable. An empty one counts as missing.
pub(crate) type Variables<'a> = &'a dyn Fn(&str) -> Option<String>;

pub(crate) fn environment(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|value| value.trim().to_owned()).filter(|value| !value.is_empty())
}

pub(crate) fn is_postgres(url: &StoreUrl) -> bool {
    url.scheme().starts_with("postgres")
}

/// A file in the user's home folder, if it exists.
pub(crate) fn in_home(variables: Variables<'_>, name: &str) -> Option<String> {
    variables("HOME").map(|home| format!("{home}/{name}")).filter(|file| Path::new(file).is_file())
}
