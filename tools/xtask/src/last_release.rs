//! The last release, with which `cargo xtask api`, `old-manual` and `compat` compare the checkout.

use crate::package::target_folder;
use crate::shell::{TaskResult, at, cargo, root, run};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The commit or the tag of the last release.
pub(crate) const COMMIT: &str = "5c89097e";

/// The unpacked files of the last release.
pub(crate) struct LastRelease {
    /// Has the sources, and all that tasks build from them.
    pub(crate) folder: PathBuf,
    pub(crate) sources: PathBuf,
}

impl LastRelease {
    /// Takes the files from git's history, unless an earlier call has done so.
    pub(crate) fn unpack() -> TaskResult<Self> {
        let folder = target_folder()?.join("last-release").join(COMMIT);
        let sources = folder.join("sources");
        let release = Self { folder, sources };
        // The wrapper is written last.
        let wrapper = release.wrapper();
        if !wrapper.exists() {
            let archive = release.folder.join("sources.tar");
            std::fs::create_dir_all(&release.sources).map_err(at(&release.sources))?;
            run(Command::new("git").args(["archive", "--output"]).arg(&archive).arg(COMMIT).current_dir(root()))
                .map_err(|why| format!("{why}; if the clone lacks the last release, run `git fetch --unshallow`"))?;
            run(Command::new("tar").arg("-xf").arg(&archive).arg("-C").arg(&release.sources))?;
            write_script(&wrapper, "exec \"$@\"")?;
        }
        Ok(release)
    }

    /// Returns a cargo command for the release's workspace. It reuses the dependencies in `build_folder`, and writes
    /// its results to [`folder`](Self::folder).
    pub(crate) fn cargo(&self, arguments: &[&str], build_folder: &Path) -> Command {
        let mut command = cargo(arguments);
        command.current_dir(&self.sources);
        command.env("CARGO_TARGET_DIR", &self.folder).env("CARGO_BUILD_BUILD_DIR", build_folder);
        // Cargo keeps a workspace's own crates apart for each wrapper. Without one, it would take the checkout's crates
        // for the release's.
        command.env("RUSTC_WORKSPACE_WRAPPER", self.wrapper());
        command
    }

    fn wrapper(&self) -> PathBuf {
        self.folder.join("rustc-wrapper")
    }
}

/// Writes a shell script with one command.
pub(crate) fn write_script(path: &Path, command: &str) -> TaskResult {
    std::fs::write(path, format!("#!/bin/sh\n{command}\n")).map_err(at(path))?;
    std::fs::set_permissions(path, PermissionsExt::from_mode(0o755)).map_err(at(path))
}
