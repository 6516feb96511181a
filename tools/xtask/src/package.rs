//! `cargo xtask package`: packages every published crate, and runs a service that depends on the packages.

use crate::shell::{TaskResult, at, cargo, output, root, run};
use serde_json::Value;
use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

pub(crate) struct Package {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) version: String,
    pub(crate) rust_version: String,
    /// All that `cargo metadata` says about the package.
    pub(crate) manifest: Value,
}

impl Package {
    pub(crate) fn folder(&self) -> PathBuf {
        Path::new(self.manifest["manifest_path"].as_str().unwrap_or_default()).with_file_name("")
    }

    pub(crate) fn dependencies(&self) -> impl Iterator<Item = &Value> {
        self.manifest["dependencies"].as_array().into_iter().flatten()
    }

    /// Whether the registry must have `other` before it accepts this package. Cargo leaves out a dependency without a
    /// version.
    fn needs(&self, other: &Self) -> bool {
        self.dependencies().any(|dependency| dependency["name"] == other.name.as_str() && dependency["req"] != "*")
    }
}

pub(crate) fn metadata(arguments: &[&str]) -> TaskResult<Value> {
    let text = output(cargo(&["metadata", "--format-version", "1", "--locked"]).args(arguments))?;
    serde_json::from_str(&text).map_err(|error| format!("cargo metadata: {error}"))
}

/// Returns the folder into which cargo builds the workspace.
pub(crate) fn target_folder() -> TaskResult<PathBuf> {
    Ok(metadata(&["--no-deps"])?["target_directory"].as_str().map_or_else(|| root().join("target"), PathBuf::from))
}

/// Returns the folder in which cargo keeps the compiled dependencies. By default, that is the [`target_folder`].
pub(crate) fn build_folder() -> TaskResult<PathBuf> {
    metadata(&["--no-deps"])?["build_directory"].as_str().map_or_else(target_folder, |folder| Ok(folder.into()))
}

pub(crate) fn published() -> TaskResult<Vec<Package>> {
    Ok(published_in(&metadata(&["--no-deps"])?))
}

/// Returns the published packages in the output of `cargo metadata --no-deps`.
pub(crate) fn published_in(metadata: &Value) -> Vec<Package> {
    let packages = metadata["packages"].as_array().into_iter().flatten();
    // For a package with `publish = false`, `cargo metadata` prints an empty list.
    let published = packages.filter(|package| package["publish"].is_null());
    let text = |package: &Value, name: &str| package[name].as_str().unwrap_or_default().to_owned();
    let packages = published.map(|package| Package {
        id: text(package, "id"),
        name: text(package, "name"),
        version: text(package, "version"),
        rust_version: text(package, "rust_version"),
        manifest: package.clone(),
    });
    packages.collect()
}

/// Returns the published packages, each after those that it needs.
fn in_order() -> TaskResult<Vec<Package>> {
    let mut left = published()?;
    let mut ordered = Vec::new();
    while !left.is_empty() {
        let next = left.iter().position(|package| !left.iter().any(|other| package.needs(other)));
        let next =
            next.ok_or("the published packages need each other in a cycle; remove the version of a dev-dependency")?;
        ordered.push(left.remove(next));
    }
    Ok(ordered)
}

pub(crate) fn print_order() -> TaskResult {
    in_order()?.iter().for_each(|package| println!("{}", package.name));
    Ok(())
}

const PROGRAM: &str = r#"//! Two replicas of a service spawn the same job, and one of them runs it.

#[tokio::main(flavor = "current_thread")]
async fn main() -> dlocks::Result<()> {
    let (sender, mut runs) = tokio::sync::mpsc::unbounded_channel();
    let mut replicas = Vec::new();
    for replica in 1..=2 {
        let locks = dlocks::connect("memory:service").await?;
        let sender = sender.clone();
        let job = locks.job("report").once_for("1").spawn(move |_| std::future::ready(sender.send(replica)))?;
        replicas.push((locks, job));
    }
    drop(sender);
    let replica = runs.recv().await.expect("a replica runs the job");
    assert_eq!(runs.recv().await, None, "the job has run twice");
    for (locks, job) in replicas {
        job.stop().await?;
        assert!(locks.job("report").once_for("1").done().await?.is_some());
        locks.close().await?;
    }
    // Periods of the calendar are a default feature.
    "0 3 * * *".parse::<dlocks::Period>()?.in_time_zone("Europe/Berlin")?;
    println!("the packaged crates work: replica {replica} has run the job");
    Ok(())
}
"#;

/// Packages all crates, and runs a service that uses them. If `full` is `true`, also runs the doctests of every
/// package.
pub(crate) fn package(full: bool) -> TaskResult {
    if full {
        crate::install::provide_all(&["protoc"])?;
    }
    let packages = published()?;
    let target = target_folder()?;
    let mut package = cargo(&["package", "--quiet", "--no-verify", "--allow-dirty"]);
    run(package.args(packages.iter().flat_map(|package| ["-p", &package.name])))?;

    // Outside the checkout, a package can't reach a file that it lacks.
    let outside = tempfile::tempdir().map_err(|error| format!("can't create a temporary folder: {error}"))?;
    let folder = outside.path();
    let source = folder.join("program/src");
    std::fs::create_dir_all(&source).map_err(at(&source))?;
    let mut members = String::new();
    let mut patches = String::new();
    for Package { name, version, .. } in &packages {
        let archive = target.join(format!("package/{name}-{version}.crate"));
        run(Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(folder))?;
        let _ = write!(members, ", \"{name}-{version}\"");
        let _ = writeln!(patches, "{name} = {{ path = \"{name}-{version}\" }}");
    }
    // Use the local packages instead of those from the registry.
    let workspace = format!(
        r#"[workspace]
resolver = "3"
members = ["program"{members}]

[patch.crates-io]
{patches}
[profile.dev]
debug = false
"#
    );
    let dlocks = packages.iter().find(|package| package.name == "dlocks").ok_or("dlocks is not published")?;
    let program = format!(
        r#"[package]
name = "program"
edition = "2024"

[dependencies]
dlocks = {{ version = "={}", features = ["redis"] }}
tokio = {{ version = "1", features = ["macros", "rt", "sync"] }}
"#,
        dlocks.version
    );
    let lock_file = root().join("Cargo.lock");
    for (path, text) in
        [("Cargo.toml", &*workspace), ("program/Cargo.toml", &*program), ("program/src/main.rs", PROGRAM)]
    {
        let path = folder.join(path);
        std::fs::write(&path, text).map_err(at(&path))?;
    }
    // Use the same versions of all dependencies as the workspace.
    std::fs::copy(&lock_file, folder.join("Cargo.lock")).map_err(at(&lock_file))?;
    let run_cargo = |arguments: &[&str]| {
        run(cargo(arguments).current_dir(folder).arg("--target-dir").arg(root().join("target/packages-build")))
    };
    run_cargo(&["run", "--quiet", "--package", "program"])?;
    run_cargo(&["doc", "--quiet", "--no-deps", "--package", "dlocks"])?;
    crate::pages::check_rustdoc_in(&root().join("target/packages-build/doc"))?;
    if full { run_cargo(&["test", "--quiet", "--doc", "--workspace", "--all-features"]) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    #[test]
    fn each_package_comes_after_those_that_it_needs() {
        let names: Vec<_> = super::in_order().unwrap().into_iter().map(|package| package.name).collect();
        assert_eq!(names.len(), super::published().unwrap().len());
        let chain = ["dlock-tls", "dlock-core", "dlock-http", "dlock-consul", "dlocks", "dlock-cli"];
        assert!(chain.map(|name| names.iter().position(|one| one == name).unwrap()).is_sorted(), "{names:?}");
    }

    #[test]
    fn each_package_has_keywords_and_categories_that_the_registry_accepts() {
        // Before you add a category, look it up in the registry's list.
        let known = "asynchronous authentication command-line-utilities concurrency database \
                     development-tools::profiling development-tools::testing filesystem network-programming \
                     web-programming::http-client";
        let is_category = |word: &str| known.split(' ').any(|slug| slug == word);
        let is_keyword = |word: &str| word.len() <= 20 && word.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
        for package in super::published().unwrap() {
            for (field, is_valid) in [("keywords", &is_keyword as &dyn Fn(&str) -> bool), ("categories", &is_category)]
            {
                let words = package.manifest[field].as_array().unwrap();
                assert!((1..=5).contains(&words.len()), "{} needs one to five {field}", package.name);
                assert!(words.iter().all(|word| is_valid(word.as_str().unwrap())), "{}: {words:?}", package.name);
            }
        }
    }
}
