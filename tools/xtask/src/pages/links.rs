//! Follows the links that we have written in rustdoc's pages. lychee would also follow those in the texts that rustdoc
//! copies from other projects.

use super::{files, read};
use crate::shell::TaskResult;
use std::collections::hash_map::Entry;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};

/// The links and the anchors of one page.
#[derive(Default)]
pub(super) struct Page {
    pub(super) links: Vec<String>,
    pub(super) anchors: HashSet<String>,
}

/// Returns a message for each dead link in the HTML files. Links to other hosts are not followed.
pub(super) fn dead(top: &Path, parse: fn(&str) -> Page) -> TaskResult<Vec<String>> {
    let mut targets: HashMap<PathBuf, Page> = HashMap::new();
    let mut problems = Vec::new();
    for file in files(top, "html")?.into_iter().map(|file| top.join(file)) {
        for link in parse(&read(&file)?).links.iter().filter(|link| !is_external(link)) {
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = if path.is_empty() { file.clone() } else { file.with_file_name("").join(path) };
            let Ok(path) = path.canonicalize() else {
                problems.push(format!("{}: the link {link} leads to no file", file.display()));
                continue;
            };
            if anchor.is_empty() || path.extension().is_none_or(|one| one != "html") {
                continue;
            }
            let target = match targets.entry(path) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) => {
                    let page = parse(&read(new.key())?);
                    new.insert(page)
                }
            };
            // rustdoc links to another crate's item through a page that only redirects, and so has no anchors.
            let redirects = target.anchors.is_empty();
            if !redirects && !target.anchors.contains(anchor) {
                problems.push(format!("{}: the link {link} leads to no heading", file.display()));
            }
        }
    }
    Ok(problems)
}

pub(super) fn is_external(link: &str) -> bool {
    ["https://", "http://", "mailto:", "data:"].iter().any(|scheme| link.starts_with(scheme))
}

/// Returns the values that these attributes have in some HTML.
pub(super) fn attributes(html: &str, names: &[&str]) -> Vec<String> {
    let mut values = Vec::new();
    for name in names {
        let start = format!(" {name}=\"");
        values.extend(html.split(&start).skip(1).filter_map(|rest| rest.split('"').next()).map(str::to_owned));
    }
    values
}
