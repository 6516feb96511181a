//! Builds the Debian package.

use super::{VERSION, create_parent, write};
use crate::shell::{TaskResult, output, run};
use std::path::Path;
use std::process::Command;

/// Packs the files below `prefix` into a package in `folder`, and returns the package's file name. `tree` is a scratch
/// folder.
pub(super) fn build(prefix: &Path, tree: &Path, folder: &Path) -> TaskResult<String> {
    let usr = tree.join("usr");
    create_parent(&usr)?;
    run(Command::new("cp").arg("--recursive").arg(prefix).arg(&usr))?;
    let architecture = output(Command::new("dpkg").arg("--print-architecture"))?;
    let architecture = architecture.trim();
    let size = output(Command::new("du").args(["--summarize", "--block-size=1K"]).arg(&usr))?;
    let size = size.split_whitespace().next().unwrap_or("0");
    // For dpkg, `1.0.0~rc.1` is older than `1.0.0`, and `1.0.0-rc.1` is newer.
    let version = VERSION.replacen('-', "~", 1);
    let maintainer = std::env::var("DEBEMAIL").unwrap_or_else(|_| "The dlock project".to_owned());
    let control = format!(
        "\
Package: dlock
Version: {version}
Architecture: {architecture}
Maintainer: {maintainer}
Installed-Size: {size}
Recommends: ca-certificates
Section: admin
Priority: optional
Description: run a command under a distributed lock
 dlock works like flock, but across machines. It keeps its locks in a store
 that you already run, and ends the command if the lock is lost.
"
    );
    write(&tree.join("DEBIAN/control"), &control)?;
    // The modes must not depend on the builder's umask.
    run(Command::new("chmod").args(["--recursive", "u=rwX,go=rX"]).arg(tree))?;
    let name = format!("dlock_{VERSION}_{architecture}.deb");
    run(Command::new("dpkg-deb").args(["--root-owner-group", "-Zgzip", "--build"]).arg(tree).arg(folder.join(&name)))?;
    Ok(name)
}
