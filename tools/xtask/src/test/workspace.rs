//! Selects the packages and features to test, and builds their test programs.

use super::Test;
use crate::package::metadata;
use crate::shell::{TaskResult, cargo_for_tests, output};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The packages of the workspace, as `cargo metadata` describes them.
pub(super) struct Workspace {
    packages: Vec<Value>,
    /// The packages that `-p` names.
    named: Vec<String>,
    /// The packages and programs that `--exclude` names.
    excluded: Vec<String>,
}

/// The arguments that tell cargo which packages and features to build.
pub(super) struct Selection {
    arguments: Vec<String>,
    packages: Vec<Value>,
    has_firestore: bool,
    /// The packages that can't be built without `protoc`.
    pub(super) left_out: Vec<String>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Test,
    Example,
}

/// A program that cargo has built.
pub(super) struct Built {
    /// Such as `dlock-redis/conformance`, `dlock-core/unit` or `dlocks/example/leader`.
    pub(super) name: String,
    pub(super) kind: Kind,
    pub(super) path: PathBuf,
    /// The folder of the package.
    pub(super) folder: PathBuf,
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

/// The crates whose build needs `protoc`.
const NEED_PROTOC: [&str; 2] = ["dlock-etcd", "etcd-client"];

impl Workspace {
    pub(super) fn read(options: &Test) -> TaskResult<Self> {
        let packages: Vec<_> = items(&metadata(&["--no-deps"])?["packages"]).cloned().collect();
        let names: Vec<_> = packages.iter().map(|package| text(&package["name"])).collect();
        let excluded = options.exclude.iter().filter_map(|name| name.split('/').next());
        if let Some(unknown) =
            options.package.iter().map(String::as_str).chain(excluded).find(|name| !names.contains(name))
        {
            return Err(format!("unknown package {unknown:?}; choose from {}", names.join(", ")));
        }
        Ok(Self { packages, named: options.package.clone(), excluded: options.exclude.clone() })
    }

    fn wanted(&self) -> impl Iterator<Item = &Value> {
        let is_in = |names: &[String], package: &Value| names.iter().any(|name| package["name"] == **name);
        let named = self.packages.iter().filter(move |package| self.named.is_empty() || is_in(&self.named, package));
        named.filter(move |package| !is_in(&self.excluded, package))
    }

    pub(super) fn needs_protoc(&self) -> bool {
        let has_such_feature = |package| features(package).any(|feature| self.feature_needs_protoc(package, feature));
        self.wanted().any(|package| self.always_needs_protoc(package) || has_such_feature(package))
    }

    fn always_needs_protoc(&self, package: &Value) -> bool {
        let mut required = items(&package["dependencies"]).filter(|dependency| dependency["optional"] == false);
        required.any(|dependency| self.dependency_needs_protoc(dependency))
    }

    fn dependency_needs_protoc(&self, dependency: &Value) -> bool {
        let name = text(&dependency["name"]);
        NEED_PROTOC.contains(&name)
            || items(&dependency["features"]).any(|feature| self.needs_protoc_for(name, text(feature)))
    }

    fn needs_protoc_for(&self, package: &str, feature: &str) -> bool {
        let package = self.packages.iter().find(|candidate| candidate["name"] == package);
        package.is_some_and(|package| self.feature_needs_protoc(package, feature))
    }

    fn feature_needs_protoc(&self, package: &Value, feature: &str) -> bool {
        items(&package["features"][feature]).map(text).any(|enabled| {
            match (enabled.strip_prefix("dep:"), enabled.split_once('/')) {
                (Some(name), _) => {
                    items(&package["dependencies"]).any(|one| one["name"] == name && self.dependency_needs_protoc(one))
                }
                (None, Some((name, feature))) => NEED_PROTOC.contains(&name) || self.needs_protoc_for(name, feature),
                (None, None) => self.feature_needs_protoc(package, enabled),
            }
        })
    }

    /// Selects the wanted packages with all features. Without `protoc`, leaves out the packages and features that need
    /// it.
    pub(super) fn select(&self, has_protoc: bool, has_firestore: bool) -> Selection {
        let (packages, left_out): (Vec<_>, Vec<_>) =
            self.wanted().cloned().partition(|package| has_protoc || !self.always_needs_protoc(package));
        let mut arguments: Vec<_> =
            packages.iter().map(|package| format!("--package={}", text(&package["name"]))).collect();
        arguments.extend(has_firestore.then(|| "--package=firestore-server".to_owned()));
        if has_protoc {
            arguments.push("--all-features".to_owned());
        } else {
            for package in &packages {
                let possible = features(package).filter(|feature| !self.feature_needs_protoc(package, feature));
                arguments.extend(possible.map(|feature| format!("--features={}/{feature}", text(&package["name"]))));
            }
        }
        let left_out = left_out.iter().map(|package| text(&package["name"]).to_owned()).collect();
        Selection { arguments, packages, has_firestore, left_out }
    }
}

fn features(package: &Value) -> impl Iterator<Item = &str> {
    package["features"].as_object().into_iter().flat_map(|features| features.keys().map(String::as_str))
}

fn program_name(package: &Value, target: &Value) -> String {
    let package = text(&package["name"]);
    let name = text(&target["name"]);
    match text(&target["kind"][0]) {
        "test" => format!("{package}/{name}"),
        "example" => format!("{package}/example/{name}"),
        "bin" => format!("{package}/unit-{name}"),
        _ => format!("{package}/unit"),
    }
}

impl Selection {
    /// Builds the selected test programs and examples with one call of cargo, which compiles each dependency once.
    pub(super) fn build(&self, options: &Test) -> TaskResult<Vec<Built>> {
        if self.packages.is_empty() {
            return Ok(Vec::new());
        }
        let mut targets = Vec::new();
        for package in &self.packages {
            for target in items(&package["targets"]) {
                let name = program_name(package, target);
                if options.selects(&name) || options.names.iter().any(|longer| longer.starts_with(&name)) {
                    targets.push(match text(&target["kind"][0]) {
                        "test" if !options.names.is_empty() => format!("--test={}", text(&target["name"])),
                        "example" => "--examples".to_owned(),
                        _ => "--tests".to_owned(),
                    });
                }
            }
        }
        targets.extend(self.has_firestore.then(|| "--bin=firestore-server".to_owned()));
        // At the full level, the fleets in `dlocks/patterns` load the Python module.
        if options.python || options.full {
            targets.extend(["--lib", "--bins"].map(str::to_owned));
        }
        targets.sort();
        targets.dedup();
        if targets.is_empty() {
            return Ok(Vec::new());
        }
        let mut build = cargo_for_tests(&["build", "--message-format=json-render-diagnostics"]);
        let messages = output(build.args(&self.arguments).args(targets))?;
        let messages = messages.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        let mut built: Vec<_> = messages.filter_map(|message| self.built(&message)).collect();
        built.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(built)
    }

    fn built(&self, message: &Value) -> Option<Built> {
        let package = self.packages.iter().find(|package| package["id"] == message["package_id"])?;
        let kind = match (message["profile"]["test"] == true, text(&message["target"]["kind"][0])) {
            (true, _) => Kind::Test,
            (false, "example") => Kind::Example,
            _ => return None,
        };
        Some(Built {
            name: program_name(package, &message["target"]),
            kind,
            path: message["executable"].as_str()?.into(),
            folder: Path::new(text(&package["manifest_path"])).parent()?.to_owned(),
        })
    }

    /// Returns the command that runs the doctests, unless no selected package has a library.
    pub(super) fn doctests(&self) -> Option<Command> {
        let mut targets = self.packages.iter().flat_map(|package| items(&package["targets"]));
        let mut command = cargo_for_tests(&["test", "--doc", "--no-fail-fast"]);
        command.args(&self.arguments);
        targets.any(|target| target["doctest"] == true).then_some(command)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shell::cargo;

    #[test]
    fn each_row_of_the_weights_names_a_program() {
        let metadata = metadata(&["--no-deps"]).unwrap();
        let mut programs = vec!["doctests".to_owned(), "dlock-python/check".to_owned()];
        for package in items(&metadata["packages"]) {
            programs.extend(items(&package["targets"]).map(|target| program_name(package, target)));
        }
        for (row, _) in crate::test::weight::table() {
            // A row may also name a whole package, one part of a program, or its run on another server version.
            let is_named = |program: &String| {
                program.starts_with(row) || row.strip_prefix(program).is_some_and(|rest| rest.starts_with(['/', '@']))
            };
            assert!(programs.iter().any(is_named), "weights.txt has a row for {row}, but there is no such program");
        }
    }

    #[test]
    fn only_what_contains_the_etcd_client_needs_protoc() {
        let packages: Vec<_> = items(&metadata(&["--no-deps"]).unwrap()["packages"]).cloned().collect();
        let of = |named: &[&str]| Workspace {
            packages: packages.clone(),
            named: named.iter().map(|name| (*name).into()).collect(),
            excluded: Vec::new(),
        };
        assert!(of(&["dlock-cli"]).needs_protoc() && !of(&["dlock-redis"]).needs_protoc());
        let selection = of(&[]).select(false, true);
        assert!(selection.left_out.contains(&"dlock-etcd".to_owned()));
        assert!(selection.arguments.contains(&"--features=dlock-cli/redis".to_owned()));
        let tree = output(cargo(&["tree", "--prefix", "none"]).args(&selection.arguments)).unwrap();
        assert!(tree.contains("dlock-sql ") && !tree.contains("etcd-client "), "{tree}");
    }
}
