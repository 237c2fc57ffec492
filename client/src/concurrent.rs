//! Asks several nodes at once, so that a silent node does not delay the others.

use futures_util::{Stream, StreamExt, stream};

/// Runs at most `most` futures at a time, and at least one. The results come as they finish.
pub(crate) fn concurrently<F: Future>(
    futures: Vec<F>,
    most: usize,
) -> impl Stream<Item = F::Output> + Unpin {
    // This takes no iterator, because a closure that is held across an await can make the caller's future lose `Send`.
    stream::iter(futures).buffer_unordered(most.max(1))
}
