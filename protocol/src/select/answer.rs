//! The result that a node returns for one series when it evaluates a query's `Selection`, and the
//! wire format of that result.
//!
//! Invariant: an answer that grows too large is cut off, and its `rest` then holds the time range
//! that is missing. The answer is complete for all other selected times. The reader gets the
//! remainder by asking again for `rest`.

use std::ops::Range;

use bytes::Bytes;

use super::{
    Table,
    pack::{PACKED_SERIES_BYTES, PackedRows, unpack},
    table::ONLY_DIGESTS,
};
use crate::{
    aggregate::FieldWindows,
    batch::{
        DecodeError,
        codec::{Reader, put_bytes, put_varint, zigzag},
    },
    point::MAX_KEY_LEN,
    rows::{BlockError, Rows},
};

pub(super) const HAS_DIGEST: u8 = 1;
const HAS_REST: u8 = 2;
const HAS_WINDOWS: u8 = 4;
pub(super) const IS_PACK: u8 = 8;

/// What a selection gives for one series.
#[derive(Clone, Debug, PartialEq)]
pub struct SeriesAnswer {
    /// The canonical series key.
    pub key: Bytes,
    /// The result. It may be empty if a digest was requested, because the digest also covers values
    /// that the condition filtered out.
    pub content: Content,
    /// The digest of all values that were read for the result, if one was asked for. If the owners'
    /// digests are equal, their merged rows give the same answer as each owner alone.
    pub digest: Option<u64>,
    /// The times that remain, if the answer was cut because of its size. Windows are never split by
    /// a cut.
    pub rest: Option<Range<i64>>,
}

/// The result for one series.
#[derive(Clone, Debug, PartialEq)]
pub enum Content {
    /// Rows in ascending order of time.
    Rows(Rows),
    /// The windows of each field, in ascending order of field id and type.
    Windows(Vec<FieldWindows>),
}

impl Content {
    /// Whether there is no row and no window.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Rows(rows) => rows.is_empty(),
            Self::Windows(fields) => fields.is_empty(),
        }
    }
}

impl SeriesAnswer {
    /// Appends the answer, as `SPEC.md` defines it.
    pub fn encode(&self, out: &mut Vec<u8>) {
        put_bytes(out, &self.key);
        let flag = |set: bool, flag: u8| if set { flag } else { 0 };
        out.push(
            flag(self.digest.is_some(), HAS_DIGEST)
                | flag(self.rest.is_some(), HAS_REST)
                | flag(matches!(self.content, Content::Windows(_)), HAS_WINDOWS),
        );
        if let Some(digest) = self.digest {
            out.extend_from_slice(&digest.to_le_bytes());
        }
        if let Some(rest) = &self.rest {
            put_varint(out, zigzag(rest.start));
            put_varint(out, zigzag(rest.end));
        }
        match &self.content {
            Content::Rows(rows) => rows.encode(out),
            Content::Windows(fields) => {
                let mut encoded = Vec::new();
                for field in fields {
                    encoded.clear();
                    field.encode(&mut encoded);
                    put_bytes(out, &encoded);
                }
            }
        }
    }

    /// Reads an answer back. The key shares the memory of `bytes`.
    ///
    /// # Errors
    /// The bytes are damaged, or break a rule of the format.
    pub fn decode(bytes: &Bytes) -> Result<Self, BlockError> {
        EncodedAnswer::parse(bytes)?.decode()
    }
}

/// A [`SeriesAnswer`] whose content is still encoded. A reader compares the answers of several
/// owners in this form, and decodes only one of them.
#[derive(Clone, Debug)]
pub struct EncodedAnswer {
    /// The canonical series key, as in [`SeriesAnswer::key`].
    pub key: Bytes,
    /// The digest of the values that were read, as in [`SeriesAnswer::digest`].
    pub digest: Option<u64>,
    /// The times that remain if the answer was cut, as in [`SeriesAnswer::rest`].
    pub rest: Option<Range<i64>>,
    /// Whether the content is windows, and not rows.
    pub has_windows: bool,
    content: Bytes,
    /// The rows, if they came in a pack. `content` is then empty.
    packed: Option<PackedRows>,
}

/// Reads a series key.
pub(super) fn series_key<'a>(reader: &mut Reader<'a>) -> Result<&'a [u8], DecodeError> {
    let key = reader.bytes()?;
    if !(1..=MAX_KEY_LEN).contains(&key.len()) {
        return Err(DecodeError::Invalid("a key is empty or too long"));
    }
    Ok(key)
}

impl EncodedAnswer {
    pub(super) const fn packed(key: Bytes, digest: Option<u64>, rows: PackedRows) -> Self {
        let content = Bytes::new();
        Self { key, digest, rest: None, has_windows: false, content, packed: Some(rows) }
    }

    /// The key of the last series that an entry covers.
    ///
    /// # Errors
    /// The bytes break a rule of the format.
    pub fn last_key(entry: &[u8]) -> Result<&[u8], DecodeError> {
        series_key(&mut Reader::new(entry))
    }

    /// The bytes that an entry counts towards the size of a page, besides its own.
    #[must_use]
    pub fn surcharge_of(entry: &[u8]) -> usize {
        let mut reader = Reader::new(entry);
        let flags = series_key(&mut reader).and_then(|_| reader.u8());
        if !flags.is_ok_and(|flags| flags & IS_PACK != 0) {
            return 0;
        }
        reader.count(2).map_or(0, |earlier| (earlier + 1) * PACKED_SERIES_BYTES)
    }

    /// This answer's share of [`Self::surcharge_of`] its entry.
    #[must_use]
    pub const fn surcharge(&self) -> usize {
        if self.packed.is_some() { PACKED_SERIES_BYTES } else { 0 }
    }

    /// Like [`Self::parse`], for an entry that may be a [pack](super::Packer) of many series. Calls
    /// `each` with each answer.
    ///
    /// # Errors
    /// The bytes break a rule of the format.
    pub fn parse_each(entry: &Bytes, mut each: impl FnMut(Self)) -> Result<(), DecodeError> {
        let mut reader = Reader::new(entry);
        let key = series_key(&mut reader)?;
        let flags = reader.u8()?;
        if flags & !HAS_DIGEST == IS_PACK {
            return unpack(entry, reader, key, flags & HAS_DIGEST != 0, each);
        }

        each(Self::parse(entry)?);
        Ok(())
    }

    /// Reads everything but the content. The result shares the memory of `bytes`.
    ///
    /// # Errors
    /// The bytes break a rule of the format.
    pub fn parse(bytes: &Bytes) -> Result<Self, DecodeError> {
        let mut reader = Reader::new(bytes);
        let key = bytes.slice_ref(series_key(&mut reader)?);
        let flags = reader.u8()?;
        if flags & !(HAS_DIGEST | HAS_REST | HAS_WINDOWS) != 0 {
            return Err(DecodeError::Invalid("an answer has unknown flags"));
        }
        let has = |flag: u8| flags & flag != 0;
        let digest = if has(HAS_DIGEST) { Some(u64::from_le_bytes(reader.array()?)) } else { None };
        let rest = if has(HAS_REST) { Some(reader.zigzag()?..reader.zigzag()?) } else { None };
        if rest.as_ref().is_some_and(Range::is_empty) {
            return Err(DecodeError::Invalid("the rest of an answer is empty"));
        }
        let content = bytes.slice_ref(reader.rest());
        Ok(Self { key, digest, rest, has_windows: has(HAS_WINDOWS), content, packed: None })
    }

    /// Decodes the content.
    ///
    /// # Errors
    /// The content is damaged, or breaks a rule of the format.
    pub fn decode(&self) -> Result<SeriesAnswer, BlockError> {
        let content = if let Some(rows) = &self.packed {
            Content::Rows(rows.decode()?)
        } else if self.has_windows {
            Content::Windows(self.windows()?)
        } else {
            Content::Rows(Rows::decode(&self.content)?)
        };
        let key = self.key.clone();
        let rest = self.rest.clone();
        Ok(SeriesAnswer { key, content, digest: self.digest, rest })
    }

    /// Decodes an entry of the answer to a selection with a [`Grouping`](super::Grouping). `None`
    /// means that the node gave up building a table, for example for lack of memory. The reader
    /// must then ask again, without a grouping, for all series after the previous entry.
    ///
    /// # Errors
    /// The content breaks a rule of the format.
    pub fn table(&self) -> Result<Option<Table>, DecodeError> {
        (!self.content.is_empty())
            .then(|| Table::decode(self.key.clone(), &self.content))
            .transpose()
    }

    /// Whether the entry is a table with digests only, which serves to confirm another owner's
    /// table.
    #[must_use]
    pub fn has_only_digests(&self) -> bool {
        self.content.first() == Some(&ONLY_DIGESTS)
    }

    /// Whether this answer confirms another owner's table, by having the same groups, windows and
    /// digests. `other` is that owner's encoded answer, and `table` is its decoded form. The
    /// comparison uses the encoded bytes, so this answer need not be decoded.
    #[must_use]
    pub fn confirms(&self, table: &Table, other: &Self) -> bool {
        let head = 1..table.head_len;
        table.has_digests()
            && matches!(self.content.first(), Some(1..=ONLY_DIGESTS))
            && self.content.get(head.clone()) == other.content.get(head)
    }

    fn windows(&self) -> Result<Vec<FieldWindows>, DecodeError> {
        let mut reader = Reader::new(&self.content);
        let mut fields: Vec<FieldWindows> = Vec::new();
        while reader.remaining() > 0 {
            fields.push(FieldWindows::decode(self.key.clone(), reader.bytes()?)?);
        }
        if !fields.is_sorted_by(|one, next| (one.field, one.kind) < (next.field, next.kind)) {
            return Err(DecodeError::Invalid("the fields of an answer are not sorted"));
        }
        Ok(fields)
    }
}
