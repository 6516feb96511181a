//! `cargo xtask old-manual`: runs the programs of the last release's manual, and compiles its examples, with the crates
//! of the checkout.
//!
//! A workspace for them would compile all dependencies again. So rustdoc and rustc get the libraries of the tests.

use crate::install::provide_all;
use crate::last_release::{COMMIT, LastRelease};
use crate::package::{build_folder, metadata};
use crate::pages::files;
use crate::shell::{TaskResult, at, cargo, output};
use serde_json::Value;
use std::collections::{BTreeMap, HashSet};
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The pages and examples that no longer work, such as `docs/guides/take-a-lock.md`. The changelog must have a step for
/// each. A release empties this list.
const BROKEN_ON_PURPOSE: &[&str] = &[];

/// This example needs other versions of its dependencies than the workspace has.
const WITH_OTHER_DEPENDENCIES: &str = "examples/fence-drivers";

pub(crate) fn check() -> TaskResult {
    provide_all(&["protoc"])?;
    let release = LastRelease::unpack()?;
    let libraries = build_libraries()?;
    let results = [run_pages(&release, &libraries), compile_examples(&release, &libraries)];
    let failures: Vec<_> = results.into_iter().filter_map(Result::err).collect();
    if failures.is_empty() {
        println!("the manual and the examples of {COMMIT} work with the checkout");
        return Ok(());
    }
    Err(format!("the checkout breaks programs of {COMMIT}:\n  {}", failures.join("\n  ")))
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// Returns the compiler's arguments for the workspace's libraries and their direct dependencies.
fn build_libraries() -> TaskResult<Vec<String>> {
    let metadata = metadata(&["--all-features"])?;
    let mut wanted: HashSet<_> = items(&metadata["workspace_members"]).collect();
    let members: Vec<_> = items(&metadata["resolve"]["nodes"]).filter(|node| wanted.contains(&node["id"])).collect();
    wanted.extend(members.iter().flat_map(|node| items(&node["dependencies"])));
    let mut build = cargo(&["build", "--quiet", "--profile=test", "--message-format=json-render-diagnostics"]);
    // With a test of dlock-manual, cargo also builds the crates that only the pages use.
    let messages = output(build.args(["--workspace", "--all-features", "--lib", "--test=pasted_commands"]))?;
    let mut libraries = BTreeMap::new();
    for message in messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok()) {
        let is_macro = message["target"]["kind"][0] == "proc-macro";
        let mut paths = items(&message["filenames"]).filter_map(Value::as_str);
        let library = paths.find(|path| is_macro || path.ends_with(".rlib"));
        if let (Some(name), Some(library)) = (message["target"]["name"].as_str(), library)
            && wanted.contains(&message["package_id"])
        {
            // Cargo builds some crates a second time for macros and build scripts, with fewer features.
            let build = (items(&message["features"]).count(), library.to_owned());
            let best: &mut (usize, String) = libraries.entry(name.to_owned()).or_default();
            *best = build.max(best.clone());
        }
    }
    let externs = libraries.iter().map(|(name, (_, library))| format!("--extern={name}={library}"));
    let folder = format!("-Ldependency={}", build_folder()?.join("debug/deps").display());
    Ok(externs.chain([folder, "--edition=2024".to_owned()]).collect())
}

fn is_excused(path: &Path) -> bool {
    BROKEN_ON_PURPOSE.iter().any(|broken| path.starts_with(broken))
}

/// Tests the pages as the documentation of one crate, so that rustdoc links only one program.
fn run_pages(release: &LastRelease, libraries: &[String]) -> TaskResult {
    let mut source = String::new();
    for page in files(&release.sources, "md")?.into_iter().filter(|page| !is_excused(page)) {
        let path = release.sources.join(&page);
        if std::fs::read_to_string(&path).map_err(at(&path))?.contains("```rust") {
            let name = page.to_string_lossy().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            let _ = writeln!(source, "#[doc = include_str!({path:?})]\n#[allow(warnings)]\nstruct {name};");
        }
    }
    if source.is_empty() {
        return Err("no page has a Rust program".to_owned());
    }
    // rustdoc would import this crate into each program whose text contains the crate's name.
    let file = release.folder.join("old_pages.rs");
    std::fs::write(&file, source).map_err(at(&file))?;
    let folder = tempfile::tempdir().map_err(|error| error.to_string())?;
    let mut rustdoc = Command::new("rustdoc");
    rustdoc.arg("--test").arg(file).args(libraries).env("DLOCK_URL", "memory:").current_dir(folder.path());
    println!("$ rustdoc --test old_pages.rs");
    if rustdoc.status().map_err(|error| format!("rustdoc: {error}"))?.success() {
        return Ok(());
    }
    Err("the manual".to_owned())
}

fn compile_examples(release: &LastRelease, libraries: &[String]) -> TaskResult {
    let folder = release.folder.join("examples");
    let mut failed = Vec::new();
    let sources = files(&release.sources.join("examples"), "rs")?;
    // A package's library comes before its program, which uses it.
    for example in sources.iter().map(|source| Path::new("examples").join(source)) {
        let package = example.ancestors().nth(2).and_then(Path::file_name).map(|name| name.to_string_lossy());
        let is_library = example.ends_with("src/lib.rs");
        let is_root = package.is_none() || is_library || example.ends_with("src/main.rs");
        if !is_root || is_excused(&example) || example.starts_with(WITH_OTHER_DEPENDENCIES) {
            continue;
        }
        let name = package.unwrap_or("example".into()).replace('-', "_");
        let own_library: PathBuf = folder.join(format!("lib{name}.rmeta"));
        let mut rustc = Command::new("rustc");
        rustc.arg(&example).args(libraries).args(["--emit=metadata", "--cap-lints=allow", "--out-dir"]).arg(&folder);
        if is_library {
            rustc.args(["--crate-type=lib", "--crate-name", &name]);
        } else if release.sources.join(&example).with_file_name("lib.rs").exists() {
            rustc.arg(format!("--extern={name}={}", own_library.display()));
        }
        println!("$ rustc {}", example.display());
        if !rustc.current_dir(&release.sources).status().map_err(|error| format!("rustc: {error}"))?.success() {
            failed.push(example.display().to_string());
        }
    }
    if failed.is_empty() { Ok(()) } else { Err(failed.join("\n  ")) }
}
