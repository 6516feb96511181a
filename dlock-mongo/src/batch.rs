//! Writes the documents of many locks with one command, for which a majority confirms once.
//!
//! The reply only counts the written documents, but it names each statement that fails. So a statement that meets another version fails.

use crate::collection::{Collection, new_id};
use crate::error::{DUPLICATE_KEY, FAILED_CONVERSION, failed_statements, strange_reply};
use dlock_core::record::Change;
use dlock_core::{Moment, Result};
use mongodb::bson::{Document, doc};

/// `more` returns the fields that a document has besides its record. Returns the new versions, and `None` for each change that was not
/// written.
pub(crate) async fn swap(
    collection: &Collection,
    changes: &[Change<String>],
    more: impl Fn(&Change<String>) -> Document + Send,
    answer_by: Moment,
) -> Result<Vec<Option<String>>> {
    let mut versions = Vec::new();
    let mut statements = Vec::new();
    for change in changes {
        let version = new_id();
        statements.push(statement(collection.field, change, &version, more(change)));
        versions.push(Some(version));
    }
    let command = doc! { "update": &collection.name, "updates": statements, "ordered": false };
    let conflicts = [DUPLICATE_KEY, FAILED_CONVERSION];
    let reply = collection.deployment.write_each(&collection.database, command, &conflicts, answer_by).await;
    let reply = reply.map_err(|failure| collection.needs("the rights find, insert and update", failure))?;
    for failed in failed_statements(&reply.body) {
        let index = failed.get_i32("index").ok().and_then(|index| usize::try_from(index).ok());
        *index.and_then(|index| versions.get_mut(index)).ok_or_else(strange_reply)? = None;
    }
    let written = reply.body.get_i32("n").ok().and_then(|count| usize::try_from(count).ok());
    if written != Some(versions.iter().flatten().count()) {
        return Err(strange_reply());
    }
    let written = changes.iter().zip(&versions).filter(|(_, version)| version.is_some());
    written.for_each(|(change, _)| collection.marks.record_change(&change.key));
    Ok(versions)
}

/// If no document has the expected version, the server makes one from the query, and tries to insert it. For a new record, that fails if
/// the key exists. For any other, the pipeline fails, because that document has no text.
fn statement(field: &str, change: &Change<String>, version: &str, mut fields: Document) -> Document {
    let key = change.key.as_str();
    fields.extend(doc! { "_id": key, "v": version, field: change.next.encode() });
    let mut next = doc! { "$mergeObjects": [{ "$literal": fields }, { "at": "$$NOW" }] };
    if change.expected.is_some() {
        let has_text = doc! { "$eq": [{ "$type": format!("${field}") }, "string"] };
        next = doc! { "$cond": [has_text, next, { "$toInt": { "$concat": ["$v", " is not the present version"] } }] };
    }
    doc! {
        "q": { "_id": key, "v": change.expected.as_deref().unwrap_or(version) },
        "u": [{ "$replaceWith": next }],
        "upsert": true,
    }
}
