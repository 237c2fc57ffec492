//! Encodes strings, either plainly or, if many repeat, with dictionary encoding.
//!
//! Invariant: all strings of a decoded column share one copy of the section's bytes. So the size of
//! the section bounds their memory, however often a string repeats. Format 2 compresses these
//! bytes.

use std::{
    collections::HashMap,
    hash::{BuildHasherDefault, DefaultHasher},
};

use bytes::Bytes;
use quorate_protocol::{
    batch::codec::{Reader, put_varint},
    point::MAX_STRING_LEN,
};

use super::{EncodeOptions, InvalidBlock, integers};
use crate::format::compressed;

/// The lengths of all strings, then their bytes.
const PLAIN: u8 = 0;
/// The number, lengths and bytes of the distinct strings, then an index for each value.
const DICTIONARY: u8 = 1;
/// Added to either of them if the bytes are compressed.
const COMPRESSED_FLAG: u8 = 2;

/// Fewer bytes than this are not compressed.
const MIN_COMPRESSED_BYTES: usize = 64;

/// Appends strings.
pub(super) fn encode(out: &mut Vec<u8>, values: &[Bytes], options: EncodeOptions<'_>) {
    let start = out.len();
    let encoding = match dictionary(values) {
        None => {
            out.push(PLAIN);
            put(out, values, options)
        }
        Some((distinct, indices)) => {
            out.push(DICTIONARY);
            put_varint(out, distinct.len() as u64);
            let encoding = put(out, &distinct, options);
            integers::encode(out, &indices, options.density);
            encoding
        }
    };
    out[start] |= encoding;
}

/// Returns the distinct strings in the order of their first occurrence, and the index of each value
/// among them. Returns `None` if more than half of the values are distinct.
fn dictionary(values: &[Bytes]) -> Option<(Vec<&Bytes>, Vec<i64>)> {
    let mut index_of: HashMap<&[u8], i64, BuildHasherDefault<DefaultHasher>> = HashMap::default();
    let mut distinct = Vec::new();
    let mut indices = Vec::with_capacity(values.len());
    let most = values.len() / 2;
    let mut last: Option<(&Bytes, i64)> = None;
    for value in values {
        let index = match last {
            Some((same, index)) if same == value => index,
            _ => *index_of.entry(value).or_insert_with(|| {
                distinct.push(value);
                distinct.len() as i64 - 1
            }),
        };
        if distinct.len() > most {
            return None;
        }
        indices.push(index);
        last = Some((value, index));
    }
    Some((distinct, indices))
}

/// Appends lengths and bytes, and returns [`COMPRESSED_FLAG`] or 0.
fn put<B: AsRef<[u8]>>(out: &mut Vec<u8>, values: &[B], options: EncodeOptions<'_>) -> u8 {
    let lengths: Vec<i64> = values.iter().map(|value| value.as_ref().len() as i64).collect();
    integers::encode(out, &lengths, options.density);
    let start = out.len();
    for value in values {
        out.extend_from_slice(value.as_ref());
    }
    let plain = &out[start..];
    let mut shorter = Vec::new();
    let is_compressed = options.is_format_2
        && plain.len() >= MIN_COMPRESSED_BYTES
        && compressed::put(&mut shorter, plain);
    // A small gain is not worth the time of every read.
    if !is_compressed || shorter.len() > plain.len() - plain.len() / 8 {
        return 0;
    }
    out.truncate(start);
    out.append(&mut shorter);
    COMPRESSED_FLAG
}

/// Reads `count` strings.
pub(super) fn decode(reader: &mut Reader<'_>, count: usize) -> Result<Vec<Bytes>, InvalidBlock> {
    let encoding = reader.u8()?;
    let is_compressed = encoding & COMPRESSED_FLAG != 0;
    match encoding & !COMPRESSED_FLAG {
        PLAIN => take(reader, count, is_compressed),
        DICTIONARY => {
            let distinct = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
            if distinct > count {
                return Err(InvalidBlock::Invalid("a dictionary is larger than its column"));
            }
            let distinct = take(reader, distinct, is_compressed)?;
            let indices = integers::decode(reader, count)?;
            let value = |index: i64| usize::try_from(index).ok().and_then(|at| distinct.get(at));
            let values = indices.into_iter().map(|index| value(index).cloned());
            values.collect::<Option<_>>().ok_or(InvalidBlock::Invalid("a string is not there"))
        }
        _ => Err(InvalidBlock::Invalid("unknown string encoding")),
    }
}

/// Reads the lengths and bytes of `count` strings, as `put` has written them.
fn take(
    reader: &mut Reader<'_>,
    count: usize,
    is_compressed: bool,
) -> Result<Vec<Bytes>, InvalidBlock> {
    let lengths = integers::decode(reader, count)?;
    let mut ends = Vec::with_capacity(count);
    let mut end = 0_usize;
    for length in lengths {
        let length = usize::try_from(length).unwrap_or(usize::MAX);
        if length > MAX_STRING_LEN {
            return Err(InvalidBlock::Invalid("a string is too long"));
        }
        // The sum cannot overflow: there are at most 2^20 strings of at most 2^20 bytes.
        end += length;
        ends.push(end);
    }
    let bytes = if is_compressed {
        compressed::take(reader, end).ok_or(InvalidBlock::Invalid("text is damaged"))?.into()
    } else {
        Bytes::copy_from_slice(reader.take(end)?)
    };
    let starts = std::iter::once(0).chain(ends.iter().copied());
    Ok(starts.zip(&ends).map(|(start, end)| bytes.slice(start..*end)).collect())
}
