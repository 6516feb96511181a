//! The links and anchors of Markdown pages, as GitHub shows them.

use super::links::{self, Page, attributes, is_external};
use super::words::is_for_users;
use super::{files, read};
use crate::shell::{TaskResult, at};
use pulldown_cmark::{BrokenLink, Event, LinkType, Options, Parser, Tag, TagEnd};
use std::path::Path;

pub(super) fn dead_links(top: &Path) -> TaskResult<Vec<String>> {
    links::dead(top, "md", parse)
}

/// A package's README is shown without the files around it, by the registry and by rustdoc.
pub(super) fn links_to_files(readme: &Path) -> TaskResult<Vec<String>> {
    let to_files = parse(&read(readme)?).links.into_iter().filter(|link| !link.starts_with('#') && !is_external(link));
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
        for link in parse(&checked.join("\n")).links {
            let target = file.with_file_name("").join(link.split('#').next().unwrap_or_default());
            if target.canonicalize().is_ok_and(|target| target.starts_with(&internals)) {
                let advice = "move what users need into the reference";
                problems.push(format!("{}: the link {link} leads to an internal page; {advice}", file.display()));
            }
        }
    }
    Ok(problems)
}

fn parse(text: &str) -> Page {
    // `[text][label]` without a definition becomes a link that leads nowhere. A plain `[text]` is usually not meant as
    // a link.
    let undefined = |link: BrokenLink<'_>| {
        (link.link_type != LinkType::Shortcut).then(|| (format!("[{}]", link.reference).into(), "".into()))
    };
    let mut page = Page::default();
    let mut heading = String::new();
    for event in Parser::new_with_broken_link_callback(text, Options::ENABLE_TABLES, Some(undefined)) {
        match event {
            Event::Start(Tag::Link { link_type: LinkType::Email, .. }) => {}
            Event::Start(Tag::Link { dest_url, .. } | Tag::Image { dest_url, .. }) => {
                page.links.push(dest_url.into_string())
            }
            Event::Html(html) | Event::InlineHtml(html) => {
                page.links.extend(attributes(&html, &["href", "src", "srcset"]));
                page.anchors.extend(attributes(&html, &["id", "name"]));
            }
            Event::Start(Tag::Heading { .. }) => heading.clear(),
            Event::Text(text) | Event::Code(text) => heading.push_str(&text),
            Event::End(TagEnd::Heading(_)) => add_anchor(&mut page, &heading),
            _ => {}
        }
    }
    page
}

/// A repeated heading gets a number.
fn add_anchor(page: &mut Page, heading: &str) {
    let kept = heading.to_lowercase().replace(|c: char| !c.is_alphanumeric() && !" -_".contains(c), "");
    let first = kept.replace(' ', "-");
    let mut anchor = first.clone();
    let mut repeats = 0;
    while !page.anchors.insert(anchor) {
        repeats += 1;
        anchor = format!("{first}-{repeats}");
    }
}

#[cfg(test)]
mod tests {
    use super::super::folder_with;
    use super::{dead_links, links_to_files, links_to_internals};

    const GUIDE: &str = "# Run `dlock`, once!\n## Limits\n## Limits\n```sh\n# a comment\n```\n[up](../README.md)";

    fn problems(readme: &str) -> Vec<String> {
        dead_links(folder_with(&[("README.md", readme), ("docs/guide.md", GUIDE)]).path()).unwrap()
    }

    #[test]
    fn working_links_are_accepted() {
        let links = "# Top\n[a](docs/guide.md#run-dlock-once) [b](docs/guide.md#limits-1) [c](docs) [d](#top) \
                     [e](https://example.com/x) `[f](code.md)` list[0]";
        assert_eq!(problems(links), [""; 0]);
    }

    #[test]
    fn planted_dead_link_is_found() {
        for link in ["[a](gone.md)", "![a](gone.svg)", "[a]\n\n[a]: gone.md", "[a][gone]", "<img src=\"gone.svg\">"] {
            let found = problems(link);
            assert!(
                matches!(&found[..], [one] if one.contains("gone") && one.contains("no file")),
                "{link}: {found:?}"
            );
        }
    }

    #[test]
    fn planted_dead_anchor_is_found() {
        for link in ["docs/guide.md#gone", "docs/guide.md#a-comment", "docs/guide.md#limits-2", "#limits"] {
            let found = problems(&format!("| a |\n|---|\n| [a]({link}) |"));
            assert!(
                matches!(&found[..], [one] if one.contains(link) && one.contains("no heading")),
                "{link}: {found:?}"
            );
        }
    }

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
