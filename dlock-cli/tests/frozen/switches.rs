//! The switch of a move, as a lock alone and as a note alone. If a client overlooked it, tokens would go back.

use crate::sample::{MISCONFIGURED, Sample, read};
use dlock_fixtures::with_parameters;
use serde_json::Value;

struct Move {
    old: Sample,
    new: Sample,
    offset: u64,
}

impl Move {
    fn of(name: &str) -> Self {
        let [old, new] = ["old", "new"].map(|side| Sample::local(&format!("{name}-{side}")));
        Self { old, new, offset: read(&format!("{name}.offset")).parse().unwrap() }
    }

    fn new_url(&self, offset: u64) -> String {
        with_parameters(&self.new.url, &format!("token_offset={offset}"))
    }
}

const SAMPLES: [&str; 2] = ["switch-lock", "switch-note"];

#[test]
fn clients_of_both_stores_get_the_new_tokens() {
    for name in SAMPLES {
        let mut stores = Move::of(name);
        let new = stores.new_url(stores.offset);
        let plan: Value = stores.old.expect(0, &["move", "--json", &stores.old.url, &new]).parse().unwrap();
        assert_eq!(plan["switched"], true, "{name}");
        stores.old.url = format!("move:{}|{new}", stores.old.url);
        assert!(stores.old.next_token("job") > stores.offset, "{name}");
    }
}

#[test]
fn second_switch_with_another_offset_is_refused() {
    for name in SAMPLES {
        let stores = Move::of(name);
        let output = stores.old.output(&["move", "--switch", &stores.old.url, &stores.new_url(stores.offset + 1)]);
        let names_offset = String::from_utf8_lossy(&output.stderr).contains(&stores.offset.to_string());
        assert!(!output.status.success() && names_offset, "{name}: {output:?}");
    }
}

#[test]
fn doctor_names_the_offset_that_a_url_lacks() {
    for name in SAMPLES {
        let stores = Move::of(name);
        let output = stores.new.output(&["doctor"]);
        let printed = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
        assert!(printed.contains(&stores.offset.to_string()), "{name}: {printed}");
    }
}

#[test]
fn client_of_the_old_store_alone_is_refused() {
    let stores = Move::of("switch-refusal");
    let output = stores.old.output(&["run", "job", "--", "true"]);
    let names_offset = String::from_utf8_lossy(&output.stderr).contains(&stores.offset.to_string());
    assert!(output.status.code() == Some(MISCONFIGURED) && names_offset, "{output:?}");
}

#[test]
fn new_switch_is_the_same_lock() {
    let label = |stores: &Move| {
        let lock = stores.old.json("show", &format!("dlock-move/0-{}", stores.offset));
        lock["holders"][0]["label"].as_str().map(str::to_owned)
    };
    let then = label(&Move::of("switch-lock")).unwrap();
    let stores = Move::of("switch-note");
    assert_eq!(label(&stores), None);
    stores.old.expect(0, &["move", "--switch", &stores.old.url, &stores.new_url(stores.offset)]);
    assert_eq!(label(&stores), Some(then));
}
