//! Limits the length of the manual. Words are counted as by `wc -w`, so code counts too.

use super::{files, read};
use crate::shell::TaskResult;
use std::path::Path;

/// What a newcomer reads for one task: the README, the concepts and a guide.
const FIRST_READING: usize = 3_500;
const ALL_PAGES: usize = 27_000;

/// Whether a page, relative to the repository, is in the manual or is the README of the library, the command or a store.
pub(super) fn is_for_users(page: &Path) -> bool {
    if page.starts_with("docs") {
        return !page.starts_with("docs/internals") && !page.ends_with("CHANGELOG.md");
    }
    let is_elsewhere =
        ["conformance-tests", "examples", "support", "testing", "tools"].iter().any(|top| page.starts_with(top));
    page.ends_with("README.md") && !is_elsewhere
}

/// Returns a message for each limit that the pages exceed.
pub(super) fn excess(top: &Path) -> TaskResult<Vec<String>> {
    let words = |page: &Path| read(&top.join(page)).map(|text| text.split_whitespace().count());
    let introduction = words(Path::new("README.md"))? + words(Path::new("docs/CONCEPTS.md"))?;
    let mut readings = Vec::new();
    let mut total = 0;
    for page in files(top, "md")?.iter().filter(|page| is_for_users(page)) {
        let count = words(page)?;
        total += count;
        if page.starts_with("docs/guides") {
            readings.push((
                format!("the README, the concepts and {}", page.display()),
                introduction + count,
                FIRST_READING,
            ));
        }
    }
    readings.push(("the pages for users".to_owned(), total, ALL_PAGES));
    let too_long = readings.into_iter().filter(|(_, count, limit)| count > limit);
    let advice = "move a rare case into the rustdoc of the item that it concerns, or delete it";
    Ok(too_long
        .map(|(pages, count, limit)| format!("{pages} have {count} words, and may have {limit}; {advice}"))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::super::folder_with;

    fn excess(page: &str, words: usize) -> Vec<String> {
        let text = "word ".repeat(words);
        super::excess(folder_with(&[("README.md", "one"), ("docs/CONCEPTS.md", "two"), (page, &text)]).path()).unwrap()
    }

    #[test]
    fn one_word_above_a_limit_is_reported() {
        for (page, limit) in [("docs/guides/a.md", 3_500), ("dlock-redis/README.md", 27_000)] {
            assert_eq!((excess(page, limit - 2).len(), excess(page, limit - 1).len()), (0, 1), "{page}");
        }
    }

    #[test]
    fn internals_do_not_count() {
        assert!(excess("docs/internals/RULES.md", 30_000).is_empty());
    }
}
