//! The checks of a move between the tested store and a new local file, or a second server.

use super::checks::{ensure, ensure_growth};
use super::client::Client;
use super::jobs::{expect_history, expect_run, expect_skip, fail};
use crate::shell::TaskResult;
use dlock_fixtures::with_parameters;
use serde_json::Value;

pub(super) fn out_of_the_store(one: &Client, other: &Client, key: &str) -> TaskResult {
    // A store allows one move for each offset that it has. The moves into this store have used the offset 0.
    let offset = if one.name == "old" { "token_offset=1" } else { "token_offset=2" };
    all_steps(one, other, key, [&with_parameters(&one.url, offset), &one.local_url(key)])
}

pub(super) fn into_the_store(one: &Client, other: &Client, key: &str) -> TaskResult {
    all_steps(one, other, key, [&one.local_url(key), &one.url])
}

pub(super) fn notes_out_of_the_store(one: &Client, other: &Client, key: &str) -> TaskResult {
    let offset = if one.name == "old" { 3 } else { 4 };
    let old = with_parameters(&one.url, &format!("token_offset={offset}"));
    notes_through_the_switch(one, other, key, [&old, &one.local_url(key)], offset)
}

pub(super) fn notes_into_the_store(one: &Client, other: &Client, key: &str) -> TaskResult {
    notes_through_the_switch(one, other, key, [&one.local_url(key), &one.url], 0)
}

/// The checkout makes the switch, and the last release must see it. Where the stores can't park a lock, only a note has
/// the switch.
pub(super) fn to_a_second_server(new: &Client, old: &Client, url: &str) -> TaskResult {
    all_steps(new, old, "second-server", [&with_parameters(&new.url, "token_offset=5"), url])
}

/// Returns the URLs of the three steps of a move, and its offset.
fn prepare(client: &Client, key: &str, stores: [&str; 2]) -> TaskResult<([String; 3], u64)> {
    // Without a prefix, the switch would wait for the locks that other checks have left.
    let [old, new] = stores.map(|url| with_parameters(url, &format!("prefix={key}")));
    let offset = plan(client, &old, &new)?["token_offset"].as_str().and_then(|text| text.parse::<u64>().ok());
    let offset = offset.ok_or("`dlock move` has printed no token_offset")?;
    let new = with_parameters(&new, &format!("token_offset={offset}"));
    let both = format!("move:{old}|{new}");
    Ok(([old, both, new], offset))
}

/// `one` makes the switch, and so copies the notes that `other` has written.
fn notes_through_the_switch(one: &Client, other: &Client, key: &str, stores: [&str; 2], old_offset: u64) -> TaskResult {
    let ([old, both, new], offset) = prepare(other, key, stores)?;
    // Nobody calls the job `rare` while the clients use both stores.
    fail(&other.at(&old), "rare", "--once-for=1")?;
    expect_run(&other.at(&old), "rare", "--once-for=1")?;
    expect_run(&other.at(&both), "frequent", "--once-for=before")?;
    expect_skip(&one.at(&old), "frequent", "--once-for=before")?;
    one.expect(0, &["move", "--switch", &old, &new])?;
    expect_run(&one.at(&both), "frequent", "--once-for=after")?;

    let moved = [&one.at(&new), &other.at(&new)];
    for client in moved {
        expect_skip(client, "rare", "--once-for=1")?;
        expect_skip(client, "frequent", "--once-for=before")?;
        expect_skip(client, "frequent", "--once-for=after")?;
    }
    expect_history(moved, "rare", &[("failed", other), ("succeeded", other)])?;

    // Without its lock, the switch is only in the note of the switches.
    let lock = format!("dlock-move/{old_offset}-{offset}");
    for store in stores.map(|url| one.at(url)) {
        store.output(&["break", "--force", &lock])?;
        store.expect(1, &["show", "--quiet", &lock])?;
    }
    let mut holder = other.at(&both).start(key, &[])?;
    ensure(holder.granted()? >= offset, || format!("{} does not find the switch in its note", other.name))?;
    holder.release()
}

/// `one` makes the switch. In each rollout, one release already has the next URL.
fn all_steps(one: &Client, other: &Client, key: &str, stores: [&str; 2]) -> TaskResult {
    let ([old, both, new], offset) = prepare(other, key, stores)?;
    let mut tokens = Vec::new();

    tokens.extend(take_turns(&one.at(&old), &other.at(&both), key)?);
    let holder = other.at(&both).hold(key, &[])?;
    tokens.extend(holder.token());
    ensure(tokens.iter().all(|token| *token < offset), || format!("new tokens came before the switch: {tokens:?}"))?;

    let switch = one.spawn(&["move", "--switch", &old, &new])?;
    switch.ends_with(0).map_err(|why| format!("the switch has failed: {why}"))?;
    ensure(plan(other, &old, &new)?["switched"] == true, || format!("{} does not see the switch", other.name))?;
    one.at(&both).expect_held(key)?;
    holder.release()?;
    let switched = take_turns(&other.at(&both), &one.at(&both), key)?;
    ensure(switched[0] >= offset, || format!("{} uses the old store's tokens after the switch", other.name))?;
    tokens.extend(switched);

    tokens.extend(take_turns(&one.at(&new), &other.at(&both), key)?);
    tokens.extend(take_turns(&one.at(&new), &other.at(&new), key)?);
    ensure_growth(&tokens)
}

fn plan(client: &Client, old: &str, new: &str) -> TaskResult<Value> {
    let output = client.expect(0, &["move", "--json", old, new])?;
    serde_json::from_slice(&output.stdout).map_err(|error| format!("{} `dlock move`: {error}", client.name))
}

/// Each client holds the lock once, and keeps the other out. Returns their tokens.
fn take_turns(first: &Client, second: &Client, key: &str) -> TaskResult<Vec<u64>> {
    let turn = |(client, rival): (&Client, &Client)| {
        let mut holder = client.start(key, &[])?;
        let token = holder.granted()?;
        rival.expect_held(key)?;
        holder.release().map(|()| token)
    };
    [(first, second), (second, first)].into_iter().map(turn).collect()
}
