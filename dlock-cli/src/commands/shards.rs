//! `dlock shards`: which replica owns which shard, and which shards are in trouble.

use super::jobs::filled;
use super::ls::{as_json, collect, report_unreadable, screen_width};
use crate::cli::StoreArgs;
use crate::exit::{Failure, print_message};
use crate::{store, text};
use dlocks::__private::{Fleet, FleetReplica, FleetShard, Fleets, ShardState, fleet_prefix};
use dlocks::Locks;
use std::collections::{BTreeMap, BTreeSet};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

/// A shard has no owner for a moment of each move, so it gets this long to find one.
const SECOND_LOOK_AFTER: Duration = Duration::from_secs(3);

/// The states that the summary counts, in the order of the details.
const TROUBLES: [(ShardState, &str); 4] = [
    (ShardState::Failing, "FAILING"),
    (ShardState::Stuck, "STUCK"),
    (ShardState::Ownerless, "OWNERLESS"),
    (ShardState::Moving, "moving"),
];

/// How many of the starts that have not joined are named.
const MOST_STARTS: usize = 5;

pub(crate) async fn shards(store: &StoreArgs, key: Option<&str>, json: bool) -> Result<ExitCode, Failure> {
    let locks = store::connect_to_look(store, print_message).await?;
    let (mut fleets, mut unreadable) = read(&locks, key).await;
    let ownerless = ownerless(&fleets);
    if unreadable.is_empty() && (!ownerless.is_empty() || fleets.iter().any(|fleet| fleet.replicas.is_empty())) {
        tokio::time::sleep(SECOND_LOOK_AFTER).await;
        (fleets, unreadable) = read(&locks, key).await;
        for fleet in &mut fleets {
            for shard in fleet.shards.iter_mut().filter(|shard| shard.state == ShardState::Ownerless) {
                if !ownerless.contains(&(fleet.key.clone(), shard.shard)) {
                    shard.state = ShardState::Moving;
                }
            }
        }
    }
    // After an error that ends the listing, the missing shards would look ownerless.
    if unreadable.iter().any(Failure::is_outage) || (fleets.is_empty() && !unreadable.is_empty()) {
        return Ok(report_unreadable(unreadable));
    }
    text::print(&if json { as_json(&fleets)? } else { as_text(&fleets, key.is_some()) })?;
    let is_troubled = fleets.iter().any(is_troubled);
    match key {
        Some(key) if fleets.is_empty() => {
            print_message(&format!("no replica shares the shards {key:?}; `dlock shards` lists the fleets"));
            return Ok(ExitCode::FAILURE);
        }
        None if fleets.is_empty() && !json => text::print("no replica shares any shards\n")?,
        None if is_troubled && !json => print_message("`dlock shards KEY` names the shards and their replicas"),
        _ => {}
    }
    Ok(if is_troubled && unreadable.is_empty() { ExitCode::FAILURE } else { report_unreadable(unreadable) })
}

async fn read(locks: &Locks, key: Option<&str>) -> (Vec<Fleet>, Vec<Failure>) {
    let (found, unreadable) = collect(locks.list(&key.map(fleet_prefix).unwrap_or_default())).await;
    let mut fleets = Fleets::default();
    for lock in &found {
        fleets.add(lock);
    }
    let mut fleets = fleets.describe(SystemTime::now());
    fleets.retain(|fleet| key.is_none_or(|key| fleet.key == key));
    (fleets, unreadable)
}

/// Returns each shard without an owner, with the key of its fleet.
pub(super) fn ownerless(fleets: &[Fleet]) -> BTreeSet<(String, usize)> {
    let of = |fleet| in_state(fleet, ShardState::Ownerless).map(move |shard| (fleet.key.clone(), shard.shard));
    fleets.iter().flat_map(of).collect()
}

pub(super) fn in_state(fleet: &Fleet, state: ShardState) -> impl Iterator<Item = &FleetShard> {
    fleet.shards.iter().filter(move |shard| shard.state == state)
}

fn is_troubled(fleet: &Fleet) -> bool {
    let is_fine = |shard: &FleetShard| [ShardState::Owned, ShardState::Moving].contains(&shard.state);
    fleet.replicas.is_empty() || !fleet.shards.iter().all(is_fine)
}

/// Each fleet has one line, which the details follow.
fn as_text(fleets: &[Fleet], has_details: bool) -> String {
    let width = screen_width().unwrap_or(usize::MAX);
    let mut lines = Vec::new();
    for fleet in fleets {
        let summary = summary(fleet);
        let line = format!("{}: {}", fleet.key, summary.join(", "));
        if line.chars().count() <= width {
            lines.push(line);
        } else {
            lines.push(fleet.key.clone());
            lines.extend(filled(summary.iter().map(String::as_str), ", ", width));
        }
        if has_details {
            for detail in fleet.replicas.iter().map(replica).chain(starts(fleet)).chain(troubles(fleet)) {
                let wrapped = filled(detail.split(' '), " ", width.saturating_sub(4));
                let indents = std::iter::once("").chain(std::iter::repeat("    "));
                lines.extend(indents.zip(wrapped).map(|(indent, line)| indent.to_owned() + &line));
            }
        }
    }
    lines.iter().map(|line| text::printable(line) + "\n").collect()
}

fn summary(fleet: &Fleet) -> Vec<String> {
    let mut parts = vec![match fleet.replicas.len() {
        0 => "NO REPLICA".to_owned(),
        replicas => format!("{} on {}", counted(fleet.shards.len(), "shard"), counted(replicas, "replica")),
    }];
    for (state, word) in TROUBLES {
        let count = in_state(fleet, state).count();
        if count > 0 {
            parts.push(format!("{count} {word}"));
        }
    }
    if !fleet.starting.is_empty() {
        parts.push(format!("{} NOT JOINED", counted(fleet.starting.len(), "start")));
    }
    parts
}

fn replica(replica: &FleetReplica) -> String {
    let FleetReplica { name, share, owned, since, .. } = replica;
    let numbers = if owned.is_empty() { String::new() } else { format!(": {}", numbers(owned)) };
    format!("{name:?} (joined {}) owns {} of its share of {share}{numbers}", text::ago(*since), owned.len())
}

fn starts(fleet: &Fleet) -> Option<String> {
    let names = fleet.starting.chunk_by(|one, other| one == other).map(|starts| match starts.len() {
        1 => format!("{:?}", starts[0]),
        count => format!("{:?} ({count} starts)", starts[0]),
    });
    let mut names: Vec<_> = names.collect();
    if names.len() > MOST_STARTS {
        names.splice(MOST_STARTS.., ["and others".to_owned()]);
    }
    let cause = match fleet.starting.len() {
        0 => return None,
        1 => "it waits for up to a TTL, because a replica has the same name or has just crashed",
        _ => "unless the replicas share a name, this is a crash loop, so read the log",
    };
    Some(format!("NOT JOINED: {}; {cause}", names.join(", ")))
}

/// Shards with the same trouble share a line.
fn troubles(fleet: &Fleet) -> Vec<String> {
    let mut lines = Vec::new();
    for (state, word) in TROUBLES {
        let mut by_cause = BTreeMap::<_, Vec<_>>::new();
        for shard in in_state(fleet, state) {
            by_cause.entry(cause(shard)).or_default().push(shard.shard);
        }
        for (cause, shards) in by_cause {
            let noun = if shards.len() == 1 { "shard" } else { "shards" };
            lines.push(format!("{word}: {noun} {}; {cause}", numbers(&shards)));
        }
    }
    lines
}

fn cause(shard: &FleetShard) -> String {
    let [owner, planned] = [&shard.owner, &shard.planned]
        .map(|name| name.as_ref().map_or("nobody".to_owned(), |name| format!("{name:?}")));
    match shard.state {
        ShardState::Failing => {
            let names: Vec<_> = shard.fails_on.iter().map(|name| format!("{name:?}")).collect();
            format!("the work keeps failing on {}, whose log has the error; now held by {owner}", names.join(", "))
        }
        ShardState::Stuck => format!("{owner} seems to hang, and {planned} waits; restart {owner}"),
        ShardState::Ownerless => {
            format!("the share of {planned}, which has not taken it over yet; if that lasts, read its log")
        }
        ShardState::Moving if shard.owner.is_none() => format!("to {planned}"),
        ShardState::Moving | ShardState::Owned => format!("from {owner} to {planned}"),
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Writes out each number, so that a search finds it.
fn numbers(shards: &[usize]) -> String {
    shards.iter().map(usize::to_string).collect::<Vec<_>>().join(" ")
}
