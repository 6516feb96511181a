//! Limits what a newcomer must read for one task. Words are counted as by `wc -w`, so code counts too.

use super::{files, read};
use crate::shell::TaskResult;
use std::path::Path;

/// What a newcomer reads for one task: the README, the concepts and a guide.
const FIRST_READING: usize = 3_500;

/// Whether a page, relative to the repository, is in the manual or is the README of the library, the command or a
/// store.
pub(super) fn is_for_users(page: &Path) -> bool {
    if page.starts_with("docs") {
        let is_elsewhere = ["CHANGELOG.md", "CONTRIBUTING.md"].iter().any(|name| page.ends_with(name));
        return !page.starts_with("docs/internals") && !is_elsewhere;
    }
    let is_elsewhere =
        ["conformance-tests", "examples", "support", "testing", "tools"].iter().any(|top| page.starts_with(top));
    page.ends_with("README.md") && !is_elsewhere
}

/// Returns a message for each guide that is too long.
pub(super) fn excess(top: &Path) -> TaskResult<Vec<String>> {
    let words = |page: &Path| read(&top.join(page)).map(|text| text.split_whitespace().count());
    let introduction = words(Path::new("README.md"))? + words(Path::new("docs/CONCEPTS.md"))?;
    let mut messages = Vec::new();
    for guide in files(top, "md")?.iter().filter(|page| page.starts_with("docs/guides")) {
        let count = introduction + words(guide)?;
        if count > FIRST_READING {
            messages.push(format!(
                "the README, the concepts and {} have {count} words, and may have {FIRST_READING}; move a rare case \
                 into the reference",
                guide.display()
            ));
        }
    }
    Ok(messages)
}

#[cfg(test)]
mod tests {
    use super::super::folder_with;

    fn excess(page: &str, words: usize) -> Vec<String> {
        let text = "word ".repeat(words);
        super::excess(folder_with(&[("README.md", "one"), ("docs/CONCEPTS.md", "two"), (page, &text)]).path()).unwrap()
    }

    #[test]
    fn one_word_above_the_limit_is_reported() {
        assert!(excess("docs/guides/a.md", 3_498).is_empty());
        assert_eq!(excess("docs/guides/a.md", 3_499).len(), 1);
    }

    #[test]
    fn only_a_first_reading_has_a_limit() {
        for page in ["docs/internals/RULES.md", "docs/reference/jobs.md", "dlock-redis/README.md"] {
            assert!(excess(page, 30_000).is_empty(), "{page}");
        }
    }
}
