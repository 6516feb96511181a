//! `cargo xtask servers`: starts test servers.

use crate::install::{build_programs, provide_all};
use crate::shell::{TaskResult, interrupted, run};
use dlock_fixtures::Store;
use std::process::Command;
use std::time::Duration;

#[derive(Debug, clap::Args)]
pub(crate) struct Servers {
    /// The stores to start [default: all]
    #[arg(value_parser = Store::each().map(|store| store.name).collect::<Vec<_>>())]
    stores: Vec<String>,
    /// Use the servers that are installed, and build nothing
    #[arg(long)]
    no_install: bool,
    /// Give the servers their default settings, instead of those for tests
    #[arg(long)]
    stock: bool,
    /// Run this command for each store, with DLOCK_URL set, and then stop the servers
    #[arg(last = true)]
    command: Vec<String>,
}

pub(crate) fn servers(options: &Servers) -> TaskResult {
    let is_selected =
        |store: &&Store| options.stores.is_empty() || options.stores.iter().any(|name| name == store.name);
    let stores: Vec<_> = Store::each().filter(is_selected).collect();
    if !options.no_install {
        let programs: Vec<_> = stores.iter().flat_map(|store| store.programs).copied().collect();
        provide_all(&programs)?;
        if programs.contains(&"firestore-server") {
            provide_all(&["protoc"])?;
            build_programs()?;
        }
    }
    let start = if options.stock { Store::start_stock } else { Store::start };
    let servers: Vec<_> = stores.iter().map(|store| (store.name, start(store))).collect();
    if let [program, arguments @ ..] = options.command.as_slice() {
        return servers
            .iter()
            .try_for_each(|(_, (_, url))| run(Command::new(program).args(arguments).env("DLOCK_URL", url)));
    }
    for (name, (_, url)) in &servers {
        println!("export DLOCK_URL='{url}'  # {name}");
    }
    println!("# Press Ctrl-C to stop the servers");
    while !interrupted() {
        std::thread::sleep(Duration::from_millis(50));
    }
    Ok(())
}
