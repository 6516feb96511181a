//! Writes the documents of many locks with one command, for which a majority confirms once.
//!
//! The reply only counts the documents that it has met, but names each statement that inserts or fails. So a
//! replacement that meets another version fails. That takes the server as long as many writes, so only locks without
//! waiters share a command.

use crate::collection::{Collection, new_id};
use crate::error::{DUPLICATE_KEY, FAILED_CONVERSION, failed_statements, strange_reply};
use dlock_core::backend::record::Change;
use dlock_core::{Moment, Result};
use mongodb::bson::{Document, doc};

/// Whether a conflict is unlikely.
pub(crate) fn suits(change: &Change<String>) -> bool {
    change.next.queue.is_empty() && change.next.holders.len() <= 1
}

/// `more` returns the fields that a document has besides its record. Returns the new versions, and `None` for each
/// change that was not written.
pub(crate) async fn swap(
    collection: &Collection,
    changes: &[&Change<String>],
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
    let reply = reply.map_err(|failure| collection.needs("the permissions find, insert and update", failure))?;
    for failed in failed_statements(&reply.body) {
        *index_of(failed).and_then(|index| versions.get_mut(index)).ok_or_else(strange_reply)? = None;
    }
    let met = reply.body.get_i32("n").ok().and_then(|count| usize::try_from(count).ok());
    if met != Some(versions.iter().flatten().count()) {
        return Err(strange_reply());
    }
    let inserted = reply.body.get_array("upserted").into_iter().flatten();
    let inserted: Vec<_> = inserted.filter_map(|statement| index_of(statement.as_document()?)).collect();
    for (index, (change, version)) in changes.iter().zip(&mut versions).enumerate() {
        version.take_if(|_| change.expected.is_none() && !inserted.contains(&index));
    }
    let written = changes.iter().zip(&versions).filter(|(_, version)| version.is_some());
    written.for_each(|(change, _)| collection.marks.record_change(&change.key));
    Ok(versions)
}

fn index_of(statement: &Document) -> Option<usize> {
    usize::try_from(statement.get_i32("index").ok()?).ok()
}

/// If no document matches, the server makes one from the query, which has no text. A new record replaces only that one.
/// For any other record, the pipeline then fails.
fn statement(field: &str, change: &Change<String>, version: &str, mut fields: Document) -> Document {
    let key = change.key.as_str();
    fields.extend(doc! { "_id": key, "v": version, field: change.next.encode() });
    let next = doc! { "$mergeObjects": [{ "$literal": fields }, { "at": "$$NOW" }] };
    let has_text = doc! { "$eq": [{ "$type": format!("${field}") }, "string"] };
    let (query, next) = match &change.expected {
        // Another program's document stays as it is.
        None => (doc! { "_id": key, field: { "$type": "string" } }, doc! { "$cond": [has_text, "$$ROOT", next] }),
        Some(expected) => {
            let fail = doc! { "$toInt": { "$concat": ["$v", " is not the present version"] } };
            (doc! { "_id": key, "v": expected }, doc! { "$cond": [has_text, next, fail] })
        }
    };
    doc! { "q": query, "u": [{ "$replaceWith": next }], "upsert": true }
}
