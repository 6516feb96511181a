//! `dlock-replica KEY NAME WORK`: a service that spawns a job, and stops in order when its standard input is closed. It
//! prints a line for each run. With the work `loop`, it takes a lock again and again until it is killed, and prints
//! each token.
//!
//! `cargo xtask compat` compiles this file for the last release too, so it must use only what that release has.

use dlocks::{Held, Period};
use std::time::{Duration, UNIX_EPOCH};

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let [key, name, work] = <[String; 3]>::try_from(Vec::from_iter(std::env::args().skip(1)))
        .map_err(|_| "pass a key, a name, and one of each-second, once, hang and loop")?;
    let locks = dlocks::blocking::connect(&std::env::var("DLOCK_URL")?)?;
    let lock = locks.lock(key).label(name).ttl(Duration::from_secs(10));
    if work == "loop" {
        loop {
            let guard = lock.acquire()?;
            println!("{}", guard.token().0);
            guard.release()?;
        }
    }
    let job = locks.job(lock);
    let job = if work == "each-second" { job.once_per("* * * * * *".parse::<Period>()?) } else { job.once_for("1") };
    let job = job.spawn(move |held: Held| {
        let scheduled = held.scheduled_at().unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH)?;
        println!("{}", scheduled.as_secs());
        if work == "hang" {
            std::thread::sleep(Duration::from_secs(3_600));
        }
        Ok::<_, std::time::SystemTimeError>(())
    })?;
    std::io::read_to_string(std::io::stdin())?;
    job.stop()?;
    Ok(locks.close()?)
}
