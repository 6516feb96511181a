//! [`in_groups`]: the concurrent reads of a listing.

use futures_util::future::join_all;
use futures_util::{Stream, StreamExt, stream};

/// Runs `size` reads at a time, and returns their results in order.
///
/// Unlike with `buffered`, no read is under way while the caller works on a result. Such a read would not be polled,
/// and would time out.
pub fn in_groups<F: Future>(reads: impl Iterator<Item = F>, size: usize) -> impl Stream<Item = F::Output> {
    stream::iter(reads).chunks(size).then(join_all).flat_map(stream::iter)
}
