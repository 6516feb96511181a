//! Measures how much time `dlock run` on `local:` adds to a command, next to `flock`.
//!
//! Run it with `cargo bench -p dlock-cli --bench overhead`. To measure another build, set `DLOCK` to its path.

use std::io;
use std::process::Command;
use std::time::{Duration, Instant};

const ROUNDS: usize = 300;

fn main() -> io::Result<()> {
    let folder = tempfile::tempdir()?;
    let dlock = std::env::var("DLOCK").unwrap_or_else(|_| env!("CARGO_BIN_EXE_dlock").to_owned());
    let url = format!("local:{}/locks.db", folder.path().display());
    let commands: [(&str, &[&str]); 3] = [
        ("true", &["true"]),
        ("flock FILE true", &["flock", "file", "true"]),
        ("dlock run k -- true", &[&dlock, "--url", &url, "run", "k", "--", "true"]),
    ];
    let mut times = commands.map(|_| Vec::new());
    // The commands take turns, so that a change in the machine's load affects them all.
    for _ in 0..ROUNDS {
        for ((name, words), times) in commands.iter().zip(&mut times) {
            let started = Instant::now();
            if !Command::new(words[0]).args(&words[1..]).current_dir(&folder).status()?.success() {
                return Err(io::Error::other(format!("`{name}` failed")));
            }
            times.push(started.elapsed());
        }
    }
    times.iter_mut().for_each(|times| times.sort());
    let median = |times: &[Duration]| times[ROUNDS / 2];
    for ((name, _), of_command) in commands.iter().zip(&times) {
        let added = median(of_command).saturating_sub(median(&times[0]));
        println!(
            "{name:<20} median {:>7.1?}, p90 {:>7.1?}, adds {added:.1?}",
            median(of_command),
            of_command[ROUNDS * 9 / 10]
        );
    }
    Ok(())
}
