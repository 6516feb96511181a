//! Checks that each method of a backend trait and each capability has a case. The traits come from core's sources.

use super::{Ignored, describe, names_in, without_case};
use crate::cases;
use crate::unchecked::{Gap, Reasons};
use dlock_core::backend::Capabilities;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// A name without a trait means the first of these traits that has such a method.
const UNQUALIFIED: [&str; 5] = ["LockBackend", "Lease", "RecordStore", "NoteStore", "Inboxes"];
/// The backend of such a store passes a call on to the store's method of the same name.
const STORES: [&str; 2] = ["RecordStore", "SessionStore"];

fn folder(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Returns the text of the Rust files in a folder, except those whose name is in `skipped`.
fn sources(path: &Path, skipped: &[&str]) -> String {
    if skipped.iter().any(|name| path.ends_with(name)) {
        return String::new();
    }
    if path.is_dir() {
        let entries = path.read_dir().expect("a folder");
        return entries.map(|entry| sources(&entry.expect("a file").path(), skipped)).collect();
    }
    let is_code = path.extension().is_some_and(|extension| extension == "rs");
    if is_code { std::fs::read_to_string(path).expect("a file") } else { String::new() }
}

/// The suite's code, without the wrappers that forward every method.
fn code_of_cases() -> String {
    sources(&folder("src"), &["any_store.rs", "behind_proxy.rs", "coverage"])
}

fn words(text: &str) -> impl Iterator<Item = &str> {
    text.split(|letter: char| !letter.is_alphanumeric() && letter != '_')
}

#[derive(Debug, PartialEq, Eq)]
struct Method {
    of: String,
    name: String,
}

impl Method {
    fn path(&self) -> String {
        format!("{}::{}", self.of, self.name)
    }

    /// Whether a name in `cases.md` means this method.
    fn is_meant_by(&self, name: &str, all: &[Method]) -> bool {
        let first = UNQUALIFIED.into_iter().find(|of| all.iter().any(|other| other.of == *of && other.name == name));
        let is_passed_on = first == Some("LockBackend") && STORES.contains(&self.of.as_str());
        name == self.path() || name == self.name && (first == Some(&self.of) || is_passed_on)
    }
}

/// Returns the methods of the public traits in `code` that `exports` names. Hidden methods are no API.
fn methods(code: &str, exports: &str) -> Vec<Method> {
    let mut methods = Vec::new();
    for declaration in code.split("\npub trait ").skip(1) {
        let of = words(declaration).next().expect("a name");
        if !words(exports).any(|word| word == of) {
            continue;
        }
        let mut is_hidden = false;
        for line in declaration.lines().take_while(|line| *line != "}") {
            is_hidden |= line == "    #[doc(hidden)]";
            let Some(rest) = line.strip_prefix("    fn ").or(line.strip_prefix("    async fn ")) else { continue };
            if !std::mem::take(&mut is_hidden) {
                methods.push(Method { of: of.to_owned(), name: words(rest).next().expect("a name").to_owned() });
            }
        }
    }
    methods
}

fn backend_methods() -> Vec<Method> {
    let modules = ["mod.rs", "record.rs", "session.rs"].map(|file| folder("../dlock-core/src/backend").join(file));
    let modules: String = modules.iter().map(|path| sources(path, &[])).collect();
    let exports: String = modules.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    methods(&sources(&folder("../dlock-core/src"), &[]), &exports)
}

#[test]
fn each_method_of_a_backend_trait_has_a_case_that_calls_it() {
    let all = backend_methods();
    for of in UNQUALIFIED.into_iter().chain(["SessionStore", "Purge", "Failovers", "Connect"]) {
        assert!(all.iter().any(|method| method.of == of), "this test no longer finds the trait {of}");
    }
    let named: BTreeSet<_> = cases().iter().flat_map(|case| names_in(case.calls())).collect();
    let excepted = without_case();
    // A case reaches a store's methods through its backend.
    let callers = ["record", "session"].map(|engine| sources(&folder("../dlock-core/src").join(engine), &["tests.rs"]));
    let callers = code_of_cases() + &callers.concat();
    let mut wrong = Vec::new();
    for method in &all {
        let has_case = named.iter().any(|name| method.is_meant_by(name, &all));
        let is_excepted = excepted.iter().any(|name| method.is_meant_by(name, &all));
        let mistake = match (has_case, is_excepted) {
            (false, false) => "has no case; name it among a case's calls, or under \"Methods without a case\"",
            (true, true) => "has a case, but is listed under \"Methods without a case\"",
            (true, false) if !callers.contains(&format!(".{}(", method.name)) => "is named by a case, but never called",
            _ => continue,
        };
        wrong.push(format!("{} {mistake}", method.path()));
    }
    let is_method = |name: &str| name.starts_with("Harness::") || all.iter().any(|one| one.is_meant_by(name, &all));
    let unknown = named.iter().chain(&excepted).filter(|name| !is_method(name));
    wrong.extend(unknown.map(|name| format!("{name} is not a method of a backend trait")));
    assert!(wrong.is_empty(), "in cases.md:\n{}", wrong.join("\n"));
}

#[test]
fn new_method_is_found_whatever_its_form() {
    let code = "\npub trait Store: Send {\n    fn empty(&self) {}\n    #[doc(hidden)]\n    fn hidden(&self);\n    \
                async fn long<T>(\n        &self,\n    ) {\n    }\n}\n\npub trait Private {\n    fn other();\n}\n";
    let found: Vec<_> = methods(code, "pub use Store;").iter().map(Method::path).collect();
    assert_eq!(found, ["Store::empty", "Store::long"]);
}

#[test]
fn each_capability_is_read_by_a_case() {
    let code = code_of_cases();
    let mut unread = Vec::new();
    let all = serde_json::to_value(Capabilities::BASE).expect("the capabilities are JSON");
    for (field, value) in all.as_object().expect("a struct") {
        // A duration and the variant of an enum are objects too.
        let parts = value.as_object().filter(|parts| !parts.contains_key("secs") && parts.len() > 1);
        let paths = match parts {
            Some(parts) => parts.keys().map(|part| format!("{field}.{part}")).collect(),
            None => vec![format!("capabilities.{field}")],
        };
        unread.extend(paths.into_iter().filter(|path| !code.contains(path)));
    }
    assert!(unread.is_empty(), "no case reads {unread:?}");
}

#[test]
fn report_names_the_methods_that_it_has_not_checked() {
    let ignored: Ignored = cases().iter().map(|case| (case.name, Reasons::one(Gap::NotApplicable, "none"))).collect();
    let report = describe(&[], &ignored);
    assert!(report.contains("methods not checked: grant_pause, may_pause_grants\n"), "{report}");
    assert!(report.contains("methods without a case: diagnose, "), "{report}");
}
