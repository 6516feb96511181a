//! Turns each page of the manual that has a Rust program into the documentation of a struct, so that rustdoc tests the
//! program.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

const RUST: &str = "```rust";

fn pages(folder: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.is_dir() {
            found.extend(pages(&path)?);
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found.sort();
    Ok(found)
}

/// Returns the READMEs that their own crates don't test, because their programs name `dlocks` or read `DLOCK_URL`.
fn readmes(root: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = vec![root.join("README.md")];
    for entry in fs::read_dir(root)? {
        let folder = entry?.path();
        if fs::read_to_string(folder.join("src/lib.rs"))
            .is_ok_and(|source| source.contains("cfg_attr(not(doctest), doc"))
        {
            found.push(folder.join("README.md"));
        }
    }
    for readme in &found {
        println!("cargo::rerun-if-changed={}", readme.display());
    }
    found.sort();
    Ok(found)
}

/// The text by which a program shows that it needs a cargo feature, and whether that feature is on.
const FEATURES: [(&str, bool); 3] = [
    ("sqlx::", cfg!(feature = "sql")),
    ("metrics_exporter_prometheus::", cfg!(feature = "metrics")),
    ("rslock::", cfg!(feature = "rslock")),
];

/// Marks the programs whose feature is off as ignored.
fn with_ignored_programs(page: &str) -> String {
    let mut parts = page.split(RUST);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let program = part.split("```").next().unwrap_or_default();
        let is_ignored = FEATURES.iter().any(|(path, is_on)| !is_on && program.contains(path));
        text.extend([RUST, if is_ignored { ",ignore" } else { "" }, part]);
    }
    text
}

/// The programs that `tests/sql` includes: the name of the copy, the page, and a text that only this program has.
const INCLUDED: [(&str, &str, &str); 7] = [
    ("fence", "guides/protect-data.md", "fn add_interest("),
    ("migration", "guides/run-a-job.md", "fn migrate("),
    ("beside_session_lock", "guides/replace-your-lock.md", "fn book("),
    ("beside_transaction_lock", "reference/other-locks.md", "fn book("),
    ("without_old_lock", "guides/replace-your-lock.md", "fn book_without_old_lock("),
    ("partitions", "guides/recipes.md", "const OFFSET"),
    ("named_locks", "reference/other-locks.md", "struct NamedLocks"),
];

fn program_with<'a>(page: &'a str, text: &str) -> Option<&'a str> {
    page.split(RUST).skip(1).filter_map(|rest| rest.split("```").next()).find(|program| program.contains(text))
}

fn main() -> io::Result<()> {
    let docs = Path::new("../../docs");
    println!("cargo::rerun-if-changed={}", docs.display());
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    // The guides read this variable. Cargo also sets it when it runs the tests.
    println!("cargo::rustc-env=DLOCK_URL=memory:");
    for (name, path, text) in INCLUDED {
        let page = fs::read_to_string(docs.join(path))?;
        let program = program_with(&page, text).unwrap_or_else(|| panic!("{path} has no program with `{text}`"));
        fs::write(out.join(format!("{name}.rs")), program)?;
    }
    let mut structs = Vec::new();
    let root = Path::new("../..");
    for path in [pages(docs)?, readmes(root)?].concat() {
        let page = fs::read_to_string(&path)?;
        if page.contains(RUST) {
            let relative = path.strip_prefix(docs).or(path.strip_prefix(root)).unwrap_or(&path).with_extension("");
            let name = relative.to_string_lossy().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            let copy = out.join(format!("{name}.md"));
            fs::write(&copy, with_ignored_programs(&page))?;
            structs.push(format!(
                "\
#[doc = include_str!({copy:?})]
#[allow(non_camel_case_types, clippy::upper_case_acronyms)]
struct {name};
"
            ));
        }
    }
    assert!(!structs.is_empty(), "no page in {} has a Rust program", docs.display());
    fs::write(out.join("pages.rs"), structs.concat())
}
