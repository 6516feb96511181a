//! `cargo xtask services`: adds `dlocks` to scratch services that have their own database driver and TLS.

use crate::install::provide_all;
use crate::shell::{TaskResult, at, cargo, output, root, run};
use dlock_fixtures::{Certificate, PostgresServer, RedisOptions, RedisServer};
use std::path::PathBuf;
use std::process::Command;

#[derive(Debug, clap::Args)]
pub(crate) struct Services {
    /// Only check that the dependencies resolve, and compile nothing
    #[arg(long)]
    pub(crate) resolve_only: bool,
}

/// The name and the dependency of each service that must resolve beside `local`, `redis` and `sql`.
const NEIGHBOURS: [(&str, &str); 5] = [
    ("sqlx", r#"sqlx = { version = "0.8", features = ["postgres", "runtime-tokio"] }"#),
    ("sea-orm", r#"sea-orm = { version = "1", features = ["sqlx-postgres", "runtime-tokio-rustls"] }"#),
    ("diesel", r#"diesel = { version = "2", features = ["postgres", "sqlite"] }"#),
    ("rusqlite", r#"rusqlite = "0.31""#),
    ("rustls", r#"rustls = "0.23""#),
];

/// The oldest and the newest version that `dlock-local` accepts.
const RUSQLITE_ENDS: [&str; 2] = ["0.28.0", "0.44"];

const TLS_DEPENDENCIES: &str = r#"
rustls = "0.23"
sqlx = { version = "0.9", default-features = false, features = ["tls-rustls-aws-lc-rs"] }
tokio = { version = "1", features = ["macros", "rt"] }"#;

const EMPTY_PROGRAM: &str = "fn main() {}\n";

/// A package outside the workspace that depends on the checkout.
struct Service(PathBuf);

impl Service {
    /// Writes the package, and resolves the newest versions of its dependencies.
    fn resolve(name: &str, features: &[&str], dependencies: &str, program: &str) -> TaskResult<Self> {
        let folder = root().join("target/services").join(name);
        let manifest = format!(
            r#"[package]
name = "service"
edition = "2024"

[workspace]

[profile.dev]
debug = false
incremental = false

[dependencies]
dlocks = {{ path = {:?}, features = {features:?} }}
{dependencies}
"#,
            root()
        );
        std::fs::create_dir_all(folder.join("src")).map_err(at(&folder))?;
        std::fs::write(folder.join("Cargo.toml"), manifest).map_err(at(&folder))?;
        std::fs::write(folder.join("src/main.rs"), program).map_err(at(&folder))?;
        let service = Self(folder);
        output(&mut service.cargo("generate-lockfile")).map_err(|why| format!("the service with {name}: {why}"))?;
        println!("the service with {name} resolves beside {}", features.join(", "));
        Ok(service)
    }

    fn cargo(&self, subcommand: &str) -> Command {
        let mut command = cargo(&[subcommand, "--quiet"]);
        command.current_dir(&self.0).env("CARGO_TARGET_DIR", root().join("target/services/build"));
        command
    }
}

pub(crate) fn services(options: &Services) -> TaskResult {
    for (name, dependency) in NEIGHBOURS {
        Service::resolve(name, &["local", "redis", "sql"], dependency, EMPTY_PROGRAM)?;
    }
    for version in RUSQLITE_ENDS {
        // A program can link only one SQLite, so `dlock-local` gets the same version.
        let dependency = format!("rusqlite = \"={version}\"");
        let service = Service::resolve(&format!("rusqlite-{version}"), &["local"], &dependency, EMPTY_PROGRAM)?;
        if !options.resolve_only {
            run(&mut service.cargo("check"))?;
        }
    }
    let features = ["redis-tls-no-provider", "sql-no-provider"];
    let service = Service::resolve("own-tls", &features, TLS_DEPENDENCIES, include_str!("own_tls.rs"))?;
    if options.resolve_only { Ok(()) } else { run_over_tls(&service) }
}

fn run_over_tls(service: &Service) -> TaskResult {
    provide_all(&["redis-server", "redis-cli", "postgres", "openssl"])?;
    run(&mut service.cargo("build"))?;
    let folder = tempfile::tempdir().map_err(|error| format!("can't create a temporary folder: {error}"))?;
    let files = Certificate::make(folder.path());
    let redis = RedisServer::start_with(&RedisOptions { certificate: Some(files.clone()), ..RedisOptions::default() });
    let postgres = PostgresServer::start();
    let authority = postgres.turn_tls_on().certificate;
    let urls = [
        format!("{}?ca={}", redis.url(), files.certificate.display()),
        format!("{}?create=true&sslmode=verify-full&ca={}", postgres.url(), authority.display()),
    ];
    // The first connection of a process makes rustls choose its provider, so each one comes first once.
    for first in [None, Some(&urls[0]), Some(&urls[1])] {
        let mut program = service.cargo("run");
        program.env("OWN_PORT", redis.port().to_string()).env("OWN_CA", &files.certificate);
        run(program.arg("--").args(first).arg("own").args(&urls))?;
    }
    Ok(())
}
