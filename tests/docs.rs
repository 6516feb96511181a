//! Checks the form of the documents. `cargo xtask pages` checks their links, and `testing/manual` runs their programs
//! and commands.

use std::fs::{read_dir, read_to_string};
use std::path::{Path, PathBuf};

/// Returns the paths of all Markdown files in a folder and its subfolders.
fn documents(folder: &Path, found: &mut Vec<PathBuf>) {
    for entry in read_dir(folder).expect("a folder").flatten() {
        let path = entry.path();
        let name = entry.file_name();
        if path.is_dir() && name != "target" && !name.to_string_lossy().starts_with('.') {
            documents(&path, found);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
}

/// Returns the path and the text of each document.
fn texts() -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    documents(Path::new(env!("CARGO_MANIFEST_DIR")), &mut files);
    files.into_iter().map(|file| (file.clone(), read_to_string(file).expect("text"))).collect()
}

#[test]
fn readme_of_each_store_has_the_same_headings_and_is_its_rustdoc() {
    let expected = ["URL", "Credentials and permissions", "What failures do", "What is stored", "Other clients"];
    let mut stores = 0;
    for (file, text) in texts().into_iter().filter(|(file, _)| file.ends_with("README.md")) {
        let source = read_to_string(file.with_file_name("src/lib.rs")).unwrap_or_default();
        let mut words =
            source.lines().filter(|line| !line.starts_with("//")).flat_map(|line| line.split([' ', ':', '{']));
        let is_store = text.starts_with("# dlock-") && words.any(|word| word.starts_with("driver"));
        if is_store {
            stores += 1;
            let headings: Vec<&str> = text.lines().filter_map(|line| line.strip_prefix("## ")).collect();
            assert_eq!(headings, expected, "{}", file.display());
            assert!(source.contains(r#"doc = include_str!("../README.md")"#), "{}", file.display());
        }
    }
    assert!(stores >= 12, "only {stores} stores were found");
}

#[test]
fn no_document_sends_readers_to_a_registry_that_lacks_dlock() {
    for (file, text) in texts() {
        for line in text.lines() {
            let has_address =
                ["github.com/dlock", "docs.rs/dlock", "crates.io/crates/dlock"].iter().any(|one| line.contains(one));
            let has_source = ["--path", "--git", "path =", "git ="].iter().any(|one| line.contains(one));
            let is_by_name = ["cargo install dlock", "dlocks = "].iter().any(|one| line.contains(one));
            assert!(!has_address && (has_source || !is_by_name), "{}: {line}", file.display());
        }
    }
}

#[test]
fn ci_runs_the_checks_and_the_test_command_of_the_readme() {
    let read = |file| read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join(file)).expect("text");
    let readme = read("README.md");
    let command = readme.lines().find(|line| line.starts_with("cargo test")).expect("a test command");
    // The option changes only what happens after a failure.
    for command in [&format!("{command} --no-fail-fast"), "cargo xtask verify"] {
        assert!(read(".ci/run").lines().any(|line| line == command), ".ci/run lacks the line {command:?}");
    }
}

#[test]
fn programs_have_no_lines_that_only_rustdoc_hides() {
    for (file, text) in texts() {
        for block in text.split("```rust").skip(1).filter_map(|rest| rest.split("```").next()) {
            assert!(!block.lines().any(|line| line.starts_with("# ")), "{}:{block}", file.display());
        }
    }
}
