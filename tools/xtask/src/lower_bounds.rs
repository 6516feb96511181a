//! `cargo xtask lower-bounds`: compiles each published package with the oldest versions of its direct dependencies.
//!
//! Cargo's own `-Z direct-minimal-versions` does not fit: it fails if a store's driver needs a newer tokio than our
//! bound, and so would force that tokio on the users of all stores.

use crate::package::{Package, published};
use crate::shell::{TaskResult, at, cargo, output, root, run, succeeds};
use semver::{Version, VersionReq};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::process::Command;

#[derive(Debug, clap::Args)]
pub(crate) struct LowerBounds {
    /// The packages to check [default: all that are published]
    packages: Vec<String>,
    /// Only find the versions, and compile nothing
    #[arg(long)]
    resolve_only: bool,
}

pub(crate) fn lower_bounds(options: &LowerBounds) -> TaskResult {
    let mut packages = published()?;
    if let Some(name) = options.packages.iter().find(|name| !packages.iter().any(|package| package.name == **name)) {
        return Err(format!("{name} is not a published package; `cargo xtask publish-order` lists them"));
    }
    packages.retain(|package| options.packages.is_empty() || options.packages.contains(&package.name));
    if !options.resolve_only && packages.iter().any(|package| package.name == "dlock-etcd") {
        crate::install::provide_all(&["protoc"])?;
    }
    let mut failures = Vec::new();
    for package in packages.iter().filter(|package| !requirements(package).is_empty()) {
        if let Err(why) = check(package, options.resolve_only) {
            failures.push(format!(
                "{} fails with its oldest dependencies; raise the bound in Cargo.toml: {why}",
                package.name
            ));
        }
    }
    if failures.is_empty() { Ok(()) } else { Err(failures.join("\n")) }
}

fn check(package: &Package, resolve_only: bool) -> TaskResult {
    let user = User { package, folder: root().join("target/lower-bounds").join(&package.name) };
    let oldest = user.oldest_versions()?;
    let list: Vec<_> = oldest.iter().map(|(name, version)| format!("{name} {version}")).collect();
    println!("{}: {}", package.name, list.join(", "));
    // Indirect dependencies get their newest versions, because the other crates' bounds are not ours to test.
    user.write(&oldest)?;
    output(&mut user.cargo("generate-lockfile"))?;
    if resolve_only { Ok(()) } else { run(&mut user.cargo("check")) }
}

/// Returns what a package requires of other projects' crates, except for its tests.
fn requirements(package: &Package) -> BTreeMap<&str, VersionReq> {
    let foreign =
        package.dependencies().filter(|dependency| dependency["kind"] != "dev" && dependency["path"].is_null());
    foreign
        .filter_map(|dependency| Some((dependency["name"].as_str()?, dependency["req"].as_str()?.parse().ok()?)))
        .collect()
}

fn locked_version(lock_file: &str, name: &str, requirement: &VersionReq) -> Option<Version> {
    let entry = format!("\nname = \"{name}\"\nversion = \"");
    let versions = lock_file.split(&entry).skip(1).filter_map(|rest| rest.split('"').next()?.parse().ok());
    versions.filter(|version| requirement.matches(version)).min()
}

/// A crate outside the workspace that depends on one package.
struct User<'a> {
    package: &'a Package,
    folder: PathBuf,
}

impl User<'_> {
    /// Returns the oldest version of each direct dependency that a program can have. Another crate may need more than
    /// our bound.
    fn oldest_versions(&self) -> TaskResult<BTreeMap<&str, Version>> {
        self.write(&BTreeMap::new())?;
        // The flag is unstable, and the variable allows it.
        output(self.cargo("generate-lockfile").args(["-Z", "minimal-versions"]).env("RUSTC_BOOTSTRAP", "1"))?;
        let lock_file = self.folder.join("Cargo.lock");
        let lock_file = std::fs::read_to_string(&lock_file).map_err(at(&lock_file))?;
        let requirements = requirements(self.package);
        let mut oldest = BTreeMap::new();
        for (name, requirement) in &requirements {
            oldest.extend(locked_version(&lock_file, name, requirement).map(|version| (*name, version)));
        }
        // Cargo may have taken a newer version only to keep an indirect dependency old, so try the bound itself.
        for (name, requirement) in &requirements {
            let Some(bound) = requirement.comparators.first() else { continue };
            let mut lower = oldest.clone();
            lower.insert(*name, Version::new(bound.major, bound.minor.unwrap_or(0), bound.patch.unwrap_or(0)));
            self.write(&lower)?;
            if lower != oldest && succeeds(&mut self.cargo("generate-lockfile")) {
                oldest = lower;
            }
        }
        Ok(oldest)
    }

    fn write(&self, pins: &BTreeMap<&str, Version>) -> TaskResult {
        let pins = pins
            .iter()
            .map(|(name, version)| format!("{name} = {{ version = \"={version}\", default-features = false }}"));
        let manifest = format!(
            r#"[package]
name = "user"
edition = "2024"

[workspace]

[profile.dev]
debug = false
incremental = false

[dependencies]
{} = {{ path = {:?}, features = {:?} }}
{}
"#,
            self.package.name,
            self.package.folder(),
            self.features(),
            pins.collect::<Vec<_>>().join("\n")
        );
        std::fs::create_dir_all(self.folder.join("src")).map_err(at(&self.folder))?;
        std::fs::write(self.folder.join("src/lib.rs"), "").map_err(at(&self.folder))?;
        std::fs::write(self.folder.join("Cargo.toml"), manifest).map_err(at(&self.folder))
    }

    /// Returns the features that use more of other projects' crates. The rest only pass a feature on to another package
    /// of ours.
    fn features(&self) -> Vec<&str> {
        let is_foreign = |enabled: &str| enabled.contains([':', '/']) && !enabled.starts_with("dlock");
        let features = self.package.manifest["features"].as_object().into_iter().flatten();
        let wanted = features.filter(|(_, enabled)| {
            enabled.as_array().into_iter().flatten().filter_map(|one| one.as_str()).any(is_foreign)
        });
        wanted.map(|(name, _)| name.as_str()).collect()
    }

    fn cargo(&self, subcommand: &str) -> Command {
        let mut command = cargo(&[subcommand, "--quiet"]);
        command.current_dir(&self.folder).env("CARGO_TARGET_DIR", root().join("target/lower-bounds/build"));
        command
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn locked_version_is_the_one_that_meets_the_requirement() {
        let entries = [("rand", "0.8.5"), ("rand", "0.9.2"), ("rand_core", "0.9.0")];
        let lock_file =
            entries.map(|(name, version)| format!("[[package]]\nname = {name:?}\nversion = {version:?}\n")).concat();
        let find = |name| super::locked_version(&lock_file, name, &"0.9".parse().unwrap());
        assert_eq!((find("rand"), find("ring")), (Some(semver::Version::new(0, 9, 2)), None));
    }
}
