//! Moves locks to another store while clients keep running. `docs/guides/change-the-store.md` describes the steps, and
//! `docs/internals/RULES.md` the rules M1 to M7.
//!
//! | module | job |
//! |---|---|
//! | `plan` | connects both stores, chooses the token offset, and makes the switch |
//! | `left_behind` | finds the locks that only the old store has |
//! | `backend` | the backend of a `move:` URL |
//! | `acquisition`, `lease`, `adopted`, `half` | take a lock in both stores, and keep it |
//! | `view` | shows the two states of a lock as one |
//! | `notes` | keeps each job's note in both stores |
//! | `pair` | the two stores, and whether the switch was made |
//! | `switches` | the note in which a store remembers its moves |
//! | `stragglers` | makes the old store refuse the clients that still have its URL |
//! | `offset` | adds `token_offset` to the tokens of a store |

mod acquisition;
mod adopted;
pub(crate) mod backend;
mod half;
mod lease;
mod left_behind;
mod notes;
pub(crate) mod offset;
mod pair;
mod permissions;
pub(crate) mod plan;
mod stragglers;
pub(crate) mod switches;
mod view;
