//! Checks the `rust-version` of each published package.

use crate::package::{Package, metadata, published};
use crate::shell::{TaskResult, cargo, root, run};
use serde_json::Value;
use std::collections::{BTreeMap, HashMap};
use std::process::Command;

/// Some features of these packages need a newer version of Rust than the package itself.
const WITH_NEWER_FEATURES: [&str; 5] = ["dlocks", "dlock-cli", "dlock-credentials", "dlock-firestore", "dlock-cosmos"];

/// Checks that no dependency needs a newer version of Rust than the package that uses it. This function reads only
/// manifests.
pub(crate) fn check_dependencies() -> TaskResult {
    let metadata = metadata(&["--all-features"])?;
    let packages = metadata["packages"].as_array().into_iter().flatten();
    let packages: HashMap<&str, &Value> =
        packages.filter_map(|package| Some((package["id"].as_str()?, package))).collect();
    let nodes = metadata["resolve"]["nodes"].as_array().into_iter().flatten();
    let nodes: HashMap<&str, &Value> = nodes.filter_map(|node| Some((node["id"].as_str()?, node))).collect();
    let mut problems = Vec::new();
    // The clouds' libraries need a newer Rust. Without its features, `dlock-credentials` has only the dependencies of
    // `dlock-http`.
    for package in published()?.into_iter().filter(|package| package.name != "dlock-credentials") {
        let mut pending = vec![package.id.as_str()];
        let mut seen = pending.clone();
        while let Some(id) = pending.pop() {
            let dependencies = nodes.get(id).and_then(|node| node["deps"].as_array()).into_iter().flatten();
            for dependency in dependencies.filter(|dependency| is_normal(dependency)) {
                let Some(id) = dependency["pkg"].as_str() else { continue };
                let dependency = packages[id];
                // Each package of the workspace is checked separately.
                if dependency["source"].is_null() || seen.contains(&id) {
                    continue;
                }
                let needed = dependency["rust_version"].as_str().unwrap_or_default();
                if version(needed) > version(&package.rust_version) {
                    let Package { name, rust_version, .. } = &package;
                    let dependency = dependency["name"].as_str().unwrap_or_default();
                    problems.push(format!("{name} supports Rust {rust_version}, but {dependency} needs {needed}"));
                }
                seen.push(id);
                pending.push(id);
            }
        }
    }
    if problems.is_empty() { Ok(()) } else { Err(problems.join("\n")) }
}

/// Compiles each published package with its minimum supported Rust version. Also compiles each object store separately.
pub(crate) fn compile() -> TaskResult {
    crate::install::provide_all(&["protoc"])?;
    let mut by_version: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for package in published()? {
        by_version.entry(package.rust_version).or_default().push(package.name);
    }
    for (version, packages) in by_version {
        run(Command::new("rustup").args(["toolchain", "install", &version, "--profile", "minimal"]))?;
        for package in packages {
            let mut check = Command::new("rustup");
            check.args(["run", &version, "cargo", "check", "--target-dir", "target/minimum-rust", "-p", &package]);
            if !WITH_NEWER_FEATURES.contains(&package.as_str()) {
                check.arg("--all-features");
            }
            run(check.current_dir(root()))?;
        }
    }
    for provider in ["s3", "gcs", "azure"] {
        run(&mut cargo(&["check", "-p", "dlocks", "--features", provider]))?;
    }
    Ok(())
}

/// Whether a dependency is needed to build the package itself, rather than just its tests.
fn is_normal(dependency: &Value) -> bool {
    dependency["dep_kinds"].as_array().into_iter().flatten().any(|kind| kind["kind"] != "dev")
}

/// Parses a Rust version such as `1.89.0`. Missing numbers count as 0.
fn version(text: &str) -> [u32; 3] {
    let mut numbers = text.split('.').map(|number| number.parse().unwrap_or(0));
    std::array::from_fn(|_| numbers.next().unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::version;

    #[test]
    fn versions_are_compared_by_their_numbers() {
        assert_eq!(version("1.89"), version("1.89.0"));
        assert!(version("1.94.1") > version("1.94") && version("1.100") > version("1.99"));
    }
}
