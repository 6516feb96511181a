//! `cargo xtask readme`: generates the list of stores in README.md, and their timings and parameters in the reference.

use crate::install::{build_programs, built_program};
use crate::shell::{TaskResult, at, output, root};

/// The argument of `store-table`, and the page that it updates.
const PAGES: [(&str, &str); 3] =
    [("store-list", "README.md"), ("stores", "docs/reference/stores.md"), ("parameters", "docs/reference/urls.md")];

pub(crate) fn readme(check: bool) -> TaskResult {
    build_programs()?;
    for (tables, file) in PAGES {
        let path = root().join(file);
        let text = std::fs::read_to_string(&path).map_err(at(&path))?;
        let new_text = output(built_program("store-table")?.arg(tables).arg(&path))?;
        if text == new_text {
            continue;
        }
        if check {
            return Err(format!("a table in {file} is outdated; run `cargo xtask readme`"));
        }
        std::fs::write(&path, new_text).map_err(at(&path))?;
    }
    Ok(())
}
