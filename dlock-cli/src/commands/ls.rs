//! `dlock ls`: lists all locks that have a holder or a waiter.

use crate::cli::StoreArgs;
use crate::exit::{Failure, UNAVAILABLE, print_message};
use crate::{keys, store, text};
use comfy_table::{Cell, Row, Table, presets};
use dlocks::LockInfo;
use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use std::process::ExitCode;

pub(crate) async fn ls(store: &StoreArgs, prefix: &str, json: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect_to_look(store, print_message).await?;
    let (mut found, unreadable) = collect(locks.list(prefix)).await;
    if found.is_empty() {
        keys::explain_pattern(prefix);
    }
    found.sort_by(|a, b| a.key.cmp(&b.key));
    let text = if json { as_json(&found)? } else { table(&found) };
    // If all locks were unreadable, don't report that there are none.
    if !found.is_empty() || unreadable.is_empty() {
        text::print(&text)?;
    }
    for info in found.iter().filter(|info| !json && info.holders.iter().any(|holder| holder.is_kept_by_command)) {
        print_message(&format!("{:?} stays held: {}", info.key.as_str(), text::KEPT_BY_COMMAND));
    }
    Ok(report_unreadable(unreadable))
}

pub(super) async fn collect<T>(mut all: BoxStream<'_, dlocks::Result<T>>) -> (Vec<T>, Vec<Failure>) {
    let mut found = Vec::new();
    let mut unreadable = Vec::new();
    while let Some(one) = all.next().await {
        match one {
            Ok(one) => found.push(one),
            Err(error) => unreadable.push(Failure::from(error)),
        }
    }
    (found, unreadable)
}

pub(super) fn report_unreadable(unreadable: Vec<Failure>) -> ExitCode {
    let outage = unreadable.iter().find(|failure| failure.code == UNAVAILABLE);
    let code = outage.or(unreadable.first()).map_or(ExitCode::SUCCESS, |failure| failure.code.into());
    unreadable.into_iter().for_each(|failure| print_message(&failure.message));
    code
}

pub(super) fn as_json(found: &[impl serde::Serialize]) -> Result<String, Failure> {
    let line = |info| serde_json::to_string(info).map(|line| text::printable_json(&line) + "\n");
    found.iter().map(line).collect::<Result<_, _>>().map_err(|error| std::io::Error::from(error).into())
}

fn table(found: &[LockInfo]) -> String {
    if found.is_empty() {
        return "no lock has a holder or a waiter\n".to_owned();
    }
    let mut table = Table::new();
    table.load_preset(presets::NOTHING).set_header(["KEY", "MODE", "HOLDER", "SINCE", "LEASE ENDS IN", "WAITING"]);
    for info in found {
        let waiting = info.waiters.as_ref().map_or_else(|| "?".to_owned(), |waiters| waiters.len().to_string());
        let key = text::printable(info.key.as_str());
        if info.holders.is_empty() {
            table.add_row([&key, "-", "-", "-", "-", &waiting]);
        }
        for holder in &info.holders {
            table.add_row([
                key.clone(),
                holder.mode.map_or_else(|| "-".to_owned(), |mode| mode.to_string()),
                text::printable(holder.label.as_deref().unwrap_or(holder.id.as_str())),
                text::ago(holder.since),
                holder.remaining.map_or_else(|| "-".to_owned(), text::rounded),
                waiting.clone(),
            ]);
        }
    }
    let width: usize = table.column_max_content_widths().iter().map(|width| usize::from(*width) + 2).sum();
    if screen_width().is_some_and(|screen| width - 2 > screen) { stacked(&table) } else { text::lines(&mut table) }
}

/// `None` if a program reads the output, which gets one line per holder.
pub(super) fn screen_width() -> Option<usize> {
    #[cfg(unix)]
    if let Ok(size @ rustix::termios::Winsize { ws_col: 1.., .. }) = rustix::termios::tcgetwinsize(std::io::stdout()) {
        return Some(size.ws_col.into());
    }
    std::env::var("COLUMNS").ok()?.parse().ok()
}

/// Gives the key and the label lines of their own, because cutting them would hide which pod holds which lock.
fn stacked(table: &Table) -> String {
    let entry = |row: &Row| {
        let cells: Vec<_> = row.cell_iter().map(Cell::content).collect();
        let [key, mode, holder, since, left, waiting] = &cells[..] else { return String::new() };
        format!("{key}\n  {holder}\n  {mode}, since {since}, lease ends in {left}, {waiting} waiting\n")
    };
    table.row_iter().map(entry).collect()
}
