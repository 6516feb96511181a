//! The standard tools that the checks run. Each function returns a command, and installs its tool if it is missing.

use crate::install::{conda_in, installed, provide_all};
use crate::shell::{TaskResult, at, root, run};
use std::path::PathBuf;
use std::process::Command;

/// Checks links.
pub(crate) fn lychee() -> TaskResult<Command> {
    Ok(Command::new(conda_in(&root().join("target/conda"), &["lychee=0.23.0"])?.join("lychee")))
}

/// Checks Markdown, with the rules in `.rumdl.toml`.
pub(crate) fn rumdl() -> TaskResult<Command> {
    Ok(Command::new(from_pypi("rumdl", "0.3.5")?.join("rumdl")))
}

/// A Python that has griffe, which compares the APIs of Python packages.
pub(crate) fn python_with_griffe() -> TaskResult<Command> {
    Ok(Command::new(from_pypi("griffe", "2.5.0")?.join("python")))
}

/// Lists the API of a Rust crate. Each version reads the JSON of only some versions of rustdoc, and this one reads
/// that of Rust 1.95.
pub(crate) fn cargo_public_api() -> TaskResult<Command> {
    Ok(Command::new(installed("cargo-public-api", "0.52.0", "--debug")?))
}

/// Installs a package with a program of the same name into an environment of its own. Returns the folder of programs.
fn from_pypi(package: &str, version: &str) -> TaskResult<PathBuf> {
    let environment = root().join("target/tools").join(format!("{package}-{version}"));
    let programs = environment.join("bin");
    if !programs.join(package).exists() {
        provide_all(&["python3"])?;
        std::fs::create_dir_all(&environment).map_err(at(&environment))?;
        run(Command::new("python3").args(["-m", "venv"]).arg(&environment))?;
        let install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
        run(Command::new(programs.join("python")).args(install).arg(format!("{package}=={version}")))?;
    }
    Ok(programs)
}
