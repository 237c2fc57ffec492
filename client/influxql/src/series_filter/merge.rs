//! Lists the series that match the parts of a long list of tag values, and combines them into one
//! ascending sequence with a k-way merge.
//!
//! Invariants: only one read is open at a time. Each part buffers at most its share of the memory
//! plus one key, and requests more keys when its buffer is empty.

use std::{cmp::Reverse, collections::BinaryHeap, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::Query;
use quorate_protocol::select::Listed;

use super::{Filtered, KEY_BYTES, Names, Part, for_keys};
use crate::{
    error::Error,
    source::{Items, Keys},
};

/// The most memory for the keys of all parts.
const LISTED_BYTES: usize = 4 << 20;

/// The keys of the accepted series.
pub(super) fn keys(of: &Filtered, query: &Query, parts: Vec<Part>) -> Items<Bytes> {
    let most = LISTED_BYTES.min(of.budget.limits().memory_bytes as usize / 8);
    let share = most / parts.len().max(1);
    let query = Arc::new(for_keys(query));
    let of_part = |part| {
        let of = of.clone();
        let query = Arc::clone(&query);
        let after = Some(Bytes::new());
        let cursor = Cursor { of, query, part, share, after };
        stream::try_unfold(cursor, Cursor::advance).try_flatten().boxed()
    };
    union(parts.into_iter().map(of_part).collect())
}

/// The position in the keys of one part.
struct Cursor {
    of: Filtered,
    query: Arc<Query>,
    part: Part,
    share: usize,
    /// The last key that was listed, which is empty at the start. `None` after the end.
    after: Option<Bytes>,
}

impl Cursor {
    /// Lists as many further keys as fit into the share.
    async fn advance(mut self) -> Result<Option<(Items<Bytes>, Self)>, Error> {
        let Some(after) = self.after.take() else { return Ok(None) };
        let Filtered { source, filter, budget } = &self.of;
        let later =
            (!after.is_empty()).then(|| source.narrowed(Keys::After(after.clone()))).flatten();
        // A limit keeps the pages small. A source that begins at its first key again would use it up on the earlier ones.
        let limit = later.is_some().then_some(self.share / KEY_BYTES + 1);
        let query = Query { limit, ..self.part.narrow(&self.query) };
        let mut keys = later.as_ref().unwrap_or(source).list(query, Listed::Series);
        let mut found = Names::new(budget);
        let mut count = 0;
        while let Some(key) = keys.try_next().await? {
            budget.pause().await;
            if key > after && (filter.accepts)(&key) {
                found.insert(&key)?;
            }
            count += 1;
            if found.held.bytes() > self.share || limit == Some(count) {
                self.after = Some(Bytes::copy_from_slice(&key));
                break;
            }
        }
        Ok(Some((found.into_items(), self)))
    }
}

/// Merges ascending lists. A key that several of them have comes once.
fn union(lists: Vec<Items<Bytes>>) -> Items<Bytes> {
    // The heap has the next key of each list, except for the lists that are due.
    let due: Vec<_> = (0..lists.len()).collect();
    let state = (due, lists, BinaryHeap::new());
    let keys = stream::try_unfold(state, |(mut due, mut lists, mut heads)| async move {
        while let Some(at) = due.pop() {
            heads.extend(lists[at].try_next().await?.map(|key| Reverse((key, at))));
        }
        let Some(Reverse((least, _))) = heads.peek().cloned() else { return Ok(None) };
        while let Some(Reverse((key, at))) = heads.peek()
            && *key == least
        {
            due.push(*at);
            heads.pop();
        }
        Ok::<_, Error>(Some((least, (due, lists, heads))))
    });
    keys.boxed()
}
