//! Lists the Rust API of a workspace with rustdoc and cargo-public-api, and adds its features and foreign crates.

use super::Break;
use super::listing::Listing;
use crate::install::provide_all;
use crate::last_release::{LastRelease, write_script};
use crate::package::{Package, build_folder, metadata, published_in, target_folder};
use crate::shell::{TaskResult, at, cargo, output, root, run};
use crate::tools::cargo_public_api;
use std::path::Path;
use std::process::Command;

/// With an example, the dependencies have the same features as for clippy, so cargo does not check them again.
const DOC: &[&str] =
    &["doc", "--quiet", "--locked", "--workspace", "--no-deps", "--all-features", "--lib", "--example=quickstart"];

/// The support crates are no API, except for these types, which other crates export.
const EXPORTED: &[(&str, &[&str])] =
    &[("dlock-http", &["AccessToken"]), ("dlock-sql-fence", &["Admission", "SqlFence"])];

pub(super) fn breaks(release: &LastRelease) -> TaskResult<Vec<Break>> {
    provide_all(&["protoc"])?;
    let build = build_folder()?.join("lints");
    let is_documented = release.folder.join("documented");
    if !is_documented.exists() {
        document(release.cargo(DOC, &build), release)?;
        std::fs::write(&is_documented, "").map_err(at(&is_documented))?;
    }
    let folder = target_folder()?.join("api");
    let mut doc = cargo(DOC);
    doc.env("CARGO_TARGET_DIR", &folder).env("CARGO_BUILD_BUILD_DIR", &build);
    document(doc, release)?;
    Ok(list(&release.sources, &release.folder)?.breaks_in(&list(&root(), &folder)?))
}

/// Runs `cargo doc`, so that it writes JSON.
fn document(mut doc: Command, release: &LastRelease) -> TaskResult {
    // JSON is an unstable option. If cargo had this variable too, it would compile many dependencies again.
    let rustdoc = release.folder.join("rustdoc");
    write_script(&rustdoc, "RUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"")?;
    run(doc.env("RUSTDOC", rustdoc).env("RUSTDOCFLAGS", "-Zunstable-options --output-format=json --cap-lints=allow"))
}

/// `target` is the folder in which [`document`] has written the JSON of this workspace.
fn list(workspace: &Path, target: &Path) -> TaskResult<Listing> {
    let manifest = workspace.join("Cargo.toml");
    let packages = published_in(&metadata(&["--no-deps", "--manifest-path", &manifest.to_string_lossy()])?);
    let mut listing = Listing::default();
    for package in &packages {
        let exported = EXPORTED.iter().find(|(name, _)| *name == package.name).map(|(_, types)| *types);
        let is_support = package.folder().parent().is_some_and(|parent| parent.ends_with("support"));
        if is_support && exported.is_none() {
            continue;
        }
        let json = target.join("doc").join(package.name.replace('-', "_")).with_extension("json");
        let mut tool = cargo_public_api()?;
        // The manual refers to parameters by their names.
        tool.args(["--omit=blanket-impls", "--include=function-parameter-names", "--color=never"]);
        let text = output(tool.arg("--rustdoc-json").arg(json))?;
        let is_api = |line: &&str| exported.is_none_or(|types| types.iter().any(|name| line.contains(name)));
        text.lines().filter(is_api).for_each(|line| listing.add_item(line));
        if !is_support {
            add_manifest(&mut listing, package, &text);
        }
    }
    listing.expand_globs();
    Ok(listing)
}

/// Adds the package's features, and the versions of the foreign crates whose types its API has.
fn add_manifest(listing: &mut Listing, package: &Package, api: &str) {
    let features = package.manifest["features"].as_object().into_iter().flat_map(|features| features.keys());
    for feature in features.filter(|feature| !feature.starts_with('_')) {
        listing.add(feature, format!("the feature {}/{feature}", package.name));
    }
    for dependency in package.dependencies().filter(|one| one["kind"].is_null() && one["path"].is_null()) {
        let name = dependency["name"].as_str().unwrap_or_default();
        let requirement = dependency["req"].as_str().and_then(|text| semver::VersionReq::parse(text).ok());
        let Some(least) = requirement.and_then(|requirement| requirement.comparators.into_iter().next()) else {
            continue;
        };
        let path = format!("{}::", name.replace('-', "_"));
        if api.split(|c: char| !c.is_alphanumeric() && !"_:".contains(c)).any(|word| word.starts_with(&path)) {
            let series = match least.major {
                0 => format!("0.{}", least.minor.unwrap_or_default()),
                major => major.to_string(),
            };
            listing.add(name, format!("the types of {name} {series} in {}", package.name));
        }
    }
}
