//! *Packs*: entries that hold the rows of many short series in shared columns. Encoding a few rows
//! by themselves costs far more than their values do.
//!
//! Invariants: a pack stands for the entries of its series, with the same keys, digests and rows.
//! So a reader compares owners and continues after a key as it does without packs, however each
//! owner has packed its series. The rows of a pack are decoded once, and only if one of its series
//! is used.

use std::{
    ops::Range,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;

use super::{
    Content, EncodedAnswer, SeriesAnswer,
    answer::{HAS_DIGEST, IS_PACK, series_key},
};
use crate::{
    batch::{
        DecodeError,
        codec::{Reader, packed, put_bytes, put_varint, times},
    },
    id::FieldId,
    point::{MAX_TIME, MIN_TIME},
    rows::{Column, Rows, RowsRef, block},
    schema::FieldType,
};

/// The bytes that each series of a pack counts towards the size of a page, besides its encoding. A
/// reader needs memory for each series, so a page must not have more of them than without packs.
pub(super) const PACKED_SERIES_BYTES: usize = 32;

/// The most rows in a pack that a reader accepts.
const MAX_ROWS: usize = 1 << 16;
/// The most memory of the answers in a pack. They should stay in the CPU cache.
const PACK_BYTES: usize = 48 << 10;
/// The memory of an answer without its key and rows.
const ANSWER_BYTES: usize = 128;
/// An answer is short if at least this many of its size fit into a pack.
const MIN_ANSWERS: usize = 4;

/// Collects consecutive answers, and encodes them as one entry.
#[derive(Debug)]
pub struct Packer {
    most_bytes: usize,
    answers: Vec<SeriesAnswer>,
    /// The fields that the answers have, in ascending order.
    fields: Vec<(FieldId, FieldType)>,
    rows: usize,
    /// The memory of the answers.
    bytes: usize,
}

impl Packer {
    /// A packer whose answers take at most about `most_bytes` of memory. Their rows must all have
    /// the version 0.
    #[must_use]
    pub fn new(most_bytes: usize) -> Self {
        let most_bytes = most_bytes.min(PACK_BYTES);
        Self { most_bytes, answers: Vec::new(), fields: Vec::new(), rows: 0, bytes: 0 }
    }

    /// Takes the answer for the next series. `pass_on` is called for each entry that this
    /// completes, after the entry was appended to `out`.
    pub fn push(
        &mut self,
        answer: SeriesAnswer,
        out: &mut Vec<u8>,
        mut pass_on: impl FnMut(&mut Vec<u8>),
    ) {
        let Some((rows, bytes)) = self.short_rows(&answer) else {
            self.flush(out, &mut pass_on);
            answer.encode(out);
            return pass_on(out);
        };

        // Each row gets a slot for each field of the pack, also for those that its series lacks.
        let ids = rows.columns.iter().map(|column| (column.field, column.kind()));
        let new_fields = ids.clone().filter(|id| self.fields.binary_search(id).is_err()).count();
        let slots = (self.rows + rows.len()) * (self.fields.len() + new_fields);
        let mixes_digests = (self.answers.first())
            .is_some_and(|first| first.digest.is_some() != answer.digest.is_some());
        if mixes_digests || (self.bytes + bytes).max(size_of::<u64>() * slots) > self.most_bytes {
            self.flush(out, &mut pass_on);
        }

        for id in ids {
            if let Err(at) = self.fields.binary_search(&id) {
                self.fields.insert(at, id);
            }
        }
        self.rows += rows.len();
        self.bytes += bytes;
        self.answers.push(answer);
    }

    /// The rows of an answer and its memory, if it belongs into a pack.
    fn short_rows<'a>(&self, answer: &'a SeriesAnswer) -> Option<(&'a Rows, usize)> {
        let Content::Rows(rows) = &answer.content else { return None };
        let bytes = ANSWER_BYTES + answer.key.len() + rows.approximate_bytes();
        (answer.rest.is_none() && bytes <= self.most_bytes / MIN_ANSWERS).then_some((rows, bytes))
    }

    /// Appends the collected answers to `out` as one entry, and calls `pass_on`. Does nothing if
    /// there are none.
    pub fn flush(&mut self, out: &mut Vec<u8>, mut pass_on: impl FnMut(&mut Vec<u8>)) {
        match &self.answers[..] {
            [] => return,
            [only] => only.encode(out),
            [earlier @ .., last] => self.encode(earlier, last, out),
        }
        self.answers.clear();
        self.fields.clear();
        self.rows = 0;
        self.bytes = 0;
        pass_on(out);
    }

    /// Appends the pack, as `SPEC.md` defines it.
    fn encode(&self, earlier: &[SeriesAnswer], last: &SeriesAnswer, out: &mut Vec<u8>) {
        put_bytes(out, &last.key);
        out.push(if last.digest.is_some() { IS_PACK | HAS_DIGEST } else { IS_PACK });
        put_varint(out, earlier.len() as u64);
        for answer in earlier {
            put_bytes(out, &answer.key);
        }
        for digest in self.answers.iter().filter_map(|answer| answer.digest) {
            out.extend_from_slice(&digest.to_le_bytes());
        }

        let mut counts = Vec::with_capacity(self.answers.len());
        let mut all_times = Vec::with_capacity(self.rows);
        let empty = |&(field, kind): &(FieldId, FieldType)| Column::new(field, Bytes::new(), kind);
        let mut columns: Vec<_> = self.fields.iter().map(empty).collect();
        for answer in &self.answers {
            let Content::Rows(rows) = &answer.content else { continue };
            for column in &rows.columns {
                let at = self.fields.partition_point(|id| *id < (column.field, column.kind()));
                let shared = &mut columns[at];
                if shared.name.is_empty() {
                    shared.name = column.name.clone();
                }
                shared.pad(all_times.len());
                shared.extend(column, 0..rows.len());
            }
            counts.push(rows.len() as i64);
            all_times.extend_from_slice(&rows.times);
        }
        for column in &mut columns {
            column.pad(all_times.len());
        }

        packed::encode(out, &counts);
        if !all_times.is_empty() {
            times::encode(out, &all_times, &counts, &mut Vec::new());
            block::encode_columns(out, &columns);
        }
    }
}

type TimesAndColumns = (Vec<i64>, Vec<Column>);

/// The rows of all series of a pack.
#[derive(Debug)]
struct SharedRows {
    /// The number of rows of each series.
    counts: Vec<usize>,
    encoded: Bytes,
    decoded: OnceLock<Result<TimesAndColumns, DecodeError>>,
}

impl SharedRows {
    fn decode(&self) -> Result<TimesAndColumns, DecodeError> {
        let mut reader = Reader::new(&self.encoded);
        let all_times = times::decode(&mut reader, &self.counts)?;
        if all_times.iter().any(|time| !(MIN_TIME..=MAX_TIME).contains(time)) {
            return Err(DecodeError::Invalid("a time is out of range"));
        }

        let columns = block::decode_columns(&mut reader, all_times.len())?;
        reader.finish()?;
        Ok((all_times, columns))
    }
}

/// The rows of one series in a pack.
#[derive(Clone, Debug)]
pub(super) struct PackedRows {
    shared: Arc<SharedRows>,
    rows: Range<u32>,
}

impl PackedRows {
    pub(super) fn decode(&self) -> Result<Rows, DecodeError> {
        let own = self.rows.start as usize..self.rows.end as usize;
        if own.is_empty() {
            return Ok(Rows::default());
        }

        let decoded = self.shared.decoded.get_or_init(|| self.shared.decode());
        let (times, columns) = decoded.as_ref().map_err(DecodeError::clone)?;
        if !times[own.clone()].is_sorted_by(|one, next| one < next) {
            return Err(DecodeError::Invalid("rows do not ascend by time"));
        }
        Ok(RowsRef { times, versions: &[], columns }.copy(own))
    }
}

/// Calls `each` with the answer for each series of a pack. `reader` has read the key of the last
/// series and the flags from `entry`.
pub(super) fn unpack(
    entry: &Bytes,
    mut reader: Reader<'_>,
    last_key: &[u8],
    has_digests: bool,
    mut each: impl FnMut(EncodedAnswer),
) -> Result<(), DecodeError> {
    let earlier = reader.count(2)?;
    let mut keys = Vec::with_capacity(earlier + 1);
    for _ in 0..earlier {
        keys.push(series_key(&mut reader)?);
    }
    keys.push(last_key);
    if !keys.is_sorted_by(|one, next| one < next) {
        return Err(DecodeError::Invalid("the keys of a pack do not ascend"));
    }

    let digest_bytes = if has_digests { size_of::<u64>() * keys.len() } else { 0 };
    let (digests, _) = reader.take(digest_bytes)?.as_chunks();

    let counts = packed::decode(&mut reader, keys.len())?.into_iter();
    let counts: Vec<_> = counts.map(|count| usize::try_from(count).unwrap_or(usize::MAX)).collect();
    if counts.iter().copied().fold(0, usize::saturating_add) > MAX_ROWS {
        return Err(DecodeError::TooLarge("too many rows"));
    }

    let encoded = entry.slice_ref(reader.rest());
    let shared = Arc::new(SharedRows { counts, encoded, decoded: OnceLock::new() });
    let mut end = 0;
    for (at, key) in keys.into_iter().enumerate() {
        let start = end;
        end = start + shared.counts[at] as u32;
        let rows = PackedRows { shared: Arc::clone(&shared), rows: start..end };
        let digest = digests.get(at).copied().map(u64::from_le_bytes);
        each(EncodedAnswer::packed(entry.slice_ref(key), digest, rows));
    }
    Ok(())
}
