//! Writes one line of Rust for each public item. The line compiles only while the item is compatible.

use super::syntax::{Syntax, around, definition, joined, list, text, variant};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet, HashMap};

/// The traits that stable code can't name in a bound, or that no program relies on.
const UNCHECKED_TRAITS: [&str; 4] = ["Freeze", "UnsafeUnpin", "StructuralPartialEq", "Drop"];

/// Returns the checks for all crates. The key is a crate's name, and the value is its JSON.
pub(super) fn checks(crates: &BTreeMap<String, Value>) -> String {
    let mut exports = Vec::new();
    for (name, json) in crates {
        collect(crates, json, &json["root"], name, &mut exports);
    }
    let mut public: HashMap<String, String> = HashMap::new();
    for (path, defined) in &exports {
        // Prefer the shortest path in the crate that defines the item.
        let rank = |path: &str| (path.split("::").next() != defined.split("::").next(), path.len());
        let best = public.entry(defined.clone()).or_insert_with(|| path.clone());
        if rank(path) < rank(best) {
            best.clone_from(path);
        }
    }
    let mut names: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
    for (module, name) in exports.iter().filter_map(|(path, _)| path.rsplit_once("::")) {
        names.entry(module).or_default().insert(name);
    }
    let imports = names
        .into_iter()
        .map(|(module, names)| format!("{{ use {module}::{{{}}}; }}", Vec::from_iter(names).join(", ")));
    let mut lines: Vec<_> = imports.collect();
    for json in crates.values() {
        let syntax = Syntax { json, public: &public, own_type: "Self", infers: false };
        let mut items: Vec<_> = json["index"].as_object().into_iter().flatten().map(|(_, item)| item).collect();
        items.retain(|item| item["crate_id"] == 0 && public.contains_key(&definition(json, &item["id"])));
        items.sort_by_key(|item| definition(json, &item["id"]));
        lines.extend(items.into_iter().flat_map(|item| of_item(syntax, item, &public[&definition(json, &item["id"])])));
    }
    lines.into_iter().map(|line| format!("const _: () = {line};\n")).collect()
}

fn item<'a>(json: &'a Value, id: &Value) -> &'a Value {
    &json["index"][id.to_string()]
}

/// Adds the public path and the defining path of everything in a module.
fn collect(
    crates: &BTreeMap<String, Value>,
    json: &Value,
    module: &Value,
    path: &str,
    exports: &mut Vec<(String, String)>,
) {
    for id in list(&item(json, module)["inner"]["module"]["items"]) {
        let import = &item(json, id)["inner"]["use"];
        let (id, name) =
            if import.is_null() { (id, &item(json, id)["name"]) } else { (&import["id"], &import["name"]) };
        let defined = definition(json, id);
        let path = if import["is_glob"] == true { path.to_owned() } else { format!("{path}::{}", text(name)) };
        if path == "dlocks::manual" {
            // Only rustdoc compiles this module.
            continue;
        }
        match crates.get(&defined) {
            Some(other) => collect(crates, other, &other["root"], &path, exports),
            None => collect(crates, json, id, &path, exports),
        }
        exports.extend((import["is_glob"] != true).then_some((path, defined)));
    }
}

fn of_item(syntax: Syntax<'_>, item: &Value, path: &str) -> Vec<String> {
    let (kind, content) = variant(&item["inner"]);
    let mut lines = Vec::new();
    match kind {
        "function" => lines.extend(of_function(syntax, content, path, &Value::Null)),
        "constant" => lines
            .extend(syntax.kind(&content["type"]).map(|kind| format!("{{ fn f() {{ let _: {kind} = {path}; }} }}"))),
        "type_alias" => lines.extend(of_alias(syntax, content, path)),
        "trait" => lines.extend(
            [false, true].into_iter().filter_map(|with_provided| of_trait(syntax, content, path, with_provided)),
        ),
        "struct" | "enum" => {
            lines.extend(of_members(syntax, item, path));
            lines.extend(of_impls(syntax, content));
        }
        _ => {}
    }
    lines
}

/// Returns the names of the generic parameters that code can pass. With `only_types`, leaves the lifetimes out.
fn parameter_names(generics: &Value, only_types: bool) -> String {
    let passed = list(&generics["params"]).iter().filter(|parameter| parameter["kind"]["type"]["is_synthetic"] != true);
    let names = passed.map(|parameter| text(&parameter["name"])).filter(|name| !(only_types && name.starts_with('\'')));
    names.collect::<Vec<_>>().join(", ")
}

fn of_alias(syntax: Syntax<'_>, alias: &Value, path: &str) -> Option<String> {
    let names = around("<", &parameter_names(&alias["generics"], false), ">");
    Some(format!("{{ fn f{names}(x: {}) -> {path}{names} {{ x }} }}", syntax.kind(&alias["type"])?))
}

/// Calls a function with arguments of its released types, and checks the type of the result.
fn of_function(syntax: Syntax<'_>, function: &Value, path: &str, outer: &Value) -> Option<String> {
    let (parameters, clause) = syntax.generics(&[outer, &function["generics"]])?;
    let inputs = list(&function["sig"]["inputs"]);
    let declared =
        inputs.iter().enumerate().map(|(index, input)| Some(format!("a{index}: {}", syntax.kind(&input[1])?)));
    let passed: Vec<_> = (0..inputs.len()).map(|index| format!("a{index}")).collect();
    let types = around("::<", &parameter_names(&function["generics"], true), ">");
    let mut call = format!("{path}{types}({})", passed.join(", "));
    let mut output = &function["sig"]["output"];
    let future = &output["impl_trait"][0]["trait_bound"]["trait"];
    if text(&future["path"]).ends_with("Future") {
        output = &future["args"]["angle_bracketed"]["constraints"][0]["binding"]["equality"]["type"];
        call += ".await";
    } else if function["header"]["is_async"] == true {
        call += ".await";
    }
    let output = if output.is_null() { "()".to_owned() } else { Syntax { infers: true, ..syntax }.kind(output)? };
    let kind = if call.ends_with(".await") { "async fn" } else { "fn" };
    Some(format!("{{ {kind} f{parameters}({}){clause} {{ let _: {output} = {call}; }} }}", joined(declared, ", ")?))
}

/// Matches a value against the released fields or variants. The pattern has `..` or `_` only where outside code needs
/// it.
fn of_members(syntax: Syntax<'_>, definition: &Value, path: &str) -> Option<String> {
    let is_open = |item: &Value| list(&item["attrs"]).iter().any(|attribute| attribute == "non_exhaustive");
    let arm = |path: &str, owner: &Value| {
        let (shape, content) = variant(&variant(&owner["inner"]).1["kind"]);
        let ids = list(if shape == "tuple" { content } else { &content["fields"] });
        let fields: Vec<_> = ids.iter().filter(|id| !id.is_null()).map(|id| item(syntax.json, id)).collect();
        let has_more = is_open(owner) || content["has_stripped_fields"] == true || fields.len() < ids.len();
        let names = || fields.iter().map(|field| text(&field["name"]));
        let pattern: String = names().map(|name| format!("{name}: f_{name}, ")).collect();
        let types = fields.iter().map(|field| syntax.kind(&field["inner"]["struct_field"]));
        let checks =
            joined(names().zip(types).map(|(name, kind)| Some(format!("let _: &{} = f_{name}; ", kind?))), "")?;
        Some(format!("{path} {{ {pattern}{} }} => {{ {checks}}} ", if has_more { ".." } else { "" }))
    };
    let (kind, content) = variant(&definition["inner"]);
    let arms = if kind == "struct" {
        // Without a public field, nothing needs checking, and the struct may become an alias.
        arm(path, definition).filter(|arm| arm.contains("f_"))?
    } else {
        let variants = list(&content["variants"]).iter().map(|id| item(syntax.json, id));
        let arms = joined(variants.map(|one| arm(&format!("{path}::{}", text(&one["name"])), one)), "")?;
        arms + if is_open(definition) || content["has_stripped_variants"] == true { "_ => {}" } else { "" }
    };
    let (parameters, clause) = syntax.generics(&[&content["generics"]])?;
    let names = around("<", &parameter_names(&content["generics"], false), ">");
    Some(format!("{{ fn f{parameters}(x: &{path}{names}){clause} {{ match x {{ {arms}}} }} }}"))
}

/// Checks the methods and constants of a type, and the traits that it implements.
fn of_impls(syntax: Syntax<'_>, content: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    let mut traits: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for block in list(&content["impls"]).iter().map(|id| &item(syntax.json, id)["inner"]["impl"]) {
        let Some(own_type) = syntax.kind(&block["for"]) else { continue };
        let syntax = Syntax { own_type: &own_type, ..syntax };
        if !block["trait"].is_null() {
            let is_plain = block["blanket_impl"].is_null() && block["is_negative"] == false;
            let is_generic = !["", "'de"].contains(&parameter_names(&block["generics"], false).as_str());
            let name = syntax
                .path(&block["trait"])
                .filter(|name| !UNCHECKED_TRAITS.iter().any(|other| name.ends_with(&format!("::{other}"))));
            let name = name
                .filter(|_| is_plain && !is_generic)
                .map(|name| name.replace("'de", "'static").replace('&', "&'static "));
            traits.entry(own_type.clone()).or_default().extend(name);
            continue;
        }
        for member in list(&block["items"]).iter().map(|id| item(syntax.json, id)) {
            let path = format!("<{own_type}>::{}", text(&member["name"]));
            lines.extend(match variant(&member["inner"]) {
                ("function", function) => of_function(syntax, function, &path, &block["generics"]),
                (_, constant) => syntax.generics(&[&block["generics"]]).zip(syntax.kind(&constant["type"])).map(
                    |((parameters, clause), kind)| {
                        format!("{{ fn f{parameters}(){clause} {{ let _: {kind} = {path}; }} }}")
                    },
                ),
            });
        }
    }
    for (own_type, traits) in traits.into_iter().filter(|(_, traits)| !traits.is_empty()) {
        let traits = Vec::from_iter(traits).join(" + ");
        lines.push(format!("{{ fn has<T: {traits}>() {{}} fn f() {{ has::<{own_type}>() }} }}"));
    }
    lines
}

/// Implements a trait as outside code does: once with only the required methods, and once with all.
fn of_trait(syntax: Syntax<'_>, content: &Value, path: &str, with_provided: bool) -> Option<String> {
    // Outside code can't implement a trait whose supertrait is sealed, or belongs to a driver.
    if syntax.bounds(&content["bounds"])?.split(" + ").any(|bound| bound.contains("::") && !bound.starts_with("std::"))
    {
        return None;
    }
    let mut types = Vec::new();
    let mut parameters = Vec::new();
    let mut members = String::new();
    for member in list(&content["items"]).iter().map(|id| item(syntax.json, id)) {
        let name = text(&member["name"]);
        match variant(&member["inner"]) {
            ("assoc_type", kind) => {
                types.push(format!("{name},"));
                parameters.push(format!("{name}: 'static{}", around(" + ", &syntax.bounds(&kind["bounds"])?, "")));
                members += &format!("\n    type {name} = {name};");
            }
            ("assoc_const", constant) if with_provided || constant["value"].is_null() => {
                members += &format!("\n    const {name}: {} = panic!();", syntax.kind(&constant["type"])?);
            }
            ("function", function) if with_provided || function["has_body"] == false => {
                let (generics, clause) = syntax.generics(&[&function["generics"]])?;
                let name_of = |input: &Value| if input[0] == "self" { "self" } else { "_" };
                let inputs = list(&function["sig"]["inputs"])
                    .iter()
                    .map(|input| Some(format!("{}: {}", name_of(input), syntax.kind(&input[1])?)));
                let output = syntax.output(&function["sig"]["output"])?;
                members +=
                    &format!("\n    fn {name}{generics}({}){output}{clause} {{ panic!() }}", joined(inputs, ", ")?);
            }
            _ => {}
        }
    }
    let parameters = around("<", &parameters.join(", "), ">");
    Some(format!(
        "{{ struct Own; impl{parameters} {path} for crate::Outside<(Own, {})> {{{members}\n}} }}",
        types.concat()
    ))
}
