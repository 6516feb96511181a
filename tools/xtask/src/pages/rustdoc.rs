//! Checks the HTML that rustdoc has written. rustdoc itself checks only links to items, and neither files nor anchors.

use super::links::{self, Page, attributes};
use super::{files, read};
use crate::shell::TaskResult;
use std::path::Path;

pub(super) fn dead_links(pages: &Path) -> TaskResult<Vec<String>> {
    links::dead(pages, parse)
}

/// Finds the examples of `dlocks` that name a crate which an application can't import. The module `backend` and its
/// guide are not for applications.
pub(super) fn examples_with_inner_crates(pages: &Path) -> TaskResult<Vec<String>> {
    let mut problems = Vec::new();
    let is_for_authors = |page: &Path| page.starts_with("backend") || page.starts_with("manual/add_a_store");
    for page in files(pages, "html")?.into_iter().filter(|page| !is_for_authors(page)) {
        let html = read(&pages.join(&page))?;
        let mut examples = html.split("rust-example-rendered").skip(1).filter_map(|rest| rest.split("</pre>").next());
        if examples.any(|example| example.contains("dlock_core")) {
            let advice = "write dlocks, after the hidden line `# use dlock_core as dlocks;`";
            problems.push(format!("{}: an example names dlock_core; {advice}", pages.join(page).display()));
        }
    }
    Ok(problems)
}

fn parse(html: &str) -> Page {
    // The implementations of traits repeat other projects' texts, whose links work only in those projects.
    let ends = ["trait", "synthetic", "blanket"].map(|kind| html.find(&format!(" id=\"{kind}-implementations\"")));
    let own = &html[..ends.into_iter().flatten().min().unwrap_or(html.len())];
    let texts = own.split("<div class=\"docblock\">").skip(1).filter_map(|rest| rest.split("</details>").next());
    let links = texts.flat_map(|text| [attributes(text, &["href", "src"]), unresolved(text)].concat());
    Page {
        // rustdoc writes the links to the source itself, and a script finds their lines.
        links: links.filter(|link| !link.contains(".rs.html#")).collect(),
        anchors: attributes(html, &["id"]).into_iter().collect(),
    }
}

/// When `dlocks` shows an item of another crate, rustdoc silently leaves a link in brackets if it can't resolve it
/// there.
fn unresolved(text: &str) -> Vec<String> {
    let names = text.split("[<code>").skip(1).filter_map(|rest| rest.split_once("</code>"));
    names.filter(|(_, after)| after.starts_with(']')).map(|(name, _)| format!("[{name}]")).collect()
}

#[cfg(test)]
mod tests {
    use super::super::folder_with;

    #[test]
    fn planted_dead_link_and_dead_anchor_are_found() {
        let links = ["guide/index.html#limits", "../docs/urls.md", "guide/index.html#gone"];
        let links = links.map(|link| format!("<a href=\"{link}\">text</a>")).concat();
        let front = format!("<details><div class=\"docblock\">{links}</div></details>");
        let folder = folder_with(&[("index.html", &front), ("guide/index.html", "<h2 id=\"limits\">Limits</h2>")]);
        let found = super::dead_links(folder.path()).unwrap();
        assert!(
            matches!(&found[..], [file, anchor] if file.contains("urls.md") && anchor.contains("#gone")),
            "{found:?}"
        );
    }

    #[test]
    fn link_that_rustdoc_has_left_in_brackets_is_found() {
        let folder = folder_with(&[("index.html", "<div class=\"docblock\">See [<code>ErrorKind</code>].</div>")]);
        let found = super::dead_links(folder.path()).unwrap();
        assert!(matches!(&found[..], [one] if one.contains("[ErrorKind]")), "{found:?}");
    }

    #[test]
    fn only_the_examples_for_backends_may_name_the_core() {
        let example = "<pre class=\"rust rust-example-rendered\"><code>dlock_core::Locks</code></pre>";
        let folder = folder_with(&[
            ("struct.Lock.html", example),
            ("backend/index.html", example),
            ("manual/add_a_store/index.html", example),
        ]);
        let found = super::examples_with_inner_crates(folder.path()).unwrap();
        assert!(matches!(&found[..], [one] if one.contains("struct.Lock.html")), "{found:?}");
    }
}
