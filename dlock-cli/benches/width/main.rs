//! Measures how the cost of each feature grows with the number of locks or jobs, and lists the worst growth first.
//!
//! Run it with `cargo xtask bench --width`, or with `cargo bench -p dlock-cli --features full --bench width`. After
//! `--`, name stores, loads, or two sizes to measure only those. To measure another build of the command, set `DLOCK`
//! to its path. The Python loads run only if `python3` has the package. A round trip takes 20 ms, or `ROUND_TRIP_MS`.
#![allow(clippy::unwrap_used)]

mod loads;

use loads::{LOADS, STORES, World};
use std::process::Command;
use std::time::Duration;

fn main() -> Result<(), String> {
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| !argument.starts_with('-')).collect();
    let (mut stores, mut loads, mut sizes): (Vec<&str>, Vec<_>, Vec<usize>) = Default::default();
    for argument in &arguments {
        match (argument.parse(), LOADS.iter().find(|(name, ..)| name == argument)) {
            (Ok(size @ 1..), _) => sizes.push(size),
            (_, Some(load)) => loads.push(load),
            _ => stores.push(dlock_fixtures::Store::named(argument)?.name),
        }
    }
    if stores.is_empty() {
        stores.extend(STORES);
    }
    if loads.is_empty() {
        let import = Command::new("python3").args(["-c", "import dlocks"]).output();
        let has_python = import.is_ok_and(|import| import.status.success());
        if !has_python {
            eprintln!("skipping the Python loads, because python3 can't import dlocks; set PYTHONPATH to include them");
        }
        loads.extend(LOADS.iter().filter(|(name, ..)| has_python || !name.starts_with("python")));
    }
    let millis = std::env::var("ROUND_TRIP_MS").map_or(Ok(20), |text| text.parse());
    let round_trip = Duration::from_millis(millis.map_err(|_| "ROUND_TRIP_MS must be a whole number")?);
    let mut rows = Vec::new();
    for store in stores {
        for (name, small, load) in &loads {
            let sizes = sizes.as_slice().try_into().unwrap_or([*small, small * 100]);
            let [small, large] = sizes.map(|size| load(&World::new(store, round_trip), size));
            let row = format!(
                "| {name} | {store} | {} / {} | {} / {} | {} / {} | {} / {} | {} / {} |",
                sizes[0],
                sizes[1],
                small.round_trips,
                large.round_trips,
                small.requests,
                large.requests,
                small.bytes / 1_000,
                large.bytes / 1_000,
                small.cpu.as_millis(),
                large.cpu.as_millis()
            );
            eprintln!("{row}");
            rows.push((large.round_trips * 100 / small.round_trips.max(1), row));
        }
    }
    rows.sort_by_key(|(growth, _)| std::cmp::Reverse(*growth));
    println!("| load | store | size | round trips | requests | kB | CPU time in ms |");
    println!("|---|---|---:|---:|---:|---:|---:|");
    rows.iter().for_each(|(_, row)| println!("{row}"));
    Ok(())
}
