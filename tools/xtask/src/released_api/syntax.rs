//! [`Syntax`]: turns the types in rustdoc's JSON into Rust code. Each method returns `None` if outside code can't write
//! the type.

use serde_json::Value;
use std::collections::HashMap;

/// The crates that define a type in a private module, and export it from the crate's root.
const EXPORTED_AT_ROOT: [(&str, &str); 13] = [
    ("aws_credential_types", "aws_credential_types"),
    ("bytes", "bytes"),
    ("etcd_client", "etcd_client"),
    ("http", "http"),
    ("mongodb", "mongodb"),
    ("object_store", "object_store"),
    ("redis", "redis"),
    ("rustls", "rustls"),
    ("rustls_pki_types", "rustls::pki_types"),
    ("serde_core", "serde"),
    ("sqlx_core", "sqlx"),
    ("sqlx_mysql", "sqlx"),
    ("sqlx_postgres", "sqlx"),
];

#[derive(Clone, Copy)]
pub(super) struct Syntax<'a> {
    /// The JSON of the crate.
    pub(super) json: &'a Value,
    /// For the path at which an item is defined, a path at which it is public.
    pub(super) public: &'a HashMap<String, String>,
    /// What `Self` stands for.
    pub(super) own_type: &'a str,
    /// Whether to write `_` for `impl Trait`, as in the type of a variable.
    pub(super) infers: bool,
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// Returns the name and the content of a JSON enum.
pub(super) fn variant(value: &Value) -> (&str, &Value) {
    let first = value.as_object().and_then(|object| object.iter().next());
    first.map_or((text(value), &Value::Null), |(name, content)| (name, content))
}

/// Returns the path at which an item is defined.
pub(super) fn definition(json: &Value, id: &Value) -> String {
    list(&json["paths"][id.to_string()]["path"]).iter().map(text).collect::<Vec<_>>().join("::")
}

pub(super) fn joined(parts: impl IntoIterator<Item = Option<String>>, separator: &str) -> Option<String> {
    Some(parts.into_iter().collect::<Option<Vec<_>>>()?.join(separator))
}

/// Puts `inner` between two texts, unless it is empty.
pub(super) fn around(before: &str, inner: &str, after: &str) -> String {
    if inner.is_empty() { String::new() } else { format!("{before}{inner}{after}") }
}

impl Syntax<'_> {
    pub(super) fn path(self, path: &Value) -> Option<String> {
        let defined = definition(self.json, &path["id"]);
        let parts: Vec<_> = defined.split("::").collect();
        let name = parts.last()?;
        let public = match parts[..] {
            [first, ..] if first.starts_with("dlock") => self.public.get(&defined)?.clone(),
            ["core" | "alloc" | "std", "os", module, ..] => format!("std::os::{module}::{name}"),
            ["core" | "alloc" | "std", module, ..] => format!("std::{module}::{name}"),
            ["aws_credential_types", "provider", "credentials", _] => format!("aws_credential_types::provider::{name}"),
            ["aws_credential_types", "provider", ..] => defined.clone(),
            ["object_store", cloud @ ("aws" | "azure" | "gcp"), ..] => format!("object_store::{cloud}::{name}"),
            ["rustls", "crypto", _] => defined.clone(),
            [first, ..] => match EXPORTED_AT_ROOT.iter().find(|(defining, _)| *defining == first) {
                Some((_, exporting)) => format!("{exporting}::{name}"),
                None => defined.clone(),
            },
            [] => return None,
        };
        Some(public + &self.arguments(&path["args"])?)
    }

    fn arguments(self, arguments: &Value) -> Option<String> {
        match variant(arguments) {
            ("angle_bracketed", all) => {
                let plain = list(&all["args"]).iter().map(|argument| match variant(argument) {
                    ("type", kind) => self.kind(kind),
                    ("lifetime", name) => Some(text(name).to_owned()),
                    _ => None,
                });
                let named = list(&all["constraints"]).iter().map(|one| {
                    let name = text(&one["name"]);
                    Some(match variant(&one["binding"]) {
                        ("constraint", bounds) => format!("{name}: {}", self.bounds(bounds)?),
                        (_, equal) => format!("{name} = {}", self.kind(&equal["type"])?),
                    })
                });
                Some(around("<", &joined(plain.chain(named), ", ")?, ">"))
            }
            ("parenthesized", call) => {
                Some(format!("({}){}", self.kinds(&call["inputs"])?, self.output(&call["output"])?))
            }
            _ => Some(String::new()),
        }
    }

    pub(super) fn output(self, kind: &Value) -> Option<String> {
        if kind.is_null() { Some(String::new()) } else { Some(format!(" -> {}", self.kind(kind)?)) }
    }

    fn kinds(self, kinds: &Value) -> Option<String> {
        joined(list(kinds).iter().map(|kind| self.kind(kind)), ", ")
    }

    /// Writes a type.
    pub(super) fn kind(self, kind: &Value) -> Option<String> {
        Some(match variant(kind) {
            ("resolved_path", path) => self.path(path)?,
            ("generic", name) if name == "Self" => self.own_type.to_owned(),
            ("generic" | "primitive", name) => text(name).replace("never", "!"),
            ("tuple", kinds) => format!("({})", self.kinds(kinds)?),
            ("slice", element) => format!("[{}]", self.kind(element)?),
            ("array", array) => format!("[{}; {}]", self.kind(&array["type"])?, text(&array["len"])),
            ("borrowed_ref", reference) => {
                let mutable = if reference["is_mutable"] == true { "mut " } else { "" };
                format!("&{}{mutable}{}", around("", text(&reference["lifetime"]), " "), self.kind(&reference["type"])?)
            }
            ("dyn_trait", object) => {
                let traits = joined(list(&object["traits"]).iter().map(|one| self.path(&one["trait"])), " + ")?;
                format!("(dyn {traits}{})", around(" + ", text(&object["lifetime"]), ""))
            }
            ("impl_trait", _) if self.infers => "_".to_owned(),
            ("impl_trait", bounds) => format!("(impl {})", self.bounds(bounds)?),
            ("qualified_path", path) => format!("{}::{}", self.kind(&path["self_type"])?, text(&path["name"])),
            ("function_pointer", function) => {
                let inputs = joined(list(&function["sig"]["inputs"]).iter().map(|input| self.kind(&input[1])), ", ")?;
                format!("fn({inputs}){}", self.output(&function["sig"]["output"])?)
            }
            _ => return None,
        })
    }

    pub(super) fn bounds(self, bounds: &Value) -> Option<String> {
        let bounds = list(bounds).iter().filter_map(|bound| match variant(bound) {
            ("trait_bound", bound) => {
                let binder =
                    self.parameters(&bound["generic_params"]).map(|names| around("for<", &names.join(", "), "> "));
                let modifier = if bound["modifier"] == "maybe" { "?" } else { "" };
                Some(binder.zip(self.path(&bound["trait"])).map(|(binder, path)| format!("{binder}{modifier}{path}")))
            }
            ("outlives", lifetime) => Some(Some(text(lifetime).to_owned())),
            _ => None,
        });
        joined(bounds, " + ")
    }

    /// Writes generic parameters with their bounds, except those that stand for an `impl Trait` argument.
    pub(super) fn parameters(self, parameters: &Value) -> Option<Vec<String>> {
        let written = list(parameters).iter().filter(|parameter| parameter["kind"]["type"]["is_synthetic"] != true);
        let declare = |parameter: &Value| {
            let bounds = match variant(&parameter["kind"]) {
                ("type", kind) => self.bounds(&kind["bounds"])?,
                ("lifetime", lifetime) => list(&lifetime["outlives"]).iter().map(text).collect::<Vec<_>>().join(" + "),
                _ => return None,
            };
            Some(format!("{}{}", text(&parameter["name"]), around(": ", &bounds, "")))
        };
        written.map(declare).collect()
    }

    /// Writes the parameters of several items as one list in angle brackets, and their `where` clause.
    pub(super) fn generics(self, all: &[&Value]) -> Option<(String, String)> {
        let mut parameters =
            all.iter().map(|generics| self.parameters(&generics["params"])).collect::<Option<Vec<_>>>()?.concat();
        parameters.sort_by_key(|parameter| !parameter.starts_with('\''));
        let predicates = all.iter().flat_map(|generics| list(&generics["where_predicates"])).map(|predicate| {
            match variant(predicate) {
                ("bound_predicate", bound) => {
                    let binder = around("for<", &self.parameters(&bound["generic_params"])?.join(", "), "> ");
                    Some(format!("{binder}{}: {}", self.kind(&bound["type"])?, self.bounds(&bound["bounds"])?))
                }
                ("lifetime_predicate", bound) => {
                    let outlived: Vec<_> = list(&bound["outlives"]).iter().map(text).collect();
                    Some(format!("{}: {}", text(&bound["lifetime"]), outlived.join(" + ")))
                }
                _ => None,
            }
        });
        Some((around("<", &parameters.join(", "), ">"), around(" where ", &joined(predicates, ", ")?, "")))
    }
}
