//! [`TableName`]: the name of the lock table, in the forms that statements need.

#[derive(Debug)]
pub struct TableName {
    /// Only the schema can have quotes, so the table's own name follows the last dot.
    pub(crate) identifier: String,
    /// The name as a string literal.
    pub(crate) string: String,
    /// A string literal with the schema, if the client has looked it up. Such a name may contain any character.
    pub(crate) found_schema: Option<String>,
}

impl TableName {
    /// A name that needs no escapes.
    pub(crate) fn plain(table: &str) -> Self {
        Self { identifier: table.to_owned(), string: format!("'{table}'"), found_schema: None }
    }
}
