//! [`in_groups`]: sends independent requests together.

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};

/// The size of a group whose requests wait for the client's limiter. It fills the largest window (rule K5).
pub const LIMITED_GROUP: usize = 256;

/// Runs `size` requests at a time, and returns their results in order.
///
/// Unlike with `buffered`, no request is in flight while the caller works on a result. Such a request would not be
/// polled, and would time out.
pub fn in_groups<F: Future>(requests: impl Iterator<Item = F>, size: usize) -> impl Stream<Item = F::Output> {
    stream::iter(requests).chunks(size).then(join_all).flat_map(stream::iter)
}
