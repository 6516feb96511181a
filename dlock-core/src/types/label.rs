//! The marks with which a stored label says what its holder is, and how a user's label is kept apart from them (rule
//! P5).

/// The beginnings of the labels of parked locks. Every client and every tool of the store shows them.
pub(crate) const FINISHED: &str = "[finished] ";
pub(crate) const TICKET: &str = "[ticket] ";
/// The id of a scope follows this mark at the end of a label.
pub(crate) const SCOPE: &str = "[scope ";

/// Without its space, a mark would still count once the mark of a scope follows it.
fn begins_like_a_mark(label: &str) -> bool {
    [FINISHED, TICKET].iter().any(|mark| label.trim_start_matches('\\').starts_with(mark.trim_end()))
}

/// Puts a backslash in front of everything in a user's label that looks like a mark.
pub(crate) fn escape(mut label: String) -> String {
    if begins_like_a_mark(&label) {
        label.insert(0, '\\');
    }
    if label.contains(SCOPE) { label.replace(SCOPE, &format!("\\{SCOPE}")) } else { label }
}

/// Returns the label as the user wrote it.
pub(crate) fn unescape(label: &str) -> String {
    let label = label.strip_prefix('\\').filter(|rest| begins_like_a_mark(rest)).unwrap_or(label);
    label.replace(&format!("\\{SCOPE}"), SCOPE)
}

/// Cuts a text to at most `bytes` bytes, and marks the cut.
pub(crate) fn cut(text: &str, bytes: usize) -> String {
    if text.len() <= bytes {
        return text.to_owned();
    }
    format!("{}…", beginning(text, bytes.saturating_sub('…'.len_utf8())))
}

/// The longest beginning of a text that has at most `bytes` bytes.
pub(crate) fn beginning(text: &str, bytes: usize) -> &str {
    let end = (0..=bytes.min(text.len())).rev().find(|end| text.is_char_boundary(*end));
    &text[..end.unwrap_or_default()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_marks_are_escaped_and_no_text_is_lost() {
        for (label, stored) in [
            ("deploy [ticket] 12", "deploy [ticket] 12"),
            (r"\host", r"\host"),
            ("[ticket] OPS-12", r"\[ticket] OPS-12"),
            ("[finished]", r"\[finished]"),
            (r"\[finished] a", r"\\[finished] a"),
            (r"a [scope 1] \[scope 2]", r"a \[scope 1] \\[scope 2]"),
        ] {
            assert_eq!((escape(label.to_owned()).as_str(), unescape(stored).as_str()), (stored, label));
        }
    }
}
