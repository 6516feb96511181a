//! Suggests what the user may have meant.

use super::table::StoreTable;

/// The tables of a registry's drivers.
pub(crate) type Tables<'a> = &'a [&'static StoreTable];

/// What the stores advise to write instead of a text that none of them accepts.
pub(crate) fn advice(tables: Tables<'_>, text: &str) -> Option<String> {
    let advice: Vec<_> = tables.iter().filter_map(|table| (table.advice)(&text.to_lowercase())).collect();
    (!advice.is_empty()).then(|| advice.join(", or "))
}

/// The message for a URL that begins with `host:port`.
pub(crate) fn missing_scheme(tables: Tables<'_>, port: u16) -> String {
    let any = tables.iter().filter_map(|table| Some(format!("{}://host:port", table.ports.first()?.0)));
    let example = match tables.iter().flat_map(|table| table.ports).find(|(_, usual)| *usual == port) {
        Some((scheme, _)) => format!("{scheme}://host:{port}"),
        None => any.reduce(|list, next| format!("{list}, {next}")).unwrap_or_else(|| format!("scheme://host:{port}")),
    };
    format!("the store URL has no scheme; put the kind of store in front, as in {example}")
}

/// The name that the user most likely meant: one that differs by a typing error, or else the beginning of what the user
/// wrote.
pub(crate) fn nearest<'a>(wrong: &str, names: impl Iterator<Item = &'a str> + Clone) -> Option<&'a str> {
    let lower = wrong.to_lowercase();
    mistyped(wrong, names.clone())
        .or_else(|| names.filter(|name| lower.starts_with(name)).max_by_key(|name| name.len()))
}

/// The name from which `wrong` differs by a typing error.
pub(crate) fn mistyped<'a>(wrong: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    if wrong.len() > 40 {
        return None;
    }
    let wrong = wrong.to_lowercase();
    let distances = names.map(|name| (strsim::osa_distance(&wrong, &name.to_lowercase()), name));
    let close = distances.filter(|(distance, name)| *distance <= if name.len() > 5 { 2 } else { 1 });
    close.min_by_key(|(distance, _)| *distance).map(|(_, name)| name)
}
