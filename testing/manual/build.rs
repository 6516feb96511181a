//! Turns each page under `docs/` that has a Rust program into the documentation of a struct, so that rustdoc tests the program.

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

/// Marks the programs that need the feature `sql` as ignored.
fn without_sql(page: &str) -> String {
    let mut parts = page.split(RUST);
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let program = part.split("```").next().unwrap_or_default();
        let needs_sql = ["sqlx::", "dlocks::sql::"].iter().any(|path| program.contains(path));
        text.extend([RUST, if needs_sql { ",ignore" } else { "" }, part]);
    }
    text
}

fn main() -> io::Result<()> {
    let docs = Path::new("../../docs");
    println!("cargo::rerun-if-changed={}", docs.display());
    let out = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets OUT_DIR"));
    let mut structs = Vec::new();
    for path in pages(docs)? {
        let page = fs::read_to_string(&path)?;
        if page.contains(RUST) {
            let relative = path.strip_prefix(docs).unwrap_or(&path).with_extension("");
            let name = relative.to_string_lossy().replace(|c: char| !c.is_ascii_alphanumeric(), "_");
            let copy = out.join(format!("{name}.md"));
            fs::write(&copy, if cfg!(feature = "sql") { page } else { without_sql(&page) })?;
            structs.push(format!("#[doc = include_str!({copy:?})]\n#[allow(non_camel_case_types)]\nstruct {name};\n"));
        }
    }
    assert!(!structs.is_empty(), "no page in {} has a Rust program", docs.display());
    fs::write(out.join("pages.rs"), structs.concat())
}
