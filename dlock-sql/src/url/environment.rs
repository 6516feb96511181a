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

/// Whether PostgreSQL's password or client certificate comes from a file that the URL does not name.
pub(crate) fn has_login_file(url: &StoreUrl, variables: Variables<'_>) -> bool {
    let file = variables("PGPASSFILE").or_else(|| variables("PGSSLCERT")).or_else(|| in_home(variables, ".pgpass"));
    is_postgres(url) && variables("PGPASSWORD").is_none() && file.is_some()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_postgres_without_a_fixed_password_has_a_login_file() {
        let home = tempfile::tempdir().unwrap();
        let has_file = |url: &str, names: &[&str]| {
            let variables = |name: &str| names.contains(&name).then(|| home.path().display().to_string());
            super::has_login_file(&url.parse().unwrap(), &variables)
        };
        assert!(has_file("postgres://h/d", &["PGPASSFILE"]) && has_file("postgres://h/d", &["PGSSLCERT"]));
        assert!(!has_file("postgres://h/d", &["PGPASSFILE", "PGPASSWORD"]));
        assert!(!has_file("mysql://h/d", &["PGPASSFILE"]));
        assert!(!has_file("postgres://h/d", &["HOME"]));
        std::fs::write(home.path().join(".pgpass"), "*:*:*:*:stale").unwrap();
        assert!(has_file("postgres://h/d", &["HOME"]));
    }
}
