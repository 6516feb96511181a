//! Builds the benchmark programs for lock libraries that can't be a part of the comparison's own program.

use crate::install::{go, venv};
use crate::shell::{TaskResult, at, cargo, root, run};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The command that starts a program, or an error if the program could not be built.
type PeerProgram = TaskResult<Vec<String>>;

const SOURCES: &str = "tools/bench/compare/peers";

pub(super) fn build_go(folder: &Path, stores: &[&str]) -> PeerProgram {
    let program = folder.join("go-peer").display().to_string();
    let tags = if stores.contains(&"kubernetes") { "kubernetes" } else { "" };
    run(go()?.args(["build", "-tags", tags, "-o", &program, "."]).current_dir(root().join(SOURCES).join("go")))?;
    Ok(vec![program])
}

pub(super) fn build_java(folder: &Path) -> PeerProgram {
    let mut maven = Command::new("mvn");
    maven.args(["-q", "-B", "-f"]).arg(root().join(SOURCES).join("java/pom.xml")).arg("package");
    run(maven.arg(format!("-Dout={}", folder.display())))?;
    Ok(vec!["java".to_owned(), "-jar".to_owned(), folder.join("java-peer.jar").display().to_string()])
}

/// Builds the benchmark programs for other lock libraries, and lists them in `peers.json`. Returns the folder.
pub(super) fn build_peers(folder: &Path, stores: &[&str]) -> TaskResult<PathBuf> {
    std::fs::create_dir_all(folder).map_err(at(folder))?;
    let sources = root().join(SOURCES);
    let text = |path: PathBuf| path.display().to_string();
    let build_for = |stores_of_program: &[&str], build: &dyn Fn() -> PeerProgram| {
        let is_needed = stores.iter().any(|store| stores_of_program.contains(store));
        if is_needed { build() } else { Err("its store is not measured".to_owned()) }
    };
    let python = build_for(&["redis", "zookeeper"], &|| {
        let requirements = text(sources.join("python/requirements.txt"));
        let environment = venv(&folder.join("python"), &["--requirement", &requirements])?;
        Ok(vec![text(environment.join("bin/python")), text(sources.join("python/peer.py"))])
    });
    let go = build_for(&["redis", "etcd", "consul", "kubernetes"], &|| build_go(folder, stores));
    let java = build_for(&["redis", "zookeeper"], &|| build_java(folder));
    let rust = build_for(&["postgres"], &|| {
        let target = folder.join("distributed-lock");
        let manifest = text(sources.join("distributed-lock/Cargo.toml"));
        run(cargo(&["build", "--release", "--locked", "--manifest-path", &manifest]).arg("--target-dir").arg(&target))?;
        Ok(vec![text(target.join("release/distributed-lock-peer"))])
    });
    // `argument` is the name of the lock, for programs that can measure several locks.
    let peer = |name: &str, program: &PeerProgram, argument: Option<&str>, note: &str| -> Value {
        match program {
            Ok(command) => {
                let command: Vec<_> = command.iter().map(String::as_str).chain(argument).collect();
                json!({ "name": name, "command": command, "note": note })
            }
            Err(why) => json!({ "name": name, "why": why }),
        }
    };
    let peers = json!({
        "redis": [
            peer("redis-py", &python, Some("redis-py"), "uses Python threads, and polls every 100 ms (its default)"),
            peer("python-redis-lock", &python, Some("python-redis-lock"), "uses Python threads, and waits with BLPOP"),
            peer("redsync (Go)", &go, Some("redsync"), "polls every 50 to 250 ms (its default); has no queue and does not renew locks"),
            peer("Redisson (Java)", &java, Some("redisson"), "uses threads, waits for a notification and renews its locks; has no fencing token"),
        ],
        "etcd": [peer("concurrency.Mutex (Go)", &go, Some("etcd"), "uses a session for each task that holds the lock or waits for it")],
        "consul": [peer("api.Lock (Go)", &go, Some("consul"), "creates a session for each acquisition")],
        "kubernetes": [peer(
            "leader election (Go)",
            &go,
            Some("kubernetes"),
            "uses client-go with its recommended settings, and polls every 2 s",
        )],
        "zookeeper": [
            peer("kazoo", &python, Some("kazoo"), "uses Python threads that share one session"),
            peer("Curator (Java)", &java, Some("curator"), "uses threads that share one session"),
        ],
        "postgres": [peer(
            "distributed-lock",
            &rust,
            None,
            "uses advisory locks without a TTL and a fencing token; runs in its own process, because it needs another version of SQLite",
        )],
    });
    let path = folder.join("peers.json");
    std::fs::write(&path, peers.to_string()).map_err(at(&path))?;
    Ok(folder.to_owned())
}
