//! `cargo xtask api`: compares the Rust and Python APIs with those of the last release.
//!
//! The task fails for each item that is removed or changed, unless the changelog's section "Unreleased" names it.

mod changelog;
mod listing;
mod rust;

use crate::last_release::{COMMIT, LastRelease};
use crate::shell::{TaskResult, at, output, root};
use crate::tools::python_with_griffe;
use changelog::Unreleased;
use std::collections::BTreeSet;

#[derive(Debug, clap::Args)]
pub(crate) struct Api {
    /// Compare only this language. Python needs no compilation
    #[arg(value_parser = ["rust", "python"])]
    language: Option<String>,
}

/// Something that the last release has, and that the checkout lacks or has in another form.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Break {
    /// How the changelog must name the item: `connect`, `Lock::ttl` or `Lock.ttl`.
    name: String,
    description: String,
}

pub(crate) fn api(options: &Api) -> TaskResult {
    let release = LastRelease::unpack()?;
    let is_selected = |language| options.language.as_ref().is_none_or(|only| only == language);
    let mut breaks = BTreeSet::new();
    if is_selected("python") {
        breaks.extend(python_breaks(&release)?);
    }
    if is_selected("rust") {
        breaks.extend(rust::breaks(&release)?);
    }
    let changelog = root().join("docs/CHANGELOG.md");
    let unreleased = Unreleased::of(&std::fs::read_to_string(&changelog).map_err(at(&changelog))?);
    let mut unnamed = BTreeSet::new();
    for Break { name, description } in &breaks {
        if unreleased.names(name) {
            println!("named    {name}: {description}");
        } else {
            println!("UNNAMED  {name}: {description}");
            unnamed.insert(format!("`{name}`"));
        }
    }
    if unnamed.is_empty() {
        println!("the changelog names all that has changed since {COMMIT}");
        return Ok(());
    }
    Err(format!(
        "these items are removed or changed since {COMMIT}; restore them, or name them in a step under \"Unreleased\" \
         in docs/CHANGELOG.md: {}",
        Vec::from_iter(unnamed).join(", ")
    ))
}

fn python_breaks(release: &LastRelease) -> TaskResult<Vec<Break>> {
    let packages = [&release.sources, &root()].map(|top| top.join("bindings/python/python"));
    let lines = output(python_with_griffe()?.arg(root().join("tools/xtask/src/api/python.py")).args(packages))?;
    let parse = |line: &str| {
        let (name, description) = line.split_once('\t').ok_or_else(|| format!("python.py has printed {line:?}"))?;
        Ok(Break { name: name.to_owned(), description: description.to_owned() })
    };
    lines.lines().map(parse).collect()
}
