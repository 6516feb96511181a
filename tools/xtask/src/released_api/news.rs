//! [`only_new`]: leaves out of a release's checks what earlier releases check already.

use std::collections::HashSet;

const START: &str = "const _: () = ";

fn checks(text: &str) -> impl Iterator<Item = &str> {
    text.split(START).skip(1).map(str::trim_end)
}

/// A check that consists of several parts: the names that it imports, or the members of a trait that it implements.
struct List<'a> {
    head: &'a str,
    parts: Vec<&'a str>,
    separator: &'static str,
    tail: &'static str,
}

impl<'a> List<'a> {
    fn of(check: &'a str) -> Option<Self> {
        let (opening, separator, tail) =
            if check.starts_with("{ use ") { ("::{", ", ", "}; };") } else { ("{\n", "\n", "\n} };") };
        let (head, parts) = check.split_at(check.find(opening)? + opening.len());
        Some(Self { head, parts: parts.strip_suffix(tail)?.split(separator).collect(), separator, tail })
    }

    fn is_trait(&self) -> bool {
        self.separator == "\n"
    }
}

/// Returns the checks of `all` that `earlier` lacks.
pub(super) fn only_new(all: &str, earlier: &str) -> String {
    let old_checks: HashSet<_> = checks(earlier).collect();
    let lists = checks(earlier).filter_map(List::of);
    let old_parts: HashSet<_> =
        lists.flat_map(|list| list.parts.into_iter().map(move |part| (list.head, part))).collect();
    let mut new = String::new();
    for check in checks(all).filter(|check| !old_checks.contains(check)) {
        let Some(list) = List::of(check) else {
            new += &format!("{START}{check}\n");
            continue;
        };
        // The first implementation of a trait has the required members, which every implementation needs.
        let first = checks(all).filter_map(List::of).find(|first| first.head == list.head && first.is_trait());
        let required = first.map_or_else(Vec::new, |first| first.parts);
        let is_new = |part: &&str| !old_parts.contains(&(list.head, *part));
        if list.parts.iter().any(is_new) {
            let parts: Vec<_> =
                list.parts.iter().copied().filter(|part| is_new(part) || required.contains(part)).collect();
            new += &format!("{START}{}{}{}\n", list.head, parts.join(list.separator), list.tail);
        }
    }
    new
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_lists_only_new_names_items_and_methods() {
        let file = |checks: &[&str]| checks.iter().map(|check| format!("{START}{check};\n")).collect::<String>();
        let required = "{ impl T for O {\n    fn a();\n} }";
        let earlier =
            file(&["{ use m::{A, B}; }", "{ fn f() {} }", required, "{ impl T for O {\n    fn a();\n    fn b();\n} }"]);
        let all = file(&[
            "{ use m::{A, B, C}; }",
            "{ use n::{A}; }",
            "{ fn f() {} }",
            "{ fn g() {} }",
            required,
            "{ impl T for O {\n    fn a();\n    fn b();\n    fn c();\n} }",
        ]);
        let new = file(&[
            "{ use m::{C}; }",
            "{ use n::{A}; }",
            "{ fn g() {} }",
            "{ impl T for O {\n    fn a();\n    fn c();\n} }",
        ]);
        assert_eq!(only_new(&all, &earlier), new);
        assert_eq!(only_new(&all, &(earlier + &new)), "");
    }
}
