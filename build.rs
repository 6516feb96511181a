//! Prepares the pages of the manual for `src/manual.rs`.
//!
//! A page links to other files by relative paths, which lead nowhere in rustdoc. So each link to a page becomes a link
//! to that page's module, each picture is embedded, and each other link becomes text.

use std::path::{Component, Path, PathBuf};
use std::{env, fs, io};

const PAGES: [&str; 5] =
    ["README.md", "docs/CONCEPTS.md", "docs/SAFETY.md", "docs/PERFORMANCE.md", "docs/COMPATIBILITY.md"];
const FOLDERS: [&str; 2] = ["docs/guides", "docs/reference"];
/// This page is a part of the documentation of the module `backend`.
const BACKEND_PAGE: &str = "dlock-core/src/backend_checklist.md";

fn main() -> io::Result<()> {
    let mut pages = PAGES.map(PathBuf::from).to_vec();
    for folder in FOLDERS {
        println!("cargo::rerun-if-changed={folder}");
        for entry in fs::read_dir(folder)? {
            pages.push(entry?.path());
        }
    }
    pages.retain(|page| page.extension().is_some_and(|extension| extension == "md"));
    pages.sort();

    let mut modules = Vec::new();
    for page in &pages {
        let text = with_rustdoc_links(page, &pages)?;
        modules.push(format!("#[doc = {text:?}]\npub mod {} {{}}\n", module(page)));
    }
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    fs::write(out.join("manual.rs"), modules.concat())
}

fn read(file: &Path) -> io::Result<String> {
    println!("cargo::rerun-if-changed={}", file.display());
    fs::read_to_string(file).map_err(|error| io::Error::other(format!("{}: {error}", file.display())))
}

fn module(page: &Path) -> String {
    page.file_stem().unwrap_or_default().to_string_lossy().to_lowercase().replace('-', "_")
}

fn with_rustdoc_links(page: &Path, pages: &[PathBuf]) -> io::Result<String> {
    let mut parts: Vec<String> = read(page)?.split("```").map(str::to_owned).collect();
    // Every second part is code.
    for prose in parts.iter_mut().step_by(2) {
        let mut done = String::new();
        let mut rest = prose.as_str();
        while let Some(Link { before, text, target, after }) = Link::first_in(rest) {
            done += before;
            done += &rustdoc_link(text, target, page, pages)?;
            rest = after;
        }
        *prose = done + rest;
    }
    Ok(parts.join("```"))
}

struct Link<'a> {
    before: &'a str,
    text: &'a str,
    target: &'a str,
    after: &'a str,
}

impl<'a> Link<'a> {
    fn first_in(prose: &'a str) -> Option<Self> {
        let (left, right) = prose.split_once("](")?;
        let (before, text) = left.rsplit_once('[')?;
        let (target, after) = right.split_once(')')?;
        Some(Self { before, text, target, after })
    }
}

fn rustdoc_link(text: &str, target: &str, page: &Path, pages: &[PathBuf]) -> io::Result<String> {
    if target.starts_with('#') || target.contains("://") {
        return Ok(format!("[{text}]({target})"));
    }
    let (path, anchor) = target.split_at(target.find('#').unwrap_or(target.len()));
    let file = without_dots(&page.with_file_name(path));
    Ok(if pages.contains(&file) {
        format!("[{text}](crate::manual::{}{anchor})", module(&file))
    } else if file == Path::new(BACKEND_PAGE) {
        format!("[{text}](crate::backend{anchor})")
    } else if path.ends_with(".svg") {
        format!("[{text}](data:image/svg+xml,{})", percent_encoded(&read(&file)?))
    } else {
        format!("{text} (`{}`)", file.display())
    })
}

fn without_dots(path: &Path) -> PathBuf {
    let mut plain = PathBuf::new();
    for part in path.components() {
        if part == Component::ParentDir {
            plain.pop();
        } else {
            plain.push(part);
        }
    }
    plain
}

fn percent_encoded(text: &str) -> String {
    let encode = |byte: u8| if byte.is_ascii_alphanumeric() { char::from(byte).into() } else { format!("%{byte:02X}") };
    text.bytes().map(encode).collect::<Vec<String>>().concat()
}
