//! [`Rows`]: the arguments of a statement for many locks.

use super::Arg;
use serde::{Serialize, Serializer};
use std::borrow::Cow;
use std::fmt::Write;

/// Begins the separator between two fields. The key of a note has the character 31.
const NEXT_FIELD: char = '\u{1d}';
/// Begins the separator between two rows.
const NEXT_ROW: char = '\u{1e}';

#[derive(Debug, Serialize)]
#[serde(untagged)]
pub(crate) enum Field<'a> {
    Text(Cow<'a, str>),
    Int(Option<i64>),
}

/// The names and values of one row, in the order of the statement's columns. The last columns may be missing.
#[derive(Debug)]
pub struct Fields<'a>(pub(crate) Vec<(&'static str, Field<'a>)>);

impl<'a> Fields<'a> {
    /// A row that has only a key.
    pub(crate) fn named(key: &'a str) -> Self {
        Self(vec![("name", Field::Text(key.into()))])
    }

    fn texts(&self) -> impl Iterator<Item = &str> {
        self.0.iter().filter_map(|(_, field)| if let Field::Text(text) = field { Some(&**text) } else { None })
    }
}

impl Serialize for Fields<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.0.iter().map(|(name, field)| (name, field)))
    }
}

#[derive(Debug)]
pub struct Rows {
    pub(crate) text: String,
    /// Ends each separator. It is empty unless a field contains the character with which a separator begins.
    boundary: String,
}

impl Rows {
    /// A JSON array with one object per row.
    pub(crate) fn json(rows: &[Fields<'_>]) -> Self {
        Self { text: serde_json::to_string(rows).expect("a row has only texts and numbers"), boundary: String::new() }
    }

    /// The fields between separators that none of them contains. PostgreSQL reads this twice as fast as JSON, and
    /// faster than arrays.
    pub(crate) fn separated(rows: &[Fields<'_>]) -> Self {
        let texts = || rows.iter().flat_map(Fields::texts);
        let mut boundary = String::new();
        while texts().any(|text| text.contains([NEXT_FIELD, NEXT_ROW]) && text.contains(&boundary)) {
            boundary = format!("{:x}", dlock_core::backend::random_id());
        }
        let mut text = String::new();
        for row in rows {
            for (index, (_, field)) in row.0.iter().enumerate() {
                if !text.is_empty() {
                    text.push(if index == 0 { NEXT_ROW } else { NEXT_FIELD });
                    text.push_str(&boundary);
                }
                match field {
                    Field::Text(field) => text.push_str(field),
                    Field::Int(Some(number)) => write!(text, "{number}").expect("a string has room"),
                    Field::Int(None) => {}
                }
            }
        }
        Self { text, boundary }
    }

    /// PostgreSQL's SQL that turns [`separated`](Self::separated) rows into the table `c`. Each column is a name and a
    /// type.
    pub(crate) fn table_of_separated(columns: &[(&str, &str)]) -> String {
        let column = |(number, (name, kind)): (usize, &(&str, &str))| match *kind {
            "text" => format!("f[{number}] AS {name}"),
            _ => format!("nullif(f[{number}], '')::{kind} AS {name}"),
        };
        let columns = Vec::from_iter((1..).zip(columns).map(column)).join(", ");
        let [field, row] = [NEXT_FIELD, NEXT_ROW].map(|start| format!("chr({}) || $2", u32::from(start)));
        // With `OFFSET 0`, the server splits each row only once. `SELECT $1` hides the number of rows from the planner,
        // which might otherwise scan the whole table.
        format!(
            "(SELECT {columns} FROM (SELECT string_to_array(one, {field}) AS f FROM unnest(string_to_array((SELECT \
             $1), {row})) one OFFSET 0) fields OFFSET 0) c"
        )
    }

    pub(crate) fn args(&self) -> [Arg<'_>; 2] {
        [Arg::Text(&self.text), Arg::Text(&self.boundary)]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(text: &str) -> Fields<'_> {
        Fields(vec![("name", Field::Text(text.into())), ("expected", Field::Int(None)), ("next", Field::Int(Some(-7)))])
    }

    #[test]
    fn no_text_can_add_a_field_or_a_row() {
        for text in ["plain", "a\u{1f}note", "a\u{1d}1", "a\u{1e}b\u{1d}", "\u{1e}"] {
            let Rows { text: joined, boundary } = Rows::separated(&[row(text), row("b")]);
            let rows = Vec::from_iter(joined.split(&format!("{NEXT_ROW}{boundary}")));
            let fields = rows.iter().map(|row| Vec::from_iter(row.split(&format!("{NEXT_FIELD}{boundary}"))));
            assert_eq!(Vec::from_iter(fields), [[text, "", "-7"], ["b", "", "-7"]]);
        }
    }

    #[test]
    fn json_has_an_object_per_row() {
        assert_eq!(Rows::json(&[row("a")]).text, r#"[{"name":"a","expected":null,"next":-7}]"#);
    }
}
