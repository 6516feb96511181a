//! The Rust program with which the Python tests share locks, in the store that `DLOCK_URL` names.

use dlocks::blocking::Locks;
use std::error::Error;
use std::time::Duration;

const TICKET_TIME: Duration = Duration::from_secs(300);

fn main() -> Result<(), Box<dyn Error>> {
    let locks = dlocks::blocking::connect(&std::env::var("DLOCK_URL")?)?;
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    match arguments.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["count", times] => (0..times.parse::<u32>()?).try_for_each(|_| add_one(&locks))?,
        ["ticket", key] => println!("{}", locks.lock(key).acquire()?.into_ticket(TICKET_TIME)?),
        ["adopt", ticket] => println!("{}", locks.adopt(&ticket.parse()?)?.token()),
        ["replica", schedule] => serve(&locks, schedule)?,
        _ => return Err("expected count TIMES, ticket KEY, adopt TICKET or replica SCHEDULE".into()),
    }
    Ok(locks.close()?)
}

/// Does what `replica.py` does, until its input ends.
fn serve(locks: &Locks, schedule: &str) -> Result<(), Box<dyn Error>> {
    let schedule = schedule.parse::<dlocks::Period>()?.in_time_zone("UTC")?;
    let job = locks.job("report").schedule(schedule).spawn(|held| {
        std::fs::write(format!("began-{}", std::process::id()), "")?;
        while !std::fs::exists("may-finish")? {
            if held.is_stopping() {
                return Err(std::io::Error::from(std::io::ErrorKind::Interrupted));
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        std::fs::write(format!("finished-{}", std::process::id()), "")
    })?;
    println!("spawned");
    std::io::read_to_string(std::io::stdin())?;
    Ok(job.stop()?)
}

/// The file `counter` contains the sum and the last writer's token.
fn add_one(locks: &Locks) -> Result<(), Box<dyn Error>> {
    let guard = locks.lock("counter").acquire()?;
    let text = std::fs::read_to_string("counter")?;
    let (sum, fence) = text.trim().split_once(' ').ok_or("another process is writing the counter")?;
    assert!(guard.token().0 > fence.parse()?, "the token has not grown");
    std::thread::sleep(Duration::from_millis(1));
    std::fs::write("counter", format!("{} {}\n", sum.parse::<u32>()? + 1, guard.token()))?;
    Ok(guard.release()?)
}
