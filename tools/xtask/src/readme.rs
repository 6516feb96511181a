//! `cargo xtask readme`: generates the table of stores in README.md, and the tables of parameters in docs/reference/urls.md.

use crate::install::{build_programs, built_program};
use crate::shell::{TaskResult, at, output, root};

pub(crate) fn readme(check: bool) -> TaskResult {
    build_programs()?;
    for (tables, file) in [("stores", "README.md"), ("parameters", "docs/reference/urls.md")] {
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
