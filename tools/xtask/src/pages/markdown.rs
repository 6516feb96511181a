//! Our own rules for the links of Markdown pages. lychee finds the dead links.

use super::links::{attributes, is_external};
use super::words::is_for_users;
use super::{files, read};
use crate::shell::{TaskResult, at};
use pulldown_cmark::{Event, LinkType, Options, Parser, Tag};
use std::path::Path;

/// A package's README is shown without the files around it, by the registry and by rustdoc.
pub(super) fn links_to_files(readme: &Path) -> TaskResult<Vec<String>> {
    let to_files = links(&read(readme)?).into_iter().filter(|link| !link.starts_with('#') && !is_external(link));
    let problem = |link| format!("{}: the link {link} is dead in the package; name the page instead", readme.display());
    Ok(to_files.map(problem).collect())
}

/// The start of the README's row for contributors, which may link to the internal pages.
const FOR_CONTRIBUTORS: &str = "| internals |";

/// Finds the links from the pages for users to `docs/internals`, which the package and its rustdoc lack.
pub(super) fn links_to_internals(top: &Path) -> TaskResult<Vec<String>> {
    let internals = top.canonicalize().map_err(at(top))?.join("docs/internals");
    let mut problems = Vec::new();
    for page in files(top, "md")?.iter().filter(|page| is_for_users(page) || page.ends_with("CHANGELOG.md")) {
        let file = top.join(page);
        let text = read(&file)?;
        let is_exempt = |line: &str| page == Path::new("README.md") && line.starts_with(FOR_CONTRIBUTORS);
        let checked: Vec<_> = text.lines().filter(|line| !is_exempt(line)).collect();
        for link in links(&checked.join("\n")) {
            let target = file.with_file_name("").join(link.split('#').next().unwrap_or_default());
            if target.canonicalize().is_ok_and(|target| target.starts_with(&internals)) {
                let advice = "move what users need into the reference";
                problems.push(format!("{}: the link {link} leads to an internal page; {advice}", file.display()));
            }
        }
    }
    Ok(problems)
}

fn links(page: &str) -> Vec<String> {
    let mut links = Vec::new();
    for event in Parser::new_ext(page, Options::ENABLE_TABLES) {
        match event {
            Event::Start(Tag::Link { link_type: LinkType::Email, .. }) => {}
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                links.push(dest_url.into_string())
            }
            Event::Html(html) | Event::InlineHtml(html) => links.extend(attributes(&html, &["href", "src", "srcset"])),
            _ => {}
        }
    }
    links
}

#[cfg(test)]
mod tests {
    use super::super::folder_with;
    use super::{links_to_files, links_to_internals};

    #[test]
    fn only_pages_for_contributors_may_link_to_the_internals() {
        let count = |page, text| {
            links_to_internals(folder_with(&[("docs/internals/RULES.md", ""), (page, text)]).path()).unwrap().len()
        };
        let row = "| a | b |\n|---|---|\n| internals | [a](docs/internals/RULES.md) |";
        for (page, text, expected) in [
            ("docs/guides/a.md", "[a](../internals/RULES.md#q)", 1),
            ("docs/SAFETY.md", "[a]\n\n[a]: ./internals", 1),
            ("docs/CHANGELOG.md", "<a href=\"internals/RULES.md\">a</a>", 1),
            ("docs/SAFETY.md", "| internals | [a](internals/RULES.md) |", 1),
            ("README.md", "[a](docs/internals/RULES.md)", 1),
            ("README.md", row, 0),
            ("docs/SAFETY.md", "[a](#top) [b](SAFETY.md) `internals/RULES.md`", 0),
            ("docs/CONTRIBUTING.md", "[a](internals/RULES.md)", 0),
            ("docs/internals/FLOW.md", "[a](RULES.md)", 0),
        ] {
            assert_eq!(count(page, text), expected, "{page}: {text}");
        }
    }

    #[test]
    fn readme_of_a_package_may_not_link_to_a_file() {
        let folder = folder_with(&[("README.md", "[a](../docs/guide.md) [b](#url) [c](https://example.com)")]);
        let found = links_to_files(&folder.path().join("README.md")).unwrap();
        assert!(matches!(&found[..], [one] if one.contains("../docs/guide.md")), "{found:?}");
    }
}
