//! `cargo xtask api`: compares the Rust and Python APIs with those of the last release.
//!
//! The task fails for each item that is removed or changed, unless `intended.txt` has that very change.

mod intended;
mod listing;
mod rust;

use crate::last_release::{COMMIT, LastRelease};
use crate::shell::{TaskResult, at, output, root};
use crate::tools::python_with_griffe;
use std::collections::BTreeSet;

const LANGUAGES: [&str; 2] = ["python", "rust"];

#[derive(Debug, clap::Args)]
pub(crate) struct Api {
    /// Compare only this language. Python needs no compilation
    #[arg(value_parser = LANGUAGES)]
    language: Option<String>,
}

/// Something that the last release has, and that the checkout lacks or has in another form.
#[derive(Debug)]
struct Break {
    /// Such as `connect`, `Lock::ttl` or `Lock.ttl`.
    name: String,
    description: String,
}

pub(crate) fn api(options: &Api) -> TaskResult {
    let release = LastRelease::unpack()?;
    let languages = options.language.as_deref().map_or(LANGUAGES.to_vec(), |only| vec![only]);
    let mut changes = BTreeSet::new();
    for &language in &languages {
        let breaks = if language == "python" { python_breaks(&release)? } else { rust::breaks(&release)? };
        changes.extend(breaks.iter().map(|Break { name, description }| format!("{language} {name}: {description}")));
    }
    let path = root().join(intended::LIST);
    let list = std::fs::read_to_string(&path).map_err(at(&path))?;
    intended::check(&list, &changes, &languages).map_err(|lines| format!("compared with {COMMIT}:{lines}"))?;
    println!("all {} changes since {COMMIT} are intended", changes.len());
    Ok(())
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
