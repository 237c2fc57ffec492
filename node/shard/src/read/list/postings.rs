//! Lists measurements, tag keys and tag values from the names in the tag index, without visiting
//! each series.
//!
//! The index has a posting list of series ids for each measurement, tag and value, stored in
//! *chunks*. A listed *name* has the form `cpu`, `cpu,host` or `cpu,host=a`. After a chunk, the
//! pass *jumps* over the lists that cannot add a name.
//!
//! Invariant: a name is spelled exactly as in the series keys. Where the index does not determine
//! the spelling, the keys of the list's series are read. The index sorts unescaped values, and the
//! answer sorts escaped ones, so every jump in the index allows for both orders. A chunk adds a
//! name or causes a jump only if one of its series exists.

use quorate_protocol::{point::key::escape_tag, select::Listed};

use super::names::SmallestNames;
use crate::{
    format::{
        index::browse::{BrowseStep, IndexBrowser, PostingChunk},
        series,
    },
    read::{access::ShardSnapshot, walk::SeriesWalk},
    request::scope::{ScanScope, is_among},
};

/// The bytes that get a backslash before them in a tag, ascending. All of them sort before the
/// backslash, so escaping never moves a value forward.
const ESCAPED_BYTES: [u8; 3] = *b" ,=";
/// The index keeps the order of at least this many first bytes of a value, even if it truncates the
/// value.
const ORDERED_BYTES: usize = 64;

/// Begins a round at the first measurement that may have a wanted name.
pub(super) fn begin(scope: &ScanScope, names: &SmallestNames) -> IndexBrowser {
    // Seek only to the prefix before the first byte that is a comma or lower. A tag follows its
    // measurement after a comma, so `a,tag` sorts after `a!`, although `a` does not.
    let plain = names.after().iter().take(ORDERED_BYTES).take_while(|byte| **byte > b',').count();
    IndexBrowser::new(scope.measurement.as_deref(), &names.after()[..plain])
}

/// Adds the name of a chunk's posting list to `names`, and returns where the next name may be. With
/// a `walk`, the condition cannot be decided from a name, so the name counts only if the key of one
/// of its series is wanted.
pub(super) fn visit(
    chunk: &PostingChunk<'_>,
    at: ShardSnapshot<'_>,
    walk: Option<&SeriesWalk>,
    scope: &ScanScope,
    listed: &Listed,
    names: &mut SmallestNames,
) -> heed::Result<BrowseStep> {
    if let Some((mut name, next)) = name_and_next(chunk, scope, walk.is_none(), listed, names) {
        if walk.is_some() && name.is_some() && !wanted_keys(chunk, at, walk, scope, |_| false)? {
            name = None;
        }
        let is_passed_over = name.is_none() && matches!(next, BrowseStep::Chunk);
        if is_passed_over || !chunk.has_series(at.txn, at.tables)? {
            return Ok(BrowseStep::Chunk);
        }
        if let Some(name) = name {
            names.add(&name);
        }
        return Ok(next);
    }

    // The index does not determine the name, so take it from the keys of the chunk's series.
    wanted_keys(chunk, at, walk, scope, |key| {
        listed.names(key, |name| names.add(name));
        true
    })?;
    Ok(BrowseStep::Chunk)
}

/// Calls `each` with the keys of the chunk's wanted series, for as long as it returns true. Returns
/// whether it was stopped.
fn wanted_keys(
    chunk: &PostingChunk<'_>,
    at: ShardSnapshot<'_>,
    walk: Option<&SeriesWalk>,
    scope: &ScanScope,
    mut each: impl FnMut(&[u8]) -> bool,
) -> heed::Result<bool> {
    let is_due =
        |id: &_| walk.is_none_or(|walk| walk.may_want(at, *id)) && !at.time_slice.is_abandoned();
    for id in chunk.ids()?.into_iter().filter(is_due) {
        // An interrupted fold may have reserved an id that no series has.
        let Some(key) = series::key_of(at.txn, at.tables, id)? else { continue };
        if scope.wants(&key) && !each(&key) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns the chunk's name if it is wanted, and where the next name may be. Returns `None` if the
/// name cannot be derived from the index, so that series keys must be read.
fn name_and_next(
    chunk: &PostingChunk<'_>,
    scope: &ScanScope,
    can_decide_by_name: bool,
    listed: &Listed,
    names: &SmallestNames,
) -> Option<(Option<Vec<u8>>, BrowseStep)> {
    let measurement = chunk.measurement.as_deref()?;
    if names.is_beyond(&measurement[..measurement.len().min(ORDERED_BYTES)]) {
        return Some((None, BrowseStep::End));
    }
    let lacks =
        |names: &[Vec<u8>]| names.binary_search_by(|name| name[..].cmp(measurement)).is_err();
    if scope.condition.measurements().is_some_and(lacks) {
        return Some((None, BrowseStep::Measurement));
    }

    // If the condition tests no other tag than the listed one, it gives the same result for a name
    // as for its series.
    let wants = |name: &[u8]| !can_decide_by_name || scope.condition.decide(name) != Some(false);
    if *listed == Listed::Measurements {
        return Some((wants(measurement).then(|| measurement.to_vec()), BrowseStep::Measurement));
    }

    let tag = chunk.tag.as_deref()?;
    if tag.is_empty() || matches!(listed, Listed::TagValues(tags) if !is_among(tags, tag)) {
        return Some((None, BrowseStep::Tag));
    }

    let mut name = Vec::with_capacity(measurement.len() + tag.len() + ORDERED_BYTES);
    name.extend(measurement);
    name.push(b',');
    escape_tag(&mut name, tag);
    if *listed == Listed::TagKeys {
        return Some((wants(measurement).then_some(name), BrowseStep::Tag));
    }

    name.push(b'=');

    // A key may have an equals sign at the start of a value with or without a backslash.
    let value = chunk.value.as_deref().filter(|value| !value.starts_with(b"="))?;
    let start = name.len();
    name.extend(value.iter().take(ORDERED_BYTES));
    if names.is_beyond(&name) {
        return Some((None, BrowseStep::Tag));
    }

    name.truncate(start);
    escape_tag(&mut name, value);

    // An earlier round has listed this value, so jump towards the first one that is wanted.
    if names.is_behind(&name) {
        let after = names.after().strip_prefix(&name[..start]);
        return Some((None, after.map_or(BrowseStep::Tag, |after| skip(value, after))));
    }
    Some((wants(&name).then_some(name), BrowseStep::Chunk))
}

/// Jumps from an unescaped value towards the escaped value `after`, which does not sort before it.
/// The jump stops at each special byte, because the values that have it there may sort later once
/// they are escaped.
fn skip(value: &[u8], after: &[u8]) -> BrowseStep {
    let is_plain = |byte: &u8| *byte != 0 && !ESCAPED_BYTES.contains(byte);
    let plain = value.iter().take(ORDERED_BYTES).take_while(|byte| is_plain(byte));
    let Some(at) = plain.zip(after).position(|(byte, other)| byte != other) else {
        return BrowseStep::Chunk;
    };
    let special = ESCAPED_BYTES.into_iter().find(|special| *special > value[at]);
    BrowseStep::Value([&value[..at], &[special.unwrap_or(u8::MAX).min(after[at])]].concat())
}
