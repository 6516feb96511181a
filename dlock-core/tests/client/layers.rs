//! Keeps the structure that `docs/internals/ARCHITECTURE.md` shows.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Each module may import only those of lower layers, and the one layer that all share.
const LAYERS: &[&[&str]] = &[
    &["time", "types", "fence"],
    &["user_input", "url", "tls", "flow"],
    &["backend"],
    &["job_formats"],
    &["client", "record", "session", "moving"],
    &["api", "memory"],
    &["patterns"],
    &["jobs", "connect"],
    &["blocking"],
];

fn sources() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("src")
}

fn files(path: &Path) -> Vec<PathBuf> {
    match path.read_dir() {
        Ok(entries) => entries.flat_map(|entry| files(&entry.unwrap().path())).collect(),
        Err(_) => vec![path.with_extension("rs")],
    }
}

/// Returns each file of a module with its code, without tests, comments and re-exports.
fn code_of(module: &str) -> Vec<(PathBuf, String)> {
    let is_test = |file: &PathBuf| {
        ["tests.rs", "simulation.rs", "session_ends.rs", "fake_store.rs"].iter().any(|name| file.ends_with(name))
    };
    let code = |file: &Path| {
        let text = std::fs::read_to_string(file).unwrap();
        let lines = text.split("#[cfg(test)]\nmod tests {").next().unwrap().lines().map(str::trim);
        lines.filter(|line| !line.starts_with("//") && !line.starts_with("pub use ")).collect::<Vec<_>>().join("\n")
    };
    files(&sources().join(module))
        .into_iter()
        .filter(|file| !is_test(file))
        .map(|file| (file.clone(), code(&file)))
        .collect()
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| !word.is_empty())
}

/// Returns the module behind each name of the crate's root.
fn root_names() -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    let backend = std::fs::read_to_string(sources().join("backend/mod.rs")).unwrap();
    let root = std::fs::read_to_string(sources().join("lib.rs")).unwrap();
    // The root has some names from `backend`, which has them from a lower layer.
    for export in root.split("\npub use ").skip(1).chain(backend.split("\npub use crate::").skip(1)) {
        let mut path = words(export.split(';').next().unwrap());
        let module = path.next().unwrap();
        names.extend(path.map(|name| (name.to_owned(), module.to_owned())));
    }
    names.extend(LAYERS.concat().into_iter().map(|module| (module.to_owned(), module.to_owned())));
    names
}

fn layer_of(module: &str) -> Option<usize> {
    LAYERS.iter().position(|layer| layer.contains(&module))
}

#[test]
fn modules_import_only_lower_layers() {
    let names = root_names();
    let mut wrong = Vec::new();
    for module in LAYERS.concat() {
        for (file, code) in code_of(module) {
            let is_above_api = file.ends_with("moving/plan.rs") || file.ends_with("moving/switches.rs");
            let layer = layer_of(if is_above_api { "blocking" } else { module }).unwrap();
            for path in code.split("crate::").skip(1) {
                let imported: Vec<_> = match path.strip_prefix('{') {
                    Some(list) => words(list.split('}').next().unwrap()).collect(),
                    None => words(path).take(1).collect(),
                };
                for other in imported.into_iter().filter_map(|name| names.get(name)).filter(|other| *other != module) {
                    let is_helper = |module: &str| layer_of(module) <= Some(1) && module != "flow";
                    let is_allowed = match layer_of(other) {
                        Some(lower) if module == "flow" => lower == 0,
                        Some(lower) => lower < layer || lower == layer && is_helper(other),
                        None => false,
                    };
                    wrong.extend((!is_allowed).then(|| format!("{} imports {other}", file.display())));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn no_two_types_of_the_engines_share_a_name() {
    let mut types = BTreeMap::<_, Vec<_>>::new();
    for (file, code) in
        ["api", "client", "flow", "backend", "record", "session", "moving"].into_iter().flat_map(code_of)
    {
        for line in code.lines() {
            let mut words = words(line).skip_while(|word| ["pub", "crate", "super"].contains(word));
            if let (Some("struct" | "enum" | "trait"), Some(name)) = (words.next(), words.next()) {
                types.entry(name.to_owned()).or_default().push(file.clone());
            }
        }
    }
    types.retain(|_, files| files.len() > 1);
    assert!(types.is_empty(), "{types:#?}");
}
