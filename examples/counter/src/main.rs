//! Three processes add to one counter in a file: `cargo run -p counter`
//!
//! On a server: `DLOCK_URL=redis://127.0.0.1:6379 cargo run -p counter --features redis`

use std::process::{self, Command};
use std::time::Duration;
use std::{env, fs};

type Error = Box<dyn std::error::Error + Send + Sync>;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Error> {
    let arguments: Vec<String> = env::args().collect();
    let [_, name, file] = &arguments[..] else { return start_processes() };

    let locks = dlocks::connect(&env::var("DLOCK_URL")?).await?;
    for _ in 0..2 {
        locks.lock("counter").run_fallible(|held| add_one(name, file, held)).await?;
    }
    Ok(())
}

/// Without the lock, the processes would read the same number, and overwrite each other's sums.
async fn add_one(name: &str, file: &str, held: dlocks::Held) -> Result<(), Error> {
    let count = fs::read_to_string(file)?.parse::<u32>()? + 1;
    tokio::time::sleep(Duration::from_millis(200)).await;
    fs::write(file, count.to_string())?;
    println!("process {name} counts to {count}, with token {}", held.token());
    Ok(())
}

fn start_processes() -> Result<(), Error> {
    let folder = env::temp_dir().join(format!("dlock-counter-{}", process::id()));
    fs::create_dir(&folder)?;
    fs::write(folder.join("count"), "0")?;
    let url = env::var("DLOCK_URL").unwrap_or_else(|_| format!("local:{}/locks.db", folder.display()));

    let mut children = Vec::new();
    for name in ["A", "B", "C"] {
        children.push(
            Command::new(env::current_exe()?).arg(name).arg(folder.join("count")).env("DLOCK_URL", &url).spawn()?,
        );
    }
    for mut child in children {
        child.wait()?;
    }

    let sum = fs::read_to_string(folder.join("count"))?;
    fs::remove_dir_all(&folder)?;
    if sum != "6" {
        return Err(format!("the sum is {sum}, not 6; DLOCK_URL must name a store that all processes reach").into());
    }
    println!("the sum is {sum}");
    Ok(())
}
