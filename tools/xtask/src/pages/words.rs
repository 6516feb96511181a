//! Limits what a newcomer must read for one task. Words are counted as by `wc -w`, so code counts too.

use super::{files, read};
use crate::shell::TaskResult;
use std::path::Path;

/// What a newcomer reads for one task: the README, the concepts and a guide.
const FIRST_READING: usize = 3_500;
/// This guide is for authors of backends, not for newcomers.
const FOR_AUTHORS: &str = "docs/guides/add-a-store.md";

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
    let concepts = words_outside_glossary(&read(&top.join("docs/CONCEPTS.md"))?);
    let introduction = words(Path::new("README.md"))? + concepts;
    let mut messages = Vec::new();
    for guide in files(top, "md")?.iter().filter(|page| page.starts_with("docs/guides") && !page.ends_with(FOR_AUTHORS))
    {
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

/// Readers look terms up in the glossary, so it is not part of a first reading.
fn words_outside_glossary(page: &str) -> usize {
    let (before, rest) = page.split_once("\n## Glossary\n").unwrap_or((page, ""));
    let after = rest.find("\n## ").map_or("", |heading| &rest[heading..]);
    before.split_whitespace().chain(after.split_whitespace()).count()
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
    fn only_the_glossary_of_the_concepts_is_not_counted() {
        let glossary = format!("one\n\n## Glossary\n\n{}\n", "word ".repeat(4_000));
        let excess = |concepts: &str, guide: &str| {
            let folder = folder_with(&[("README.md", ""), ("docs/CONCEPTS.md", concepts), ("docs/guides/a.md", guide)]);
            super::excess(folder.path()).unwrap().len()
        };
        assert_eq!(excess(&glossary, ""), 0);
        assert_eq!(excess("", &glossary), 1);
        assert_eq!(excess(&format!("{glossary}\n## More\n{}", "word ".repeat(4_000)), ""), 1);
    }

    #[test]
    fn only_a_first_reading_has_a_limit() {
        for page in ["docs/internals/RULES.md", "docs/reference/jobs.md", "dlock-redis/README.md", super::FOR_AUTHORS] {
            assert!(excess(page, 30_000).is_empty(), "{page}");
        }
    }
}
