//! What the table must look like, and how users create it.

/// The partition key, which is the name of the lock.
pub(crate) const KEY: &str = "lock_key";

/// The table permissions that locks require. Listing locks also requires `dynamodb:Scan`, and `create=true` requires
/// `dynamodb:CreateTable`.
pub const RIGHTS: &[&str] = &["dynamodb:GetItem", "dynamodb:PutItem"];

/// Returns the command that creates the table.
pub fn table_command(table: &str) -> String {
    format!(
        "aws dynamodb create-table --table-name {table} --billing-mode PAY_PER_REQUEST --attribute-definitions \
         AttributeName={KEY},AttributeType=S --key-schema AttributeName={KEY},KeyType=HASH"
    )
}

/// Returns instructions for creating the table, for use in error messages.
pub(crate) fn advice(table: &str) -> String {
    format!(
        "the table {table:?} needs the string {KEY} as partition key, and no sort key; add create=true to the URL, or \
         run: {}; locks also need the permissions {}",
        table_command(table),
        RIGHTS.join(", ")
    )
}
