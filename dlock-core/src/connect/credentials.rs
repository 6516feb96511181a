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
    url.param_names().any(|name| url.value_of(name) == Some(Value::File) && !is_ca(name))
}

/// A CA certificate authenticates the server, and not the client.
fn is_ca(name: &str) -> bool {
    name == "ca" || TLS_ALIASES.iter().any(|(alias, own)| *own == "ca" && fold(alias) == fold(name))
}
