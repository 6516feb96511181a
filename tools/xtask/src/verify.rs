//! `cargo xtask verify`: runs all checks that need no server.

use crate::checks::{Check, run_all};
use crate::install::{conda_tool, provide_all};
use crate::minimum_rust::check_dependencies;
use crate::package::{package, published, target_folder};
use crate::readme::readme;
use crate::services::{Services, services};
use crate::shell::{TaskResult, at, cargo, output, root, run};
use crate::{pages, rustfmt};
use dlock_fixtures::Store;
use std::collections::{BTreeMap, HashSet};
use std::process::Command;

/// Returns each backend's cargo feature and its driver crate. No other feature may depend on that driver crate.
fn drivers() -> BTreeMap<&'static str, &'static str> {
    Store::each().map(|store| (store.feature, store.driver)).chain([("local", "rusqlite")]).collect()
}

/// The other platforms to check the code for. The check needs Rust's standard library for these systems, but no linker.
const MACOS: &str = "aarch64-apple-darwin";
const WINDOWS: &str = "x86_64-pc-windows-gnu";

/// The features that leave the crypto provider to the program.
const NO_PROVIDER: &str =
    "sql-no-provider,redis-tls-no-provider,etcd-no-provider,zk-tls-no-provider,dynamo-no-provider";

/// These checks compile nothing.
const OF_TEXT: &[Check] = &[
    ("format", rustfmt::check_format),
    ("width of the code", rustfmt::check_width),
    ("links, width and lengths of the pages", pages::check),
    ("spelling", check_spelling),
];

const OF_CODE: &[Check] = &[
    ("protoc", || provide_all(&["protoc"])),
    ("Rust versions of the dependencies", check_dependencies),
    ("drivers", check_drivers),
    ("TLS libraries", check_tls_libraries),
    ("licences", || deny(&["check", "bans", "licenses", "sources"])),
    ("advisories", check_advisories),
    ("lints", lint),
    ("generated tables", || readme(true)),
];

/// These checks take minutes. The last one starts Redis and PostgreSQL.
const OF_FULL: &[Check] = &[
    ("rustdoc", check_rustdoc),
    ("each package alone", || published()?.iter().try_for_each(|package| check_alone(&package.name))),
    ("other platforms", || run(Command::new("rustup").args(["target", "add", MACOS, WINDOWS]).current_dir(root()))),
    ("each feature alone, on macOS", check_features),
    ("Windows", check_windows),
    // The workspace always has a crypto provider, so no other check compiles this code.
    ("features without a crypto provider", || clippy(&["--package", "dlocks", "--features", NO_PROVIDER])),
    ("packages", || package(false)),
    ("scratch services", || services(&Services { resolve_only: false })),
];

pub(crate) fn verify(full: bool) -> TaskResult {
    run_all(&[OF_TEXT, OF_CODE, if full { OF_FULL } else { &[] }].concat())
}

pub(crate) fn text() -> TaskResult {
    run_all(OF_TEXT)
}

/// Runs clippy on the workspace, and checks core alone. It builds in a folder of its own, so that it blocks no other
/// cargo command.
pub(crate) fn lint() -> TaskResult {
    let folder = target_folder()?.join("lints");
    let mut clippy = cargo(&["clippy", "--quiet", "--keep-going", "--workspace", "--all-targets", "--all-features"]);
    run(clippy.args(["--", "-D", "warnings"]).env("CARGO_TARGET_DIR", &folder))?;
    check_alone("dlock-core")
}

/// Checks that a package and its tests compile without the features that the rest of the workspace turns on.
fn check_alone(package: &str) -> TaskResult {
    let mut check = cargo(&["check", "--quiet", "--all-targets", "--package", package]);
    run(check.env("CARGO_TARGET_DIR", target_folder()?.join("lints")))
}

/// Runs rustdoc on the workspace, and checks its pages.
fn check_rustdoc() -> TaskResult {
    let folder = target_folder()?.join("lints");
    // rustdoc links to another crate only if that crate's folder exists. Cargo documents the crates in any order, and
    // removes each folder until its crate is done. So all folders exist beforehand, and one rustdoc runs at a time.
    for package in published()? {
        let pages = folder.join("doc").join(package.name.replace('-', "_"));
        std::fs::create_dir_all(&pages).map_err(at(&pages))?;
    }
    // With an example, the dependencies have the same features as for clippy, so cargo does not check them again.
    let mut doc =
        cargo(&["doc", "--quiet", "--workspace", "--no-deps", "--all-features", "--lib", "--example=quickstart"]);
    run(doc.arg("--jobs=1").env("CARGO_TARGET_DIR", &folder).env("RUSTDOCFLAGS", "-D warnings"))?;
    pages::check_rustdoc_in(&folder.join("doc"))
}

fn clippy(arguments: &[&str]) -> TaskResult {
    run(&mut cargo(&[["clippy", "--quiet"].as_slice(), arguments, &["--", "-D", "warnings"]].concat()))
}

/// Checks `dlocks` and `dlock-cli` with each feature enabled on its own.
///
/// This also checks that the code compiles for macOS. A separate check for macOS would compile all dependencies again.
fn check_features() -> TaskResult {
    // Check `dlocks` together with all `dlock-*` crates. Cargo then uses the same dependencies for every feature, and
    // compiles them only once. `cargo xtask minimum-rust` compiles each store separately.
    let stores = published()?.into_iter().map(|package| package.name).filter(|name| name.starts_with("dlock-"));
    let packages: Vec<_> = stores.flat_map(|name| ["--package".to_owned(), name]).collect();
    for feature in drivers().into_keys().chain(["", "gcs", "metrics"]) {
        // Always enable the default storage providers of `dlock-object`. If no provider is enabled, clippy warns that
        // their shared code is unused.
        let features = format!("dlock-object/default,{feature}");
        let mut clippy = cargo(&["clippy", "--quiet", "--package", "dlocks"]);
        compile_for(MACOS, &mut clippy);
        run(clippy.args(&packages).args(["--no-default-features", "--features", &features, "--", "-D", "warnings"]))?;
    }
    Ok(())
}

/// Finds spelling mistakes. `typos.toml` lists the false positives.
fn check_spelling() -> TaskResult {
    run(Command::new(conda_tool("typos")?).current_dir(root()))
}

/// Checks that the library compiles for Windows.
///
/// Only stores with platform-specific code are checked. With all features, cargo would have to check hundreds of
/// dependencies again.
fn check_windows() -> TaskResult {
    let mut check = cargo(&["check", "--quiet", "-p", "dlocks", "--no-default-features", "--features", "local,redis"]);
    compile_for(WINDOWS, &mut check);
    run(&mut check)
}

/// Configures a command to check the code for another platform.
///
/// `cargo check` does not need compiled C code. Build scripts therefore get the no-op program `true` as their C
/// compiler.
fn compile_for(target: &str, command: &mut Command) {
    for tool in ["CC", "CXX", "AR", "RANLIB"] {
        command.env(format!("{tool}_{}", target.replace('-', "_")), "true");
    }
    // If `SDKROOT` is not set, build scripts search for Apple's SDK.
    command.args(["--target", target]).env("SDKROOT", "/");
}

/// Runs cargo-deny on all dependencies.
fn deny(arguments: &[&str]) -> TaskResult {
    run(Command::new(conda_tool("cargo-deny")?).current_dir(root()).arg("--all-features").args(arguments))
}

/// Checks the dependencies for known vulnerabilities.
///
/// If the advisory database can't be downloaded, the check fails on GitHub Actions. Elsewhere, it only prints a
/// warning.
fn check_advisories() -> TaskResult {
    if let Err(why) = deny(&["fetch", "db"]) {
        if std::env::var_os("GITHUB_ACTIONS").is_some() {
            return Err(format!("the database of known vulnerabilities can't be downloaded: {why}"));
        }
        println!("known vulnerabilities were not checked, because their database can't be downloaded: {why}");
        return Ok(());
    }
    deny(&["check", "advisories"])
}

/// Checks that each feature adds only its own driver, and that a build without features has no drivers.
fn check_drivers() -> TaskResult {
    for feature in drivers().into_keys().chain([""]) {
        let dependencies = dependencies(feature)?;
        for (owner, driver) in drivers() {
            let is_present = dependencies.contains(driver);
            match (is_present, feature == owner) {
                (true, false) => return Err(format!("the feature {feature:?} must not add the driver {driver}")),
                (false, true) => return Err(format!("the feature {feature:?} does not add its driver {driver}")),
                _ => {}
            }
        }
    }
    Ok(())
}

/// Checks that all stores use rustls with ring. The only exception is the `zk-tls` feature, which needs another library
/// and is not part of `full`.
fn check_tls_libraries() -> TaskResult {
    let dependencies = dependencies("full")?;
    let others = ["aws-lc-sys", "boring-sys", "native-tls", "openssl-sys"];
    match others.into_iter().find(|library| dependencies.contains(*library)) {
        Some(library) => Err(format!("the feature \"full\" adds a second TLS library: {library}")),
        None => Ok(()),
    }
}

/// Returns the names of all crates that `dlocks` needs with this feature.
fn dependencies(feature: &str) -> TaskResult<HashSet<String>> {
    let mut tree = cargo(&["tree", "-p", "dlocks", "--no-default-features", "--features", feature]);
    let tree = output(tree.args(["-e", "normal", "--prefix", "none"]))?;
    Ok(tree.lines().filter_map(|line| line.split(' ').next()).map(str::to_owned).collect())
}
