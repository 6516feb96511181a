//! Builds the test servers that no package manager has.

use super::go;
use crate::package::target_folder;
use crate::shell::{TaskResult, at, cargo, cargo_for_tests, root, run};
use dlock_fixtures::needed;
use std::path::{Path, PathBuf};
use std::process::Command;

/// How a program is built.
pub(super) struct Build {
    pub(super) program: &'static str,
    /// The tool that builds the program, unless cargo does.
    pub(super) tool: Option<&'static str>,
    /// Builds the program with this name. This is quick if the program is up to date.
    pub(super) run: fn(&str) -> TaskResult,
}

pub(super) const BUILDS: &[Build] = &[
    Build { program: "dynamo-server", tool: None, run: build_rust_server },
    Build { program: "cosmos-server", tool: None, run: build_rust_server },
    Build { program: "nats-server", tool: Some("go"), run: |name| build_go_server(name, ".", name) },
    Build { program: "s3-server", tool: Some("go"), run: build_object_server },
    Build { program: "gcs-server", tool: Some("go"), run: build_object_server },
    Build { program: "azurite-blob", tool: Some("npm"), run: |_| install_azurite() },
    Build { program: "python", tool: Some("python3"), run: |_| install_python_clients() },
];

/// Builds the workspace's programs. The profile and the examples' features are those of the tests, so cargo reuses the
/// dependencies.
pub(crate) fn build_programs() -> TaskResult {
    run(&mut cargo_for_tests(&["build", "--quiet", "--workspace", "--all-features", "--bins", "--examples"]))
}

/// Returns a command that runs a program from [`build_programs`].
pub(crate) fn built_program(name: &str) -> TaskResult<Command> {
    let folder = target_folder()?.join("debug");
    let mut command = Command::new(folder.join(name));
    command.current_dir(root()).env("DLOCK_TEST_FIRESTORE_SERVER", folder.join("firestore-server"));
    Ok(command)
}

/// Builds a Rust test server that is not part of the workspace.
fn build_rust_server(name: &str) -> TaskResult {
    let manifest = format!("testing/fixtures/{name}/Cargo.toml");
    let target = format!("target/{name}");
    run(&mut cargo(&["build", "--quiet", "--locked", "--manifest-path", &manifest, "--target-dir", &target]))
}

fn build_object_server(name: &str) -> TaskResult {
    build_go_server("object-servers", name, name)
}

/// Builds a package of a Go module in `testing/fixtures`, as `target/MODULE/NAME`.
fn build_go_server(module: &str, package: &str, name: &str) -> TaskResult {
    let sources = root().join("testing/fixtures").join(module);
    let files = [sources.join("go.mod"), sources.join(package).join("main.go")];
    let text =
        files.iter().map(|file| std::fs::read_to_string(file).map_err(at(file))).collect::<TaskResult<String>>()?;
    let program = root().join("target").join(module).join(name);
    // Go's own cache may be gone, and the build takes minutes.
    unless_done(&program.with_extension("sources"), &text, || {
        run(go()?
            .args(["build", "-buildvcs=false", "-o"])
            .arg(&program)
            .arg(format!("./{package}"))
            .current_dir(&sources))
    })
}

/// Builds a recent etcd server, and returns its path. The versions that Linux distributions ship can lose leases
/// (etcd-io/etcd#15247).
pub(crate) fn build_etcd_server() -> TaskResult<PathBuf> {
    build_go_server("etcd-server", ".", "etcd")?;
    Ok(root().join("target/etcd-server/etcd"))
}

/// Downloads a current ZooKeeper server with Maven, and returns its class path.
pub(crate) fn install_zookeeper_server() -> TaskResult<PathBuf> {
    const COPY: &str = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies";
    let project = root().join("testing/fixtures/zookeeper-server/pom.xml");
    let text = std::fs::read_to_string(&project).map_err(at(&project))?;
    let folder = root().join("target/versions/zookeeper");
    unless_done(&folder.join("installed"), &text, || {
        super::provide_all(&["mvn"])?;
        // The jars of an earlier version must not stay in the class path.
        if folder.exists() {
            std::fs::remove_dir_all(&folder).map_err(at(&folder))?;
        }
        let mut maven = Command::new(needed("mvn"));
        maven.args(["--quiet", "--batch-mode", COPY, "--file"]).arg(&project);
        run(maven.arg(format!("-DoutputDirectory={}", folder.display())))
    })?;
    Ok(folder.join("*"))
}

fn install_azurite() -> TaskResult {
    const PACKAGE: &str = "azurite@3.35.0";
    let folder = root().join("target/azurite");
    unless_done(&folder.join("installed"), PACKAGE, || {
        std::fs::create_dir_all(&folder).map_err(at(&folder))?;
        let npm = PathBuf::from(needed("npm"));
        let mut install = Command::new(&npm);
        install.env("PATH", crate::shell::path_with(npm.parent()));
        run(install
            .args(["install", "--silent", "--no-audit", "--no-fund", "--prefix", ".", PACKAGE])
            .current_dir(&folder))
    })
}

fn install_python_clients() -> TaskResult {
    const PACKAGES: &[&str] = &["redis==6.4.0", "kazoo==2.10.0"];
    let folder = root().join("target/python");
    unless_done(&folder.join("installed"), &PACKAGES.join(" "), || {
        let python = folder.join("bin/python");
        if !python.exists() {
            run(Command::new("python3").args(["-m", "venv"]).arg(&folder))?;
        }
        let install = ["-m", "pip", "install", "--quiet", "--disable-pip-version-check"];
        run(Command::new(python).args(install).args(PACKAGES))
    })
}

/// Calls `work`, unless the file `stamp` shows that it has succeeded for the same `input`.
fn unless_done(stamp: &Path, input: &str, work: impl FnOnce() -> TaskResult) -> TaskResult {
    if std::fs::read_to_string(stamp).is_ok_and(|done| done == input) {
        return Ok(());
    }
    work()?;
    std::fs::write(stamp, input).map_err(at(stamp))
}
