//! Runs the example on the stores of the README.
#![allow(clippy::unwrap_used)]

use dlock_fixtures::{PATIENT, Store, with_parameters};
use std::collections::BTreeSet;
use std::process::Command;

fn expect_sum(example: &mut Command) {
    let output = example.output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && printed.ends_with("the sum is 6\n"), "{output:?}");
    let turns = printed.lines().filter_map(|line| line.split_once("with token "));
    let tokens: Vec<u64> = turns.map(|(_, token)| token.parse().unwrap()).collect();
    assert!(tokens.len() == 6 && tokens.is_sorted_by(|earlier, later| earlier < later), "{printed}");
}

#[test]
fn no_addition_is_lost_without_a_server() {
    expect_sum(Command::new(env!("CARGO_BIN_EXE_counter")).env_remove("DLOCK_URL"));
}

#[test]
fn no_addition_is_lost_on_any_server() {
    for name in ["redis", "etcd", "zk", "dynamo"] {
        let (_server, url) = Store::named(name).unwrap().start();
        let mut example = Command::new(env!("CARGO_BIN_EXE_counter"));
        expect_sum(example.env("DLOCK_URL", with_parameters(&url, PATIENT)).env("AWS_EC2_METADATA_DISABLED", "true"));
    }
}

/// Returns each crate of a build, with its features.
fn crates(arguments: &[&str]) -> BTreeSet<String> {
    let mut tree = Command::new(env!("CARGO"));
    tree.args(["tree", "--locked", "--prefix=none", "--format={p} [{f}]"]).args(arguments);
    let output = tree.current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../..")).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).unwrap().lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect()
}

#[test]
fn cargo_test_reuses_the_dependencies_of_the_example() {
    let of_example = crates(&["--package=counter", "--edges=normal,build"]);
    let of_tests = crates(&["--edges=normal,build,dev"]);
    let again: Vec<_> = of_example.difference(&of_tests).collect();
    let names: Vec<_> = again.iter().filter_map(|line| line.split(' ').next()).collect();
    // `dlocks` is small, and would need the driver of Redis.
    assert_eq!(names, ["counter", "dlocks"], "add the features of `cargo test` to testing/plain for {again:#?}");
}
