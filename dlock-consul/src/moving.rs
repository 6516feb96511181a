//! Gives a queue entry to another session.

use crate::queues::{Queues, refused};
use crate::session::ConsulSession;
use crate::txn::Operation;
use dlock_core::backend::session::EntryMove;
use dlock_core::{Effect, HolderId, Result};
use std::sync::Arc;
use std::sync::atomic::Ordering;

pub(crate) async fn move_entry(queues: &Queues, step: &EntryMove<'_, Arc<ConsulSession>>) -> Result<bool> {
    let EntryMove { entry, from, to, value, .. } = step;
    let client = &queues.client;
    let name = entry.name.as_str();
    let (_, found) = client.read_all(name).await?;
    let old = found.iter().find(|key| key.key == name && step.applies_to(key.create_index.cast_signed(), &key.value()));
    let Some((old, owner)) = old.and_then(|old| Some((old, old.session.as_deref()?))) else { return Ok(false) };
    let own_mark = queues.names.mark(&to.id);
    let owners_mark = queues.names.mark(owner);
    let random = HolderId::random();
    let mut operations = vec![
        // Move nothing if the client has given the entry up in the meantime (rule R3).
        Operation::check_unmodified(&own_mark, to.mark_index.load(Ordering::Acquire)),
        Operation::check_unmodified(name, old.modify_index),
        Operation::unlock(name, owner),
        Operation::lock(name, &to.id, value),
    ];
    operations.extend(from.map(|_| Operation::lock(&owners_mark, owner, random.as_str().as_bytes())));
    to.on_add(entry);
    from.iter().chain([to]).for_each(|session| session.on_move(name));
    let answer = client.txn(&operations).await;
    if answer.as_ref().map_or_else(|error| error.effect() == Effect::NotApplied, |_| true) {
        to.on_reply(name, matches!(answer, Ok(Ok(_))));
    }
    let Err(refusals) = answer? else {
        to.on_created(entry);
        match from {
            Some(from) if from.id != to.id => from.forget(name),
            Some(_) => {}
            // If this fails, the empty session stays until its TTL has expired.
            None => drop(client.put::<bool>(&format!("/v1/session/destroy/{owner}"), &()).await),
        }
        return Ok(true);
    };
    match refusals.iter().min_by_key(|refusal| refusal.op_index) {
        Some(refusal) if refusal.op_index > 2 => Err(refused(to, refusal, &client.scope)),
        _ => queues.read_mark(to).await.map(|()| false),
    }
}
