//! Fencing for your own data in etcd. The server rejects the reads and writes of a holder once a later holder has used
//! the data.
//!
//! A holder can lose its lock without noticing. [`Fence::run`] adds a check of the holder's token to your transaction.
//! Use it for reads as well as writes:
//!
//! ```no_run
//! # mod dlocks { pub use dlock_core::*; pub use dlock_etcd as etcd; }
//! use dlocks::etcd::fence::Fence;
//! use etcd_client::{Client, Txn, TxnOp, TxnOpResponse};
//! type Error = Box<dyn std::error::Error + Send + Sync>;
//!
//! async fn deposit(locks: &dlocks::Locks, etcd: &Client) -> Result<(), Error> {
//!     let fence = Fence::new(etcd.clone());
//!     let guard = locks.lock("account/7").acquire().await?;
//!
//!     let read = Txn::new().and_then([TxnOp::get("accounts/7", None)]);
//!     let balance: i64 = match fence.run("fences/accounts/7", &guard, read).await?.op_responses().pop() {
//!         Some(TxnOpResponse::Get(found)) if found.count() > 0 => found.kvs()[0].value_str()?.parse()?,
//!         _ => 0,
//!     };
//!
//!     let write = Txn::new().and_then([TxnOp::put("accounts/7", (balance + 10).to_string(), None)]);
//!     fence.run("fences/accounts/7", &guard, write).await?; // fails if a later holder has read or written
//!     Ok(guard.release().await?)
//! }
//! ```
//!
//! Without the token in the read, the previous holder could still write after the new holder has read the data. The new
//! holder would then overwrite that change.
//!
//! `Client` and `Txn` come from `etcd-client` 0.21. The lock itself may be in another store, such as Redis.
//!
//! # Limits
//!
//! - **A transaction has at most 124 conditions, and as many operations in each branch.** The fence needs four of the
//!   128 that the server's `--max-txn-ops` allows by default.
//! - **The fence does not log in again.** If the server needs a password, give your client
//!   `ConnectOptions::with_auto_token_refresh`.
//! - **After a restore of the etcd that has the locks**, tokens decrease with its revisions. A fence in another store
//!   or cluster then rejects new holders too, and acquiring again does not help. Restore with `--bump-revision` and
//!   `--mark-compacted`, or give all clients a `token_offset` that is larger than every stored token.
//!
//! # Compared with Go's `IsOwner`
//!
//! `IsOwner` tests whether the holder's key still exists. That is not enough here, because the tasks of one client pass
//! a lock to each other under the same key. Each task has its own token, so the fence also rejects an earlier task's
//! write.
//!
//! # Format
//!
//! The fence key has the largest token of an exclusive holder. Holders of shared locks and permits write the key with
//! the suffix `%readers`, which has the smallest token that may still write. Both values have 20 decimal digits, with
//! leading zeros, because etcd compares values as text. So an exclusive holder in another language sends this
//! transaction:
//!
//! ```text
//! if value(FENCE) > TOKEN: refuse
//! else if value(FENCE%readers) > TOKEN: refuse
//! else: put(FENCE, TOKEN), and the holder's own operations
//! ```
//!
//! Keep the fence's keys for as long as you keep the data. Without them, the fence admits every token.

use crate::error::{
    classify, is_forbidden, is_full, is_invalid, is_lease_gone, is_token_refused, is_too_many_operations,
};
use dlock_core::fence::StaleToken;
use dlock_core::{Effect, Error, ErrorKind, FencingToken, Held, Result};
use etcd_client::{Client, Compare, CompareOp, KeyValue, KvClient, Txn, TxnOp, TxnOpResponse, TxnResponse};
use std::fmt;

/// The number of digits of the largest `u64`.
const DIGITS: usize = 20;

/// Runs fenced transactions through your own client. The [module](self) has an example.
#[derive(Clone)]
#[non_exhaustive]
pub struct Fence {
    client: KvClient,
}

impl Fence {
    /// Creates a fence for the data that `client` reaches. The client's own credentials and timeouts apply.
    pub fn new(client: Client) -> Self {
        Self { client: client.kv_client() }
    }

    /// Runs `txn`, unless a later holder has used the fence `key`. The check and `txn` are one atomic request.
    ///
    /// `key` must be reserved for the fence, outside the ranges that you read or delete. Use it with only one lock. The
    /// user needs the permission to read and write the keys that begin with it.
    ///
    /// The response is that of `txn`, so `succeeded` refers to its own conditions. Its header has the transaction's
    /// revision, so a watch from the next revision sees exactly the later changes.
    ///
    /// Holders of a shared lock or a permit are rejected only after a later exclusive holder has used the fence.
    ///
    /// # Cancel safety
    /// If the future is dropped, the server may still run the transaction, but never after a later holder's.
    ///
    /// # Errors
    /// - [`LeaseLost`](ErrorKind::LeaseLost): `held` is no longer valid, or a later holder has used the fence. In the
    ///   second case, the source is a [`StaleToken`]. Nothing was changed.
    /// - [`Corrupt`](ErrorKind::Corrupt): `key` contains something other than a token. Nothing was changed.
    /// - [`InvalidConfig`](ErrorKind::InvalidConfig): `txn` is [too long](self#limits), or invalid in another way, or
    ///   it names an etcd lease that has ended. Nothing was changed.
    /// - [`Unauthorized`](ErrorKind::Unauthorized): the user lacks a permission, or the client's login has expired.
    ///   Nothing was changed.
    /// - After any other error, [`Error::effect`] tells whether the transaction may have run. The call never repeats
    ///   it.
    pub async fn run(&self, key: &str, held: &Held, txn: Txn) -> Result<TxnResponse> {
        held.check()?;
        let claim = match held.fence_floor() {
            // The floor of an exclusive holder is its token.
            Some(floor) if floor != held.token() => Claim::Shared(floor),
            _ => Claim::Exclusive(held.token()),
        };
        self.send(key, claim, txn).await
    }

    /// Like [`run`](Self::run), for the token of an exclusive lock that another process holds.
    ///
    /// # Cancel safety
    /// The same as for `run`.
    ///
    /// # Errors
    /// The same errors as `run`.
    pub async fn run_with_token(&self, key: &str, token: FencingToken, txn: Txn) -> Result<TxnResponse> {
        self.send(key, Claim::Exclusive(token), txn).await
    }

    async fn send(&self, key: &str, claim: Claim, txn: Txn) -> Result<TxnResponse> {
        let in_context = |error: Error| error.during("fence", None).with_backend("etcd");
        if key.is_empty() {
            return Err(in_context(Error::invalid_config("the fence's key is empty; name a key, such as fences/NAME")));
        }
        let response = self.client.clone().txn(claim.guard(key, txn)).await;
        response.map_err(failed).and_then(|response| claim.outcome(key, response)).map_err(in_context)
    }
}

impl fmt::Debug for Fence {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Fence").finish_non_exhaustive()
    }
}

/// What a holder shows to the fence. The rules are those of [`Gate`](dlock_core::fence::Gate).
#[derive(Clone, Copy)]
enum Claim {
    /// The holder's token.
    Exclusive(FencingToken),
    /// The holder's fence floor.
    Shared(FencingToken),
}

impl Claim {
    fn token(self) -> FencingToken {
        let (Self::Exclusive(token) | Self::Shared(token)) = self;
        token
    }

    /// Nests `txn` in one transaction for each reason to refuse it.
    ///
    /// etcd has no "or", and any comparison of a missing key's value is false. So each condition describes a refusal,
    /// and the work stands in the `else` branch. A refusal reads the key that has caused it.
    fn guard(self, key: &str, txn: Txn) -> Txn {
        let readers = format!("{key}%readers");
        let token = self.token().0;
        let mut refusals = vec![(key, CompareOp::Greater, token), (key, CompareOp::Less, 0)];
        let raise = match self {
            Self::Exclusive(_) => {
                refusals.push((&readers, CompareOp::Greater, token));
                raise(key, token)
            }
            Self::Shared(_) => raise(&readers, token.saturating_add(1)),
        };
        let mut guarded = Txn::new();
        let mut operations = vec![raise, TxnOp::txn(txn)];
        for (key, order, number) in refusals {
            let is_refused = Compare::value(key, order, digits(number));
            guarded = Txn::new().when([is_refused]).and_then([TxnOp::get(key, None)]).or_else(operations);
            operations = vec![TxnOp::txn(guarded.clone())];
        }
        guarded
    }

    /// Finds the response to the caller's transaction in the response to [`guard`](Self::guard).
    fn outcome(self, key: &str, mut response: TxnResponse) -> Result<TxnResponse> {
        // etcd fills only the outermost header.
        let header = response.0.header.take();
        loop {
            let mut parts = response.op_responses();
            match (parts.pop(), parts.is_empty()) {
                (Some(TxnOpResponse::Txn(mut own)), false) => {
                    own.0.header = header;
                    return Ok(own);
                }
                (Some(TxnOpResponse::Txn(inner)), true) => response = inner,
                (Some(TxnOpResponse::Get(found)), true) => return Err(self.refusal(key, found.kvs().first())),
                _ => {
                    let message = "the server's response does not match the fenced transaction; use etcd 3.4 or newer";
                    return Err(Error::new(ErrorKind::Unexpected, message).with_effect(Effect::Unknown));
                }
            }
        }
    }

    fn refusal(self, key: &str, found: Option<&KeyValue>) -> Error {
        match found.and_then(|found| token_in(found.value())) {
            Some(highest) => StaleToken { token: self.token(), highest }.into(),
            None => {
                let message = format!("the fence {key:?} does not contain a token; give the fence a key of its own");
                Error::new(ErrorKind::Corrupt, message)
            }
        }
    }
}

/// Stores `number`, unless the key has at least this number. A holder's further reads then write nothing.
fn raise(key: &str, number: u64) -> TxnOp {
    let is_high_enough = Compare::value(key, CompareOp::Greater, digits(number.saturating_sub(1)));
    TxnOp::txn(Txn::new().when([is_high_enough]).or_else([TxnOp::put(key, digits(number), None)]))
}

fn digits(number: u64) -> String {
    format!("{number:0DIGITS$}")
}

fn token_in(value: &[u8]) -> Option<FencingToken> {
    if value.len() != DIGITS || !value.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(value).ok()?.parse().ok().map(FencingToken)
}

/// The messages of the store's own requests advise on dlock's URL, which the caller's client does not use.
fn failed(error: etcd_client::Error) -> Error {
    let (kind, effect) = classify(&error);
    let with_message = |message: &'static str| Error::new(kind, message).with_effect(effect);
    let converted = match kind {
        _ if is_token_refused(&error) => Error::new(
            ErrorKind::Unauthorized,
            "the login of the fence's client has expired; call its refresh_token, or connect with_auto_token_refresh",
        ),
        _ if is_forbidden(&error) => {
            with_message("the user lacks a permission; it must read and write the data and the fence's keys")
        }
        ErrorKind::Unauthorized => {
            with_message("the fence's client has no valid credentials; check its user and password")
        }
        _ if is_too_many_operations(&error) => Error::invalid_config(
            "the transaction has too many operations; use at most 124, or four less than the server's --max-txn-ops",
        ),
        _ if is_invalid(&error) => Error::invalid_config("the server rejected the transaction as invalid; correct it"),
        _ if is_lease_gone(&error) => {
            Error::invalid_config("the transaction puts a key with an etcd lease that has ended; grant a new lease")
        }
        _ if is_full(&error) => {
            with_message("the etcd database is full; compact it, defragment it and run `etcdctl alarm disarm`")
        }
        _ => with_message("the fenced transaction failed"),
    };
    converted.with_source(error)
}
