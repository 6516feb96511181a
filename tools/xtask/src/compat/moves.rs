//! The checks of a move between the tested store and a new local file.

use super::checks::{ensure, ensure_growth};
use super::client::Client;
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

/// `one` makes the switch. In each rollout, one release already has the next URL.
fn all_steps(one: &Client, other: &Client, key: &str, stores: [&str; 2]) -> TaskResult {
    // Without a prefix, the switch would wait for the locks that other checks have left.
    let [old, new] = stores.map(|url| with_parameters(url, &format!("prefix={key}")));
    let offset = plan(other, &old, &new)?["token_offset"].as_str().and_then(|text| text.parse::<u64>().ok());
    let offset = offset.ok_or("`dlock move` has printed no token_offset")?;
    let new = with_parameters(&new, &format!("token_offset={offset}"));
    let both = format!("move:{old}|{new}");
    let mut tokens = Vec::new();

    tokens.extend(take_turns(&one.at(&old), &other.at(&both), key)?);
    let holder = other.at(&both).hold(key, &[])?;
    tokens.extend(holder.token());
    ensure(tokens.iter().all(|token| *token < offset), || format!("new tokens came before the switch: {tokens:?}"))?;

    one.expect(0, &["move", "--switch", &old, &new])?;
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
