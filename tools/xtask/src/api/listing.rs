//! [`Listing`]: the lines that cargo-public-api prints, each with the name of its item.

use super::Break;
use std::collections::{BTreeMap, BTreeSet};

#[derive(Default)]
pub(super) struct Listing {
    items: BTreeMap<String, Item>,
    /// The lines that follow `impl Trait for Type` repeat the trait's methods.
    is_in_trait_impl: bool,
}

#[derive(Clone, Default, PartialEq)]
struct Item {
    /// Such as `Lock` or `Lock::ttl`.
    name: String,
    /// The whole path, if the item is directly in a module.
    path: Option<String>,
    /// For a member or an `impl`: its type and its trait, such as `dlock_core::Lock`.
    owners: Vec<String>,
}

impl Listing {
    /// Adds a promise that is no Rust item.
    pub(super) fn add(&mut self, name: &str, description: String) {
        self.items.insert(description, Item { name: name.to_owned(), ..Item::default() });
    }

    pub(super) fn add_item(&mut self, line: &str) {
        // A type may gain an auto trait.
        if line.starts_with("impl") && line.contains(" !") {
            return;
        }
        let line = without_private_fields(line);
        let short = without_modules(line);
        if line.starts_with("impl") || line.starts_with("unsafe impl") {
            self.is_in_trait_impl = line.contains(" for ");
            let owners: Vec<_> = words(&short).filter(|word| is_ours(word)).map(str::to_owned).collect();
            let of_type = short.split_once(" for ").and_then(|(_, rest)| words(rest).find(|word| is_ours(word)));
            let name = of_type.or(owners.first().map(String::as_str)).map(last_segment).unwrap_or_default().to_owned();
            self.items.insert(short, Item { name, path: None, owners });
            return;
        }
        // A method of a foreign type has no path of ours. Its `impl` stands for it.
        let Some(path) = words(line).find(|word| word.contains("::")).filter(|path| is_ours(path)) else { return };
        let segments: Vec<_> = path.split("::").collect();
        let (_, parents) = segments.split_last().expect("a path has segments");
        if let Some(owner) = parents.iter().position(|segment| segment.starts_with(char::is_uppercase)) {
            if !(self.is_in_trait_impl && line.contains("fn ")) {
                let owners = vec![format!("{}::{}", segments[0], segments[owner])];
                self.items.insert(short, Item { name: segments[owner..].join("::"), path: None, owners });
            }
        } else {
            self.is_in_trait_impl = false;
            let (before, after) = line.split_once(path).expect("the path is in the line");
            // The path in a glob stays whole.
            let after = if after.starts_with("<<") { after.to_owned() } else { without_modules(after) };
            let item = Item { name: last_segment(path).to_owned(), path: Some(path.to_owned()), owners: Vec::new() };
            self.items.insert(format!("{before}{path}{after}"), item);
        }
    }

    /// Replaces each `pub use` of a whole module of ours with the items of that module.
    pub(super) fn expand_globs(&mut self) {
        for line in Vec::from_iter(self.items.keys().cloned()) {
            let glob = line.strip_suffix("::*>>").and_then(|line| line.split_once("::<<"));
            let Some((target, module)) = glob.filter(|(_, module)| is_ours(module)) else { continue };
            self.items.remove(&line);
            let paths = self.paths().filter_map(|path| path.rsplit_once("::"));
            let names = paths.filter(|(parent, _)| *parent == module).map(|(_, name)| name.to_owned());
            for name in Vec::from_iter(names) {
                self.add_item(&format!("{target}::{name}"));
            }
        }
    }

    fn paths(&self) -> impl Iterator<Item = &str> {
        self.items.values().filter_map(|item| item.path.as_deref())
    }

    /// Returns what `new` lacks, and the variants that it has added to exhaustive enums. If a whole module, type or
    /// trait is gone, its contents are left out.
    pub(super) fn breaks_in(&self, new: &Self) -> Vec<Break> {
        let gone: BTreeSet<_> = self.paths().filter(|path| new.paths().all(|other| other != *path)).collect();
        let kept: BTreeSet<_> = new.paths().map(without_modules).collect();
        // A hidden trait is in neither listing.
        let is_gone = |owner: &String| !kept.contains(owner);
        let is_implied = |item: &Item| {
            let module = item.path.as_deref().and_then(|path| path.rsplit_once("::"));
            module.is_some_and(|(module, _)| gone.contains(module)) || item.owners.iter().any(is_gone)
        };
        let missing = self.items.iter().filter(|(line, item)| !new.items.contains_key(*line) && !is_implied(item));
        let added = new.items.iter().filter(|(line, item)| self.is_new_variant(line, item));
        let changed = missing.map(|(line, item)| {
            let successors = new.items.iter().filter(|(other, same)| {
                *same == item
                    && line.starts_with("pub ")
                    && other.starts_with("pub ")
                    && !self.items.contains_key(*other)
            });
            let now = Vec::from_iter(successors.map(|(other, _)| format!("`{other}`")));
            let now = if now.is_empty() { "gone".to_owned() } else { now.join(" or ") };
            Break { name: item.name.clone(), description: format!("was `{line}`, and is {now}") }
        });
        let describe = |(line, item): (&String, &Item)| Break {
            name: item.name.clone(),
            description: format!("an exhaustive enum has `{line}`"),
        };
        changed.chain(added.map(describe)).collect()
    }

    fn is_new_variant(&self, line: &str, item: &Item) -> bool {
        let is_owner = |path: &String| item.owners.contains(&without_modules(path));
        let mut enums = self.items.iter().filter(|(line, _)| line.starts_with("pub enum "));
        line.starts_with("pub dlock")
            && !self.items.contains_key(line)
            && enums.any(|(_, one)| one.path.as_ref().is_some_and(is_owner))
    }
}

/// Shortens `pub struct Held(_, _)` to `pub struct Held`, because no user can count those fields.
fn without_private_fields(line: &str) -> &str {
    match line.rsplit_once("(_") {
        Some((name, rest)) if line.starts_with("pub struct ") && rest.trim_start_matches([',', ' ', '_']) == ")" => {
            name
        }
        _ => line,
    }
}

fn is_in_path(c: char) -> bool {
    c.is_alphanumeric() || "_:".contains(c)
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    // A single colon is followed by a type or a bound.
    line.split(|c| !is_in_path(c)).map(|word| if word.ends_with("::") { word } else { word.trim_end_matches(':') })
}

fn is_ours(path: &str) -> bool {
    path.starts_with("dlock")
}

fn last_segment(path: &str) -> &str {
    path.rsplit("::").next().unwrap_or_default()
}

/// Shortens `dlock_core::types::error::Error` to `dlock_core::Error`, so that moving a file changes no signature.
fn without_modules(line: &str) -> String {
    let shorten = |piece: &str| {
        let mut segments: Vec<_> = piece.split("::").collect();
        if is_ours(piece)
            && let Some(of_type) = segments.iter().position(|segment| segment.starts_with(char::is_uppercase))
        {
            segments.drain(1..of_type);
        }
        segments.join("::")
    };
    line.split_inclusive(|c| !is_in_path(c)).map(shorten).collect()
}

#[cfg(test)]
mod tests {
    use super::{Break, Listing};

    const OLD: &str = "\
pub enum dlock_core::Mode
pub dlock_core::Mode::Shared
pub struct dlock_core::Lock(_)
impl !core::marker::Sync for dlock_core::Lock
impl dlock_core::Lock
pub fn dlock_core::Lock::ttl(self, ttl: core::time::Duration) -> dlock_core::types::Error
impl core::clone::Clone for dlock_core::Lock
pub fn dlock_core::Lock::clone(&self) -> dlock_core::Lock
impl dlock_core::Hidden for dlock_core::Lock
pub fn dlock_core::connect(url: &str) -> dlock_core::Lock
pub use dlocks::<<dlock_core::*>>
";

    fn breaks_after(change: impl Fn(&str) -> String) -> Vec<Break> {
        let [old, new] = [OLD.to_owned(), change(OLD)].map(|text| {
            let mut listing = Listing::default();
            text.lines().for_each(|line| listing.add_item(line));
            listing.expand_globs();
            listing
        });
        old.breaks_in(&new)
    }

    fn names_after(change: impl Fn(&str) -> String) -> Vec<String> {
        let mut names: Vec<_> = breaks_after(change).into_iter().map(|one| one.name).collect();
        names.sort();
        names.dedup();
        names
    }

    #[test]
    fn each_kind_of_break_has_the_name_of_its_item() {
        for (from, to, name) in [
            ("core::time::Duration", "u64", "Lock::ttl"),
            ("&str", "alloc::string::String", "connect"),
            ("url:", "address:", "connect"),
            ("impl core::clone::Clone", "impl core::fmt::Debug", "Lock"),
            ("Mode::Shared\n", "Mode::Shared\npub dlock_core::Mode::Other\n", "Mode::Other"),
            ("pub enum dlock_core::Mode\npub dlock_core::Mode::Shared\n", "", "Mode"),
            ("<<dlock_core::*>>", "Lock\npub use dlocks::Mode", "connect"),
        ] {
            assert_eq!(names_after(|old| old.replace(from, to)), [name], "{from} -> {to}");
        }
    }

    #[test]
    fn different_changes_of_one_item_have_different_descriptions() {
        let after = |to: &str| breaks_after(|old| old.replace("url:", to)).remove(0).description;
        let line = |name: &str| format!("`pub fn dlock_core::connect({name}: &str) -> dlock_core::Lock`");
        assert_eq!(after("address:"), format!("was {}, and is {}", line("url"), line("address")));
        assert_ne!(after("address:"), after("store:"));
    }

    #[test]
    fn additions_moved_files_and_hidden_traits_break_nothing() {
        assert_eq!(names_after(|old| old.replace("dlock_core::Hidden", "core::marker::Send")), [""; 0]);
        assert_eq!(names_after(|old| old.replace("(_)", "(_, _)").replace("impl !", "impl ")), [""; 0]);
        assert_eq!(names_after(|old| old.replace("types::Error", "errors::kinds::Error")), [""; 0]);
        assert_eq!(names_after(|old| format!("pub fn dlock_core::Lock::label(self)\n{old}")), [""; 0]);
    }
}
