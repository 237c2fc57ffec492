//! Lists the series that have one of many tag values. The values do not fit into one request, so
//! they are split into *sublists*. This file lists the series of each sublist, and combines them
//! into one ascending sequence with a k-way merge.
//!
//! Invariants: only one read is open at a time. Each sublist buffers at most its share of the
//! memory plus one key, and requests more keys when its buffer is empty.

use std::{cmp::Reverse, collections::BinaryHeap, sync::Arc};

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use quorate_client::Query;
use quorate_protocol::select::Listed;

use super::{BudgetedNameSet, FilteredSource, KEY_BYTES, TagValueSublist, for_keys};
use crate::{error::Error, source::Items};

/// The maximum memory for the buffered keys of all sublists.
const LISTED_BYTES: usize = 4 << 20;

/// The keys of the accepted series.
pub(super) fn keys(
    filtered: &FilteredSource,
    query: &Query,
    sublists: Vec<TagValueSublist>,
) -> Items<Bytes> {
    let most = LISTED_BYTES.min(filtered.budget.limits().memory_bytes as usize / 8);
    let buffer_bytes = most / sublists.len().max(1);
    let query = Arc::new(for_keys(query));
    let of_sublist = |sublist| {
        let filtered = filtered.clone();
        let query = Arc::clone(&query);
        let after = Some(Bytes::new());
        let cursor = SublistCursor { filtered, query, sublist, buffer_bytes, after };
        stream::try_unfold(cursor, SublistCursor::advance).try_flatten().boxed()
    };
    union(sublists.into_iter().map(of_sublist).collect())
}

/// A cursor over the keys of one sublist.
struct SublistCursor {
    filtered: FilteredSource,
    query: Arc<Query>,
    sublist: TagValueSublist,
    /// The memory for this sublist's buffered keys, in bytes.
    buffer_bytes: usize,
    /// The last key that was listed, which is empty at the start. `None` after the end.
    after: Option<Bytes>,
}

impl SublistCursor {
    /// Lists as many further keys as fit into the share.
    async fn advance(mut self) -> Result<Option<(Items<Bytes>, Self)>, Error> {
        let Some(after) = self.after.take() else { return Ok(None) };
        let FilteredSource { source, filter, budget } = &self.filtered;
        let later = (!after.is_empty()).then(|| source.listing_after(after.clone())).flatten();
        // A limit keeps the pages small. Set none if the source cannot resume after a key, because
        // the earlier keys would use it up.
        let limit = later.is_some().then_some(self.buffer_bytes / KEY_BYTES + 1);
        let query = Query { limit, ..self.sublist.narrow(&self.query) };
        let mut keys = later.as_ref().unwrap_or(source).list(query, Listed::Series);
        let mut found = BudgetedNameSet::new(budget);
        let mut count = 0;
        while let Some(key) = keys.try_next().await? {
            budget.pause().await;
            if key > after && (filter.accepts)(&key) {
                found.insert(&key)?;
            }
            count += 1;
            if found.held.bytes() > self.buffer_bytes || limit == Some(count) {
                self.after = Some(Bytes::copy_from_slice(&key));
                break;
            }
        }
        Ok(Some((found.into_items(), self)))
    }
}

/// Merges ascending lists. A key that several of them have comes once.
fn union(lists: Vec<Items<Bytes>>) -> Items<Bytes> {
    // The heap has the next key of each list, except for the lists in `due`, which must be read
    // first.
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
