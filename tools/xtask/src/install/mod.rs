//! Installs the programs that tests and checks need. [`dlock_fixtures::program`] finds them afterwards.

mod build;

pub(crate) use build::{build_etcd_server, build_programs, built_program, install_zookeeper_server};

use crate::shell::{TaskResult, cargo, interrupted, is_ci, root, run, succeeds};
use dlock_fixtures::{Store, program};
use std::io::{IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::process::Command;

/// A program that a package manager installs.
struct Packaged {
    program: &'static str,
    debian: &'static [&'static str],
    /// The package on conda-forge, which needs no root. It is installed if Debian's is not.
    conda: Option<&'static str>,
}

const fn packaged(program: &'static str, debian: &'static [&'static str], conda: Option<&'static str>) -> Packaged {
    Packaged { program, debian, conda }
}

const PACKAGED: &[Packaged] = &[
    packaged("redis-server", &["redis-server"], Some("redis-server=8.8.0")),
    packaged("redis-cli", &["redis-tools"], Some("redis-server=8.8.0")),
    packaged("postgres", &["postgresql"], Some("postgresql=18.6")),
    packaged("pgbouncer", &["pgbouncer"], None),
    packaged("mariadbd", &["mariadb-server"], None),
    packaged("libgalera_smm.so", &["galera-4"], None),
    packaged("lua5.4", &["lua5.4"], None),
    packaged("cjson.so", &["lua-cjson"], None),
    packaged("nft", &["nftables"], None),
    packaged("ip", &["iproute2"], None),
    packaged("su", &["util-linux"], None),
    packaged("runuser", &["util-linux"], None),
    packaged("sudo", &["sudo"], None),
    packaged("script", &["bsdutils"], None),
    packaged("ssh", &["openssh-client"], None),
    packaged("ssh-keygen", &["openssh-client"], None),
    packaged("sshd", &["openssh-server"], None),
    packaged("git", &["git"], None),
    packaged("etcd", &["etcd-server"], Some("etcd=3.4.16")),
    packaged("etcdctl", &["etcd-client"], Some("etcd=3.4.16")),
    packaged("strace", &["strace"], None),
    packaged("protoc", &["protobuf-compiler", "libprotobuf-dev"], Some("libprotobuf")),
    packaged("zookeeper.jar", &["zookeeper"], None),
    packaged("java", &["default-jre-headless"], None),
    packaged("mvn", &["maven"], None),
    packaged("libfaketimeMT.so.1", &["faketime"], None),
    packaged("openssl", &["openssl"], Some("openssl")),
    packaged("python3", &["python3-venv"], None),
    packaged("node", &["nodejs"], Some("nodejs=20")),
    packaged("npm", &["npm"], Some("nodejs=20")),
    packaged("valkey-server", &[], Some("valkey-server=9.1.0")),
    packaged("prometheus", &["prometheus"], None),
    packaged("promtool", &["prometheus"], None),
    packaged("consul", &[], Some("consul=1.7.3")),
    packaged("minio", &[], Some("minio-server=2025.01.20.14.49.07")),
    packaged("mongod", &[], Some("mongodb=8.0.23")),
    packaged("mongos", &[], Some("mongodb=8.0.23")),
    packaged("kube-apiserver", &[], Some("kubernetes-server=1.34.3")),
    packaged("kubectl", &[], Some("kubernetes-client=1.34.3")),
    // Debian's version is too old.
    packaged("go", &[], Some(GO)),
];

/// The programs under which the tests of the command run their jobs.
pub(crate) const WRAPPERS: &[&str] = &["su", "runuser", "sudo", "script"];
/// The programs whose helpers the command must recognize. Only the full level needs them.
pub(crate) const WITH_HELPERS: &[&str] = &["ssh", "ssh-keygen", "sshd", "git"];

const GO: &str = "go-nocgo=1.26";
const GET_MICROMAMBA: &str = "install micromamba (https://mamba.readthedocs.io), which needs no root";

#[derive(Debug, clap::Args)]
pub(crate) struct Install {
    /// Install system packages without asking
    #[arg(short, long)]
    yes: bool,
}

/// `cargo xtask install`: installs and builds the servers of all stores.
pub(crate) fn install(options: &Install) -> TaskResult {
    let programs = [&programs_of(Store::each())[..], WRAPPERS].concat();
    let missing = provide(&programs, options.yes)?;
    require(&missing)?;
    build_programs()
}

/// Returns the programs that the tests of these stores start.
pub(crate) fn programs_of<'a>(stores: impl IntoIterator<Item = &'a Store>) -> Vec<&'static str> {
    stores.into_iter().flat_map(|store| store.programs.iter().chain(store.tools)).copied().collect()
}

/// Installs and builds as many of these programs as this user can. Returns the programs that are still missing.
pub(crate) fn provide(programs: &[&'static str], has_agreed: bool) -> TaskResult<Vec<&'static str>> {
    provide_with(programs, has_agreed || is_ci())
}

/// Like [`provide`], but fails if a program is still missing.
pub(crate) fn provide_all(programs: &[&'static str]) -> TaskResult {
    require(&provide(programs, false)?)
}

fn require(missing: &[&str]) -> TaskResult {
    if missing.is_empty() {
        return Ok(());
    }
    Err(format!("these programs are missing: {}\n{}", missing.join(", "), advice(missing)))
}

fn provide_with(programs: &[&'static str], is_allowed: bool) -> TaskResult<Vec<&'static str>> {
    let builds: Vec<_> = build::BUILDS.iter().filter(|build| programs.contains(&build.program)).collect();
    let is_needed = |name| programs.contains(&name) || builds.iter().any(|build| build.tool == Some(name));
    let missing = || PACKAGED.iter().filter(|packaged| is_needed(packaged.program) && !is_installed(packaged.program));
    let debian: Vec<_> = missing().flat_map(|packaged| packaged.debian).copied().collect();
    report(install_with_apt(&debian, is_allowed));
    if has_micromamba() {
        missing().filter_map(|packaged| packaged.conda).for_each(|package| report(conda(package).map(drop)));
    }
    // A single build doesn't keep all CPUs busy while it downloads or links.
    std::thread::scope(|scope| {
        for tool in
            [None, Some("go"), Some("npm"), Some("python3")].into_iter().filter(|tool| tool.is_none_or(is_installed))
        {
            let builds = builds.iter().filter(move |build| build.tool == tool);
            scope.spawn(move || builds.for_each(|build| report((build.run)(build.program))));
        }
    });
    if interrupted() {
        return Err("interrupted".to_owned());
    }
    let mut missing: Vec<_> = programs.iter().copied().filter(|name| !is_installed(name)).collect();
    missing.sort_unstable();
    missing.dedup();
    Ok(missing)
}

/// Prints an error. The program then counts as missing, and the tests that don't need it still run.
fn report(result: TaskResult) {
    if let Err(why) = result {
        eprintln!("xtask: {why}");
    }
}

fn is_installed(name: &str) -> bool {
    match name {
        // The workspace's own build includes this server.
        "firestore-server" => true,
        "python" => std::env::var_os("DLOCK_TEST_PYTHON").is_some() || root().join("target/python/installed").exists(),
        "python3" => succeeds(Command::new(name).args(["-c", "import venv, ensurepip"])),
        "protoc" => program(name).is_some_and(|path| has_well_known_types(&path)),
        "go" => go().is_ok(),
        _ => program(name).is_some(),
    }
}

fn has_well_known_types(protoc: &Path) -> bool {
    succeeds(Command::new(protoc).args(["--descriptor_set_out=/dev/null", "google/protobuf/descriptor.proto"]))
}

fn has_micromamba() -> bool {
    program("micromamba").is_some()
}

fn can_use_apt() -> bool {
    program("apt-get").is_some() && (rustix::process::getuid().is_root() || program("sudo").is_some())
}

/// Returns what a user must do to get these programs.
pub(crate) fn advice(missing: &[&str]) -> String {
    let tools = build::BUILDS.iter().filter(|build| missing.contains(&build.program)).filter_map(|build| build.tool);
    let names: Vec<_> = missing.iter().copied().chain(tools.filter(|tool| !is_installed(tool))).collect();
    let packages: Vec<_> = PACKAGED.iter().filter(|packaged| names.contains(&packaged.program)).collect();
    let has_apt = can_use_apt();
    let mut steps = Vec::new();
    if !has_micromamba() && packages.iter().any(|one| one.conda.is_some() && (one.debian.is_empty() || !has_apt)) {
        steps.push(GET_MICROMAMBA.to_owned());
    }
    let of_system: Vec<_> =
        packages.iter().filter(|one| one.conda.is_none()).flat_map(|one| one.debian).copied().collect();
    if !has_apt && !of_system.is_empty() {
        steps.push(format!("have root install the packages that Debian calls {}", of_system.join(", ")));
    }
    steps.push("run: cargo xtask install --yes".to_owned());
    format!("To add them, {}", steps.join(", and then "))
}

/// Installs Debian packages, if the user agrees.
fn install_with_apt(packages: &[&str], is_allowed: bool) -> TaskResult {
    let is_root = rustix::process::getuid().is_root();
    if packages.is_empty() || !can_use_apt() {
        return Ok(());
    }
    let question = format!(
        "Install these Debian packages as root? Debian may start some of them as system services.\n  {}\n[y/N] ",
        packages.join(" ")
    );
    if !is_allowed && !agrees(&question) {
        return Ok(());
    }
    let apt_get = |arguments: &[&str]| {
        let mut command = Command::new(if is_root { "env" } else { "sudo" });
        if !is_root {
            command.args((!std::io::stdin().is_terminal()).then_some("--non-interactive")).arg("env");
        }
        run(command.args(["DEBIAN_FRONTEND=noninteractive", "apt-get"]).args(arguments))
    };
    apt_get(&["update"])?;
    apt_get(&[&["install", "-y", "--no-install-recommends"], packages].concat())
}

/// Asks the user a question. Without a terminal, the answer is no.
fn agrees(question: &str) -> bool {
    if !std::io::stdin().is_terminal() || !std::io::stdout().is_terminal() {
        return false;
    }
    print!("{question}");
    let mut answer = String::new();
    let is_read = std::io::stdout().flush().is_ok() && std::io::stdin().read_line(&mut answer).is_ok();
    is_read && !interrupted() && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
}

/// Returns the path of a cargo tool, and compiles the tool with this option of cargo if it is missing.
pub(crate) fn installed(tool: &str, version: &str, option: &str) -> TaskResult<PathBuf> {
    let tools = root().join("target/tools");
    let program = tools.join("bin").join(tool);
    if !program.exists() {
        let mut install = cargo(&["install", "--locked", option, tool, "--version", version, "--root"]);
        // Link-time optimization would take longer than the tool ever runs.
        run(install.arg(tools).env("CARGO_PROFILE_RELEASE_LTO", "off"))?;
    }
    Ok(program)
}

/// Returns the path of a tool whose conda-forge package has the same name, and installs the tool if it is missing.
pub(crate) fn conda_tool(name: &str) -> TaskResult<PathBuf> {
    program(name).map_or_else(|| Ok(conda(name)?.join(name)), Ok)
}

/// Installs a package from conda-forge where [`program`] finds it. Returns the folder that contains its programs.
fn conda(package: &str) -> TaskResult<PathBuf> {
    conda_in(&root().join("target/conda"), &[package])
}

/// Installs packages from conda-forge into a subfolder of `parent`, if needed. Returns the folder that contains their
/// programs.
pub(crate) fn conda_in(parent: &Path, packages: &[&str]) -> TaskResult<PathBuf> {
    let folder = parent.join(packages[0].replace('=', "-"));
    if !folder.join("conda-meta/history").exists() {
        let micromamba =
            program("micromamba").ok_or_else(|| format!("{} is missing; {GET_MICROMAMBA}", packages[0]))?;
        let mut create = Command::new(micromamba);
        run(create
            .args(["create", "--yes", "--quiet", "--channel", "conda-forge", "--prefix"])
            .arg(&folder)
            .args(packages))?;
    }
    Ok(folder.join("bin"))
}

/// Returns a command that runs Go. Since version 1.21, Go downloads a newer version of itself if a module needs one.
pub(crate) fn go() -> TaskResult<Command> {
    let of_conda = root().join("target/conda").join(GO.replace('=', "-")).join("bin/go");
    let is_recent = |path: &PathBuf| {
        let toolchain = Command::new(path).args(["env", "GOTOOLCHAIN"]).output();
        toolchain.is_ok_and(|output| !output.stdout.trim_ascii().is_empty())
    };
    let path = [Some(of_conda), program("go")].into_iter().flatten().find(is_recent);
    let mut go = Command::new(path.ok_or("Go 1.21 or newer is missing; run `cargo xtask install`")?);
    go.env("CGO_ENABLED", "0");
    Ok(go)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_program_of_a_store_can_be_installed() {
        for name in programs_of(dlock_fixtures::STORES).into_iter().filter(|name| *name != "firestore-server") {
            let is_built = build::BUILDS.iter().any(|build| build.program == name);
            assert!(is_built || PACKAGED.iter().any(|packaged| packaged.program == name), "{name}");
        }
    }
}
