//! Saves memory in a read that visits its shards a few at a time (see `sweep`). Such a read buffers
//! each shard's result for a series, called a *piece*, until it has visited all shards. This module
//! combines the pieces where it can, for example by adding up the aggregates of the same window.
//!
//! Invariant: the buffered pieces give the same query result as the original pieces would.

use bytes::Bytes;
use quorate_protocol::{
    aggregate::{FieldWindows, Partial},
    point::Value,
    rows::Rows,
    select::{Content, Evaluator, Output, Selection},
};

/// The estimated allocation overhead, in bytes, of one buffered result for a series, and of each
/// field in that result.
const OVERHEAD_BYTES: usize = 256;

/// Estimates the memory of a piece, in bytes. Its buffers may have twice the size of their
/// contents.
pub(in crate::read) fn bytes(piece: &Content) -> usize {
    let text = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
    let of_field = |field: &FieldWindows| {
        let has_text = field
            .windows
            .first()
            .is_some_and(|(_, partial)| matches!(partial.last.1, Value::String(_)));
        let windows = field.windows.iter().take_while(|_| has_text);
        let texts: usize =
            windows.map(|(_, partial)| text(&partial.first.1) + text(&partial.last.1)).sum();
        OVERHEAD_BYTES
            + field.name.len()
            + field.windows.capacity() * size_of::<(i64, Partial)>()
            + texts
    };
    OVERHEAD_BYTES
        + match piece {
            Content::Rows(rows) => 2 * rows.approximate_bytes(),
            Content::Windows(fields) => fields.iter().map(of_field).sum(),
        }
}

/// Adds `piece`, the next partial result for a series, to the results that are buffered in `kept`.
/// If the kind of `output` allows it, `piece` is merged into the last buffered result.
pub(super) fn keep(output: &Output, key: &Bytes, kept: &mut Vec<Content>, mut piece: Content) {
    if piece.is_empty() {
        return;
    }
    if let Output::Rows { limit: limit @ 1.., .. } = output {
        let rows = |piece: &Content| if let Content::Rows(rows) = piece { rows.len() } else { 0 };
        if kept.iter().map(rows).sum::<usize>() as u64 >= *limit {
            return;
        }
    }

    if let Content::Windows(fields) = &mut piece {
        // Replace the series key of each field with a clone of `key`. The decoded keys are slices
        // of a network frame, and would keep that whole frame in memory.
        for field in fields {
            field.key = key.clone();
        }
    }

    match (output, kept.last_mut(), piece) {
        (_, Some(Content::Windows(known)), Content::Windows(new)) if continues(known, &new) => {
            for field in new {
                merge_window(known, field);
            }
        }
        (Output::Picked(pick), Some(Content::Rows(known)), Content::Rows(new))
            if pick.grid.every() == 0 =>
        {
            match combine_selector_results(output, key, [known.clone(), new.clone()]) {
                Some(rows) => *known = rows,
                None => kept.push(Content::Rows(new)),
            }
        }
        (_, _, piece) => kept.push(piece),
    }
}

/// Whether all aggregates in `new` belong to a single time window, which is the last window in
/// `known`.
fn continues(known: &[FieldWindows], new: &[FieldWindows]) -> bool {
    let last = known.iter().filter_map(|field| Some(field.windows.last()?.0)).max();
    new.iter().flat_map(|field| &field.windows).all(|(start, _)| Some(*start) == last)
}

fn merge_window(known: &mut Vec<FieldWindows>, new: FieldWindows) {
    match known.binary_search_by_key(&(new.field, new.kind), |field| (field.field, field.kind)) {
        Err(at) => known.insert(at, new),
        Ok(at) => {
            for (start, more) in new.windows {
                match known[at].windows.last_mut().filter(|(last, _)| *last == start) {
                    Some((_, partial)) => partial.merge(&more),
                    None => known[at].windows.push((start, more)),
                }
            }
        }
    }
}

/// Combines two partial results of a selector, such as `max` or `last`, by applying the selector
/// again to the rows of both.
fn combine_selector_results(output: &Output, key: &Bytes, pieces: [Rows; 2]) -> Option<Rows> {
    let again =
        Evaluator::new(Selection { output: output.clone(), ..Selection::default() }).ok()?;
    let mut series = again.cut_after(usize::MAX).begin(key.clone())?;
    for rows in pieces {
        series.push(rows);
    }
    if let Content::Rows(rows) = series.finish()?.content { Some(rows) } else { None }
}
