//! On DynamoDB, the benchmark compares dlock with Amazon's client.

use crate::harness::{Rival, Rivals};

const LOCKS: &[Rival] = &[Rival::java("Amazon's client", "amazon")];

pub(crate) const RIVALS: Rivals =
    Rivals { store: "DynamoDB", one_key: LOCKS, many_keys: LOCKS, short_holds: LOCKS, in_overview: 1 };
