//! The tag index, an inverted index: for each measurement, tag and value, it lists the series that
//! have it.
//!
//! Each such *posting list* is stored in *chunks*. The key of a chunk consists of the three encoded
//! names and the chunk's first series id.
//!
//! Invariants: a series is in the index no later than its id is in the table `ids`, so the index
//! never misses a series. The index may have ids that an interrupted fold reserved and that no
//! series ever gets. Names that are too long for a key are truncated and hashed, so the index may
//! select too many series; the reader then checks their keys. `docs/spec/shards.md`, section 17,
//! has the format.

use std::borrow::Cow;

use quorate_protocol::point::key::{measurement_of, tags_of, unescaped_tag};

pub(crate) mod browse;
mod chunk;
pub(crate) mod measurement_search;
mod postings;
pub(crate) mod set;
pub(crate) mod tag_search;

pub(crate) use self::postings::NewPostings;
use super::series::SeriesId;

/// The maximum length of the encoding of a name that is stored in full.
const NAME_MAX: usize = 150;
/// The length to which the encoding of a longer name is truncated. Its hash follows.
const NAME_CUT: usize = 132;
/// Ends a name that is stored in full, as in the table `keys`.
const NAME_END: [u8; 2] = [0, 1];
/// Ends a truncated name. Its hash follows.
const TRUNCATED_NAME_END: [u8; 2] = [0, 2];
/// Follows each zero byte of a name, to tell it apart from `NAME_END` and `TRUNCATED_NAME_END`.
const ZERO_ESCAPE: u8 = 0xff;

/// Appends a name in an encoding that preserves its sort order, unless the name is truncated.
fn put_name(out: &mut Vec<u8>, name: &[u8]) {
    let start = out.len();
    for &byte in name {
        out.push(byte);
        if byte == 0 {
            out.push(ZERO_ESCAPE);
        }
        if out.len() - start > NAME_MAX - NAME_END.len() {
            out.truncate(start + NAME_CUT);
            // A zero byte keeps its escape, because otherwise the end of the name could not be
            // found.
            if out.last() == Some(&0) {
                out.push(ZERO_ESCAPE);
            }
            out.extend(TRUNCATED_NAME_END);
            out.extend(xxhash_rust::xxh3::xxh3_128(name).to_be_bytes());
            return;
        }
    }
    out.extend(NAME_END);
}

/// A name from the index, or `None` if it is truncated.
pub(crate) type IndexedName<'a> = Option<Cow<'a, [u8]>>;

/// Decodes the first name, and returns it with the remaining bytes.
fn take_name(form: &[u8]) -> Option<(IndexedName<'_>, &[u8])> {
    let mut name = Cow::<[u8]>::default();
    let mut rest = form;
    loop {
        let (text, tail) = rest.split_at(rest.iter().position(|byte| *byte == 0)?);
        if name.is_empty() {
            name = Cow::Borrowed(text);
        } else {
            name.to_mut().extend(text);
        }
        let (mark, tail) = tail.split_first_chunk()?;
        rest = tail;
        match *mark {
            NAME_END => return Some((Some(name), rest)),
            TRUNCATED_NAME_END => return Some((None, rest.get(16..)?)),
            [_, ZERO_ESCAPE] => name.to_mut().push(0),
            _ => return None,
        }
    }
}

/// Whether a name is stored in full, so that the index is exact for it.
fn is_exact(name: &[u8]) -> bool {
    let zeros = name.iter().filter(|byte| **byte == 0).count();
    name.len() + zeros <= NAME_MAX - NAME_END.len()
}

/// The common prefix of the keys of all chunks of a tag. `measurement` is escaped, and `tag` is
/// not. The empty tag with the empty value lists all series of the measurement.
fn tag_prefix(measurement: &[u8], tag: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(measurement.len() + tag.len() + 16);
    put_name(&mut out, measurement);
    put_name(&mut out, tag);
    out
}

/// The common prefix of the keys of all chunks of one unescaped tag value.
fn value_prefix(tag: &[u8], value: &[u8]) -> Vec<u8> {
    let mut out = tag.to_vec();
    put_name(&mut out, value);
    out
}

/// The key of a chunk.
fn chunk_key(prefix: &[u8], first: SeriesId) -> Vec<u8> {
    [prefix, &first.to_be_bytes()].concat()
}

/// Calls `each` with the key prefix of every posting list that has the series.
pub(crate) fn lists_of(key: &[u8], mut each: impl FnMut(&[u8])) {
    let measurement = measurement_of(key);
    let all = value_prefix(&tag_prefix(measurement, b""), b"");
    each(&all);
    for (tag, value) in tags_of(key) {
        let tag = tag_prefix(measurement, &unescaped_tag(tag));
        each(&value_prefix(&tag, &unescaped_tag(value)));
    }
}

/// Returns the key prefix of a chunk's list, and its ids. Returns `None` if the chunk is damaged.
pub(crate) fn read_chunk<'a>(key: &'a [u8], value: &[u8]) -> Option<(&'a [u8], Vec<SeriesId>)> {
    let (list, first) = key.split_last_chunk()?;
    let (_, tag) = take_name(list)?;
    let (_, of_value) = take_name(tag)?;
    let (_, rest) = take_name(of_value)?;
    let ids = chunk::decode(SeriesId::from_be_bytes(*first), value)?;
    rest.is_empty().then_some((list, ids))
}

/// The keys and values of the chunks for some ascending ids of the list with this key prefix.
pub(crate) fn chunks(
    list: &[u8],
    mut ids: &[SeriesId],
) -> impl Iterator<Item = (Vec<u8>, Vec<u8>)> {
    std::iter::from_fn(move || {
        let key = chunk_key(list, *ids.first()?);
        let (value, count) = chunk::encode(ids);
        ids = ids.get(count.max(1)..).unwrap_or_default();
        Some((key, value))
    })
}

#[cfg(test)]
mod tests;
