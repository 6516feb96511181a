//! `dlock show`: shows one lock.

use crate::cli::StoreArgs;
use crate::exit::{FREE, Failure};
use crate::{store, text};
use dlocks::LockInfo;
use std::process::ExitCode;

pub(crate) async fn show(store: &StoreArgs, key: &str, json: bool, quiet: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect_to_look(store, if quiet { |_| {} } else { crate::exit::print_message }).await?;
    let info = locks.inspect(key).await?;
    if quiet {
        return Ok(if info.is_held() { ExitCode::SUCCESS } else { FREE.into() });
    }
    let text = if json {
        text::printable_json(&serde_json::to_string_pretty(&info).map_err(std::io::Error::from)?) + "\n"
    } else {
        as_text(&info)
    };
    text::print(&text)?;
    Ok(ExitCode::SUCCESS)
}

/// Gives each holder and waiter three lines, so that 80 columns are enough and the id can be copied in one piece.
fn as_text(info: &LockInfo) -> String {
    let mut text = String::new();
    for holder in &info.holders {
        let facts = [
            holder.is_finished_job().then(|| "the job has finished".to_owned()),
            holder.is_ticket().then(|| "kept for a ticket".to_owned()),
            holder.mode.map(|mode| mode.to_string()),
            holder.since.map(|_| format!("since {}", text::ago(holder.since))),
            text::end_of_hold(holder),
        ];
        let token = holder.token.map_or_else(String::new, |token| format!(", token {token}"));
        let label = holder.label.as_deref().unwrap_or_else(|| text::why_unlabelled(holder));
        text += &entry("holds", label, &facts, &format!("{}{token}", holder.id.as_str()));
    }
    for waiter in info.waiters.iter().flatten() {
        let facts = [
            waiter.mode.map(|mode| mode.to_string()),
            waiter.since.map(|_| format!("since {}", text::ago(waiter.since))),
        ];
        text += &entry("waits", waiter.label.as_deref().unwrap_or("-"), &facts, waiter.id.as_str());
    }
    text.extend(text::permits(info).map(|permits| permits + "\n"));
    text.extend(text::foreign_data(info).map(|warning| warning + "\n"));
    if text.is_empty() {
        text.push_str("free: the lock has no holder and no waiter\n");
    }
    if let Some(token) = info.last_token {
        text.push_str(&format!("last token {token}\n"));
    }
    text
}

fn entry(verb: &str, label: &str, facts: &[Option<String>], id: &str) -> String {
    let facts: Vec<_> = facts.iter().flatten().map(String::as_str).collect();
    let facts = if facts.is_empty() { String::new() } else { format!("       {}\n", facts.join(", ")) };
    format!("{verb}  {}\n{facts}       id {}\n", text::printable(label), text::printable(id))
}
