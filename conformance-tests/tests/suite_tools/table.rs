//! Checks that all cases are documented, and that the documentation only names cases that exist.

use dlock_conformance::cases;
use std::path::Path;

#[test]
fn each_case_has_a_row_in_the_documentation() {
    let rows = include_str!("../../src/cases.md").lines().filter(|line| line.starts_with("| `")).count();
    let missing: Vec<_> = cases().iter().filter(|case| case.explanation().1.is_empty()).map(|case| case.name).collect();
    assert!(missing.is_empty(), "without a row in cases.md: {missing:?}");
    assert_eq!(rows, cases().len(), "cases.md has rows for cases that do not exist");
}

#[test]
fn documentation_names_only_cases_that_exist() {
    let cases = cases();
    let groups: Vec<_> = cases.iter().filter_map(|case| case.name.split("::").next()).collect();
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    for file in [
        "docs/guides/add-a-store.md",
        "docs/internals/RULES.md",
        "docs/internals/ARCHITECTURE.md",
        "docs/CONTRIBUTING.md",
    ] {
        let text = std::fs::read_to_string(root.join(file)).expect(file);
        for name in text.split('`').filter(|name| name.split("::").next().is_some_and(|group| groups.contains(&group)))
        {
            let is_case = name.ends_with("::") || !name.contains("::") || cases.iter().any(|case| case.name == name);
            assert!(is_case, "{file} names a case that does not exist: {name}");
        }
    }
}
