//! Decides whether the credentials of a URL can change while the program runs.

use crate::StoreUrl;
use crate::tls::schemes::TLS_ALIASES;
use crate::url::display::fold;
use crate::url::table::Value;

/// Whether the credentials come from a file or a provider. If the URL also contains a secret, that secret may be the
/// wrong one, so the result is `false`.
pub(super) fn can_change(url: &StoreUrl) -> bool {
    let stores = url.stores_of_move().map_or_else(|| vec![url.clone()], Vec::from);
    stores.iter().any(has_external_source) && !stores.iter().any(contains_secret)
}

fn contains_secret(url: &StoreUrl) -> bool {
    url.password().is_some_and(|password| !password.is_empty())
        || url.params.iter().any(|(name, value)| !value.is_empty() && url.value_of(name) == Some(Value::Secret))
}

fn has_external_source(url: &StoreUrl) -> bool {
    url.spelling.table.is_some_and(|table| (table.has_credential_provider)())
        || url.param_names().any(|name| url.value_of(name) == Some(Value::File) && !is_ca(name))
}

/// A CA certificate authenticates the server, and not the client.
fn is_ca(name: &str) -> bool {
    name == "ca" || TLS_ALIASES.iter().any(|(alias, own)| *own == "ca" && fold(alias) == fold(name))
}

#[cfg(test)]
mod tests {
    use crate::url::table::{PathKind, StoreTable};
    use crate::{Driver, Registry};

    #[test]
    fn only_files_and_providers_can_change() {
        static PLAIN: StoreTable = StoreTable::new("plain", &["plain"], PathKind::Folder);
        static CLOUD: StoreTable = StoreTable::new("cloud", &["cloud"], PathKind::Folder).credential_provider(|| true);
        let driver = |table| Driver::from_table(table, |_| unreachable!()).with_login().with_tls_aliases();
        let registry = Registry::new().with(driver(&PLAIN)).with(driver(&CLOUD));
        for (url, expected) in [
            ("plain://app@host?password_file=/a", true),
            ("plain://host?cert=/a&key=/b", true),
            ("cloud://host", true),
            ("move:plain://host|cloud://host?token_offset=1000", true),
            ("plain://host", false),
            ("plain://host?sslrootcert=/a", false),
            ("plain://host?cert=/a&pwd=b", false),
            ("cloud://id:secret@host", false),
        ] {
            assert_eq!(super::can_change(&registry.parse(url).unwrap()), expected, "{url}");
        }
    }
}
