//! `cargo xtask pages`: finds dead links in the Markdown pages and in rustdoc, and keeps the manual short.

mod links;
mod markdown;
mod rustdoc;
mod words;

use crate::checks::run_all;
use crate::package::{published, target_folder};
use crate::shell::{TaskResult, at, root};
use crate::tools::{lychee, rumdl};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Checks the repository's Markdown pages. This compiles nothing.
pub(crate) fn check() -> TaskResult {
    run_all(&[("lychee", check_links), ("rumdl", check_form), ("our own rules", check_own_rules)])
}

/// Finds links to missing files and headings. Links to other hosts are not followed.
fn check_links() -> TaskResult {
    run_on_pages(lychee()?.args(["--offline", "--include-fragments", "--no-progress"]))
}

/// Finds prose that is too wide, and references without a definition.
fn check_form() -> TaskResult {
    run_on_pages(rumdl()?.arg("check"))
}

/// The error has all that the tool has printed.
fn run_on_pages(tool: &mut Command) -> TaskResult {
    let output = tool.args(files(&root(), "md")?).current_dir(root()).output().map_err(|error| error.to_string())?;
    if output.status.success() {
        return Ok(());
    }
    Err(String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).trim().to_owned())
}

fn check_own_rules() -> TaskResult {
    let mut problems = Vec::new();
    let mut readmes = vec![root().join("bindings/python/README.md")];
    for package in published()? {
        match package.manifest["readme"].as_str() {
            Some(readme) => readmes.push(package.folder().join(readme)),
            None => problems.push(format!("the package {} has no README", package.name)),
        }
    }
    for readme in readmes {
        problems.extend(markdown::links_to_files(&readme)?);
    }
    problems.extend(markdown::links_to_internals(&root())?);
    problems.extend(words::excess(&root())?);
    report(&problems)
}

/// Checks what `cargo doc` has written for the published packages.
pub(crate) fn check_rustdoc() -> TaskResult {
    check_rustdoc_in(&target_folder()?.join("doc"))
}

pub(crate) fn check_rustdoc_in(folder: &Path) -> TaskResult {
    let mut problems = rustdoc::examples_with_inner_crates(&folder.join("dlocks"))?;
    for package in published()? {
        let pages = folder.join(package.name.replace('-', "_"));
        if pages.exists() {
            problems.extend(rustdoc::dead_links(&pages)?);
        }
    }
    report(&problems)
}

/// Returns the pages for users, the other pages in `docs`, and their pictures, relative to the repository.
pub(crate) fn with_pictures() -> TaskResult<Vec<PathBuf>> {
    let mut found = files(&root(), "md")?;
    found.retain(|page| page.starts_with("docs") || words::is_for_users(page));
    found.extend(files(&root(), "svg")?.into_iter().filter(|picture| picture.starts_with("docs")));
    Ok(found)
}

fn report(problems: &[String]) -> TaskResult {
    if problems.is_empty() { Ok(()) } else { Err(format!("the pages have these problems:\n{}", problems.join("\n"))) }
}

/// Returns the files with this extension, relative to `top`. Leaves out hidden folders and those of builds.
pub(crate) fn files(top: &Path, extension: &str) -> TaskResult<Vec<PathBuf>> {
    let mut found = Vec::new();
    let mut folders = vec![PathBuf::new()];
    while let Some(folder) = folders.pop() {
        let whole = top.join(&folder);
        for entry in std::fs::read_dir(&whole).map_err(at(&whole))? {
            let entry = entry.map_err(at(&whole))?;
            let name = entry.file_name();
            let path = folder.join(&name);
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                folders.extend((name != "target" && !name.to_string_lossy().starts_with('.')).then_some(path));
            } else if path.extension().is_some_and(|one| one == extension) {
                found.push(path);
            }
        }
    }
    found.sort();
    Ok(found)
}

fn read(path: &Path) -> TaskResult<String> {
    std::fs::read_to_string(path).map_err(at(path))
}

/// Returns a temporary folder with these files.
#[cfg(test)]
fn folder_with(files: &[(&str, &str)]) -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a temporary folder");
    for (name, text) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.with_file_name("")).expect("a folder");
        std::fs::write(path, text).expect("a file");
    }
    folder
}
