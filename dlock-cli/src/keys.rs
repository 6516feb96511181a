//! Checks the keys on the command line. No command takes a ticket for a key.

use crate::exit::{Failure, USAGE, print_message};
use dlocks::Ticket;

/// A command gets a line in its environment for each lock, and announces a wait in the name of each.
const MOST_KEYS: usize = 256;

/// The library's own error would advise a Rust method.
pub(crate) fn parse_ticket(text: &str) -> Result<Ticket, String> {
    let cause = match text.parse() {
        Ok(ticket) => return Ok(ticket),
        Err(_) if text.trim().is_empty() => "the ticket is empty",
        Err(_) if text.trim().starts_with("dlock1.") => "the ticket is damaged or cut off",
        Err(_) => "this is not a ticket",
    };
    Err(format!("{cause}; pass the text that `dlock acquire` printed, which begins with dlock1"))
}

pub(crate) fn refuse_ticket(key: &str) -> Result<(), Failure> {
    if !Ticket::is_meant_by(key) {
        return Ok(());
    }
    let lock =
        key.parse::<Ticket>().map_or(String::new(), |ticket| format!(" of the lock {:?}", ticket.key().as_str()));
    let message = format!(
        "this is a ticket{lock}, and not a key; give a ticket alone to `dlock run`, `dlock renew` or `dlock release`"
    );
    Err(Failure::new(USAGE, message))
}

/// A script that locks `$0`, as in flock's manual, would get another lock for each way of starting it.
fn refuse_relative_path(key: &str) -> Result<(), Failure> {
    if !key.starts_with("./") && !key.starts_with("../") {
        return Ok(());
    }
    // The folders stay, because files of one name in two folders are two locks.
    let parts: Vec<_> = key.split('/').filter(|part| !["", ".", ".."].contains(part)).collect();
    let name = if parts.is_empty() { "report".to_owned() } else { parts.join("/") };
    let message = format!(
        "the key {key:?} is a relative path, but dlock locks a name and not a file, so another path to that file \
         would be another lock; use a fixed name, such as {name:?}, in all callers (a job starts with an empty \
         history under its new name)"
    );
    Err(Failure::new(USAGE, message))
}

/// `is_list` says whether the user has asked for several keys.
pub(crate) fn check(keys: &[String], is_list: bool) -> Result<(), Failure> {
    if keys.len() > MOST_KEYS {
        return Err(Failure::new(USAGE, format!("{} keys are too many; name at most {MOST_KEYS}", keys.len())));
    }
    for key in keys {
        refuse_ticket(key)?;
        refuse_relative_path(key)?;
    }
    if let [only] = keys
        && is_list
        && only.contains([',', ' ', '*', '{'])
    {
        print_message(&format!("warning: {only:?} is a single key; write each key as an argument of its own"));
    }
    Ok(())
}

/// Explains why a listing is empty, if the user has written a pattern.
pub(crate) fn explain_pattern(prefix: &str) {
    if let Some((beginning, _)) = prefix.split_once(['*', '?', '%']) {
        let advice = if beginning.is_empty() { "leave it out".to_owned() } else { format!("write {beginning:?}") };
        print_message(&format!("{prefix:?} is treated as a key prefix, and not as a pattern; {advice}"));
    }
}
