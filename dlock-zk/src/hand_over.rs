//! Proves that a waiter's node has become the first one (rule Q2).
//!
//! A connection gets its events in the order of their transactions, and the driver passes them on in that order. After
//! a reconnect, the server sends the missed events in any order.

use crate::error::from_zk;
use crate::folders::{check_format, read_folder};
use crate::session::ZkSession;
use dlock_core::Result;
use dlock_core::backend::session::{Queue, QueueEntry};
use futures_core::future::BoxFuture;
use futures_util::FutureExt;
use futures_util::future::{join3, ready};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::slice;
use zookeeper_client::{Error as Zk, EventType, OneshotWatcher, StateWatcher};

/// See [`SessionStore::watch_hand_over`](dlock_core::backend::session::SessionStore::watch_hand_over).
pub(crate) async fn watch(
    session: &ZkSession,
    root: &str,
    folder: &str,
    ahead: &QueueEntry,
    own: &QueueEntry,
) -> Result<(BoxFuture<'static, bool>, Queue)> {
    let client = session.client()?;
    let Some(room) = session.watches.room_for(ahead.name.len() + own.name.len()) else {
        let (changed, _) = session.watch(root, folder, slice::from_ref(ahead)).await?;
        return Ok((changed.map(|()| false).boxed(), read_folder(folder, client.get_children(folder).await)?));
    };
    let mut states = client.state_watcher();
    // From here on, each change of the connection counts as new.
    states.state();
    // The server carries the requests out in order, so both watches are in place at the read.
    let of_own = client.get_and_watch_data(&own.name);
    let of_ahead = client.get_and_watch_data(&ahead.name);
    let (of_own, of_ahead, listed) = join3(of_own, of_ahead, client.get_children(folder)).await;
    let queue = read_folder(folder, listed)?;
    match (of_ahead, of_own) {
        (Ok((data, _, of_ahead)), Ok((_, _, of_own))) => {
            check_format(slice::from_ref(ahead), std::iter::once(data.as_slice()))?;
            let proof = async move {
                let _room = room;
                // The driver panics if its own task has ended.
                AssertUnwindSafe(is_deleted_first(of_ahead, of_own, states)).catch_unwind().await.unwrap_or(false)
            };
            Ok((proof.boxed(), queue))
        }
        (Err(Zk::NoNode), _) | (_, Err(Zk::NoNode)) => Ok((ready(false).boxed(), queue)),
        (Err(error), _) | (_, Err(error)) => Err(from_zk(error)),
    }
}

async fn is_deleted_first(ahead: OneshotWatcher, own: OneshotWatcher, mut states: StateWatcher) -> bool {
    let mut other_event = pin!(async {
        tokio::select! {
            _ = own.changed() => {}
            _ = states.changed() => {}
        }
    });
    let event = tokio::select! {
        event = ahead.changed() => event,
        () = &mut other_event => return false,
    };
    // The driver has its own thread, so only a look after this event sees all earlier ones. A task that has used up its
    // turn in tokio would see none.
    event.event_type == EventType::NodeDeleted && tokio::task::coop::unconstrained(other_event).now_or_never().is_none()
}
