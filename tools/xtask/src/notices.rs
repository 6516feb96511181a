//! `cargo xtask notices`: collects the licences of the foreign crates in a binary, as those licences demand.

use crate::install::installed;
use crate::shell::{TaskResult, at, cargo, output, root, run};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The name of the file in each archive, package, image and wheel.
pub(crate) const FILE: &str = "LICENSE-THIRD-PARTY";
/// Where Debian keeps the licence of the C library that a static binary contains.
const MUSL: &str = "/usr/share/doc/musl/copyright";

#[derive(Debug, clap::Args)]
pub(crate) struct Notices {
    /// The folder of the package, such as bindings/python. The file is written into it
    folder: PathBuf,
    /// The cargo features of the package
    #[arg(long, default_value = "")]
    features: String,
}

pub(crate) fn notices(options: &Notices) -> TaskResult {
    let path = root().join(&options.folder).join(FILE);
    let host = output(Command::new("rustc").args(["--print", "host-tuple"]))?;
    std::fs::write(&path, collect(&options.folder, &options.features, host.trim())?).map_err(at(&path))
}

/// Returns the notices for the package in `folder`, as it is built for `target` with only these features.
pub(crate) fn collect(folder: &Path, features: &str, target: &str) -> TaskResult<String> {
    // A debug build needs minutes for a few dozen crates.
    let mut about = Command::new(installed("cargo-about", "0.9.3", "--features=cli")?);
    // Without a network, cargo-about reads only the crates' own files, so the result depends on Cargo.lock alone.
    run(&mut cargo(&["fetch", "--locked"]))?;
    about.args(["generate", "--frozen", "--fail", "--format=json", "--no-default-features"]);
    about.args(["--features", features, "--target", target]).arg("--config").arg(root().join("about.toml"));
    let report = output(about.arg("--manifest-path").arg(root().join(folder).join("Cargo.toml")))?;
    let mut file = text_of(&serde_json::from_str(&report).map_err(|why| format!("the report of cargo-about: {why}"))?)?;
    if target.ends_with("-musl") {
        let licence = std::fs::read_to_string(MUSL).map_err(|why| format!("{MUSL}: {why}; install musl-tools"))?;
        file += &section("The licences of the C library", "musl", &licence);
    }
    Ok(file)
}

fn section(heading: &str, names: &str, body: &str) -> String {
    format!("\n{}\n{heading}, for:\n  {names}\n\n{}\n", "=".repeat(80), body.trim_end())
}

fn items(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// Returns the name and the version of a foreign crate. Our own crates have no source.
fn title(package: &Value) -> Option<String> {
    package["source"].is_string().then(|| format!("{} {}", text(&package["name"]), text(&package["version"])))
}

/// Prints each distinct text once, below the crates to which it applies.
fn text_of(report: &Value) -> TaskResult<String> {
    let mut sections: BTreeMap<(String, String), BTreeSet<String>> = BTreeMap::new();
    let mut add = |heading: &str, body: &str, package: &Value| {
        if let Some(name) = title(package) {
            sections.entry((heading.to_owned(), body.to_owned())).or_default().insert(name);
        }
    };
    for licence in items(&report["licenses"]) {
        for package in items(&licence["used_by"]).map(|user| &user["crate"]) {
            add(text(&licence["name"]), text(&licence["text"]), package);
            // If cargo-about recognizes none of a crate's files, it takes a template that names no copyright holder.
            if licence["source_path"].is_null() {
                files_of(package, "LICEN")?.iter().for_each(|own| add("The crate's own licence file", own, package));
            }
        }
    }
    // The Apache License demands that a crate's `NOTICE` file is passed on, but cargo-about collects only licences.
    for package in items(&report["crates"]).map(|one| &one["package"]) {
        files_of(package, "NOTICE")?.iter().for_each(|notice| add("NOTICE", notice, package));
    }
    let mut file =
        "This program contains the following crates, under the licences and with the notices below.\n".to_owned();
    for ((heading, body), names) in sections {
        file += &section(&heading, &Vec::from_iter(names).join("\n  "), &body);
    }
    Ok(file)
}

/// Reads the files in a crate's top folder whose names begin with `prefix`, in any case.
fn files_of(package: &Value, prefix: &str) -> TaskResult<Vec<String>> {
    let manifest = Path::new(text(&package["manifest_path"]));
    let folder = manifest.parent().unwrap_or(manifest);
    let mut texts = Vec::new();
    for entry in std::fs::read_dir(folder).map_err(at(folder))? {
        let path = entry.map_err(at(folder))?.path();
        let name = path.file_name().unwrap_or_default().to_string_lossy().to_uppercase();
        if path.is_file() && name.starts_with(prefix) {
            texts.push(std::fs::read_to_string(&path).map_err(at(&path))?);
        }
    }
    Ok(texts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn foreign_crates_get_their_licence_and_their_notice_file() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("NOTICE.txt"), "Made by somebody.\n").unwrap();
        let manifest = folder.path().join("Cargo.toml");
        let foreign = json!({ "name": "other", "version": "1.2.3", "source": "registry", "manifest_path": manifest });
        let own = json!({ "name": "dlocks", "version": "0.1.0", "source": null, "manifest_path": manifest });
        let report = json!({
            "licenses": [
                { "name": "A licence", "text": "Its terms.", "used_by": [{ "crate": foreign }, { "crate": own }] },
                { "name": "Ours", "text": "Our terms.", "used_by": [{ "crate": own }] },
            ],
            "crates": [{ "package": foreign }, { "package": own }],
        });
        let file = text_of(&report).unwrap();
        assert!(file.contains("A licence, for:\n  other 1.2.3\n\nIts terms.\n"), "{file}");
        assert!(file.contains("NOTICE, for:\n  other 1.2.3\n\nMade by somebody.\n"), "{file}");
        assert!(!file.contains("dlocks") && !file.contains("Our terms"), "{file}");
    }

    #[test]
    fn crate_whose_licence_file_is_not_recognized_keeps_its_copyright_notice() {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("License_MIT"), "Copyright somebody.\n").unwrap();
        let manifest = folder.path().join("Cargo.toml");
        let foreign = json!({ "name": "other", "version": "1.2.3", "source": "registry", "manifest_path": manifest });
        for (source, is_added) in [(json!(null), true), (json!("License_MIT"), false)] {
            let used_by = json!([{ "crate": foreign }]);
            let licence = json!({ "name": "MIT", "text": "Its terms.", "source_path": source, "used_by": used_by });
            let file = text_of(&json!({ "licenses": [licence] })).unwrap();
            assert_eq!(file.contains("for:\n  other 1.2.3\n\nCopyright somebody.\n"), is_added, "{file}");
        }
    }
}
