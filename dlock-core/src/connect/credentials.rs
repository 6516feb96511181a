//! Decides whether the credentials of a URL can change while the program runs.

use crate::url::table::Value;
use crate::{Registry, StoreUrl};

#[derive(Clone, Copy, PartialEq, Eq)]
enum Credentials {
    /// The URL has none, and the store may need none.
    Absent,
    InUrl,
    Changing,
}

/// Whether the credentials come from a file or a provider. If the other store of a move has a secret in its URL, that
/// secret may be the wrong one, so the result is `false`.
pub(super) fn can_change(registry: &Registry, url: &StoreUrl) -> bool {
    let stores = url.stores_of_move().map_or_else(|| vec![url.clone()], Vec::from);
    let sources: Vec<_> = stores.iter().map(|store| credentials_of(registry, store)).collect();
    sources.contains(&Credentials::Changing) && !sources.contains(&Credentials::InUrl)
}

fn credentials_of(registry: &Registry, url: &StoreUrl) -> Credentials {
    // Connecting reports an unknown scheme or a wrong parameter.
    let Some(driver) = registry.driver_of(url.scheme()) else { return Credentials::Absent };
    let Ok(url) = driver.translate_for_registry(url) else { return Credentials::Absent };
    let parameters_with = |kind| {
        let url = &url;
        url.params.iter().filter(move |(name, value)| !value.is_empty() && url.value_of(name) == Some(kind))
    };
    if url.password().is_some_and(|password| !password.is_empty()) {
        Credentials::InUrl
    } else if (driver.has_changing_credentials)(&url) {
        Credentials::Changing
    } else if parameters_with(Value::Secret).next().is_some() {
        Credentials::InUrl
    // A CA certificate authenticates the server, and not the client.
    } else if parameters_with(Value::File).any(|(name, path)| name != "ca" && !is_pipe(path)) {
        Credentials::Changing
    } else {
        Credentials::Absent
    }
}

/// A pipe, as in `password_file=/dev/stdin`, can be read only once.
fn is_pipe(path: &str) -> bool {
    std::fs::metadata(path).is_ok_and(|file| !file.is_file())
}

#[cfg(test)]
mod tests {
    use crate::Registry;
    use crate::backend::Driver;
    use crate::url::table::{PathKind, StoreTable};

    #[test]
    fn only_files_and_providers_can_change() {
        static PLAIN: StoreTable = StoreTable::new("plain", &["plain"], PathKind::Folder);
        static CLOUD: StoreTable = StoreTable::new("cloud", &["cloud"], PathKind::Folder);
        let driver = |table| Driver::from_table(table, |_| unreachable!()).with_login().with_tls_aliases();
        let cloud = driver(&CLOUD).with_changing_credentials(|url| url.username().is_none());
        let registry = Registry::new().with(driver(&PLAIN)).with(cloud);
        for (url, expected) in [
            ("plain://app@host?password_file=/a", true),
            ("plain://host?cert=/a&key=/b", true),
            ("cloud://host", true),
            ("move:plain://host|cloud://host?token_offset=1000", true),
            ("plain://host", false),
            ("plain://host?sslrootcert=/a", false),
            ("plain://host?cert=/a&pwd=b", false),
            #[cfg(unix)]
            ("plain://host?password_file=/dev/null", false),
            ("cloud://:secret@host", false),
            ("cloud://host?username=app", false),
            ("move:plain://:secret@host|cloud://host?token_offset=1000", false),
        ] {
            assert_eq!(super::can_change(&registry, &registry.parse(url).unwrap()), expected, "{url}");
        }
    }
}
