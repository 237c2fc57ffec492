//! Decodes the wanted parts of a block.
//!
//! Invariant: a [`View`] has a valid checksum, a valid header, and sections that fill the block exactly. Each section
//! is checked when it is decoded. No memory is allocated for sections that the caller does not ask for.

use bytes::Bytes;
use quorate_protocol::{
    batch::{
        Column, Presence,
        codec::{Reader, packed},
    },
    id::{FieldId, Version},
    point::{MAX_KEY_LEN, MAX_TIME, MIN_TIME},
    rows::Rows,
    schema::FieldType,
};

use super::{
    BlockError, LastTimes, MAX_CELLS, MAX_ROWS, RowGroup, Span, VersionTable, bits, columns,
    excerpt::{Excerpt, WantedRows},
    statistics::Statistics,
    timestamps, versions,
};

/// The description of a column in the header of a block.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ColumnHead {
    /// The field.
    pub(crate) field: FieldId,
    /// Its name, unescaped.
    pub(crate) name: Bytes,
    /// Its type.
    pub(crate) kind: FieldType,
    /// The statistics of its values. Only blocks of one series without repeated times have them.
    pub(crate) statistics: Option<Statistics>,
}

/// A block whose checksum and header were checked.
#[derive(Clone, Debug)]
pub(crate) struct View<'a> {
    rows: usize,
    range: (i64, i64),
    spans: Vec<Span>,
    shared_versions: bool,
    heads: Vec<ColumnHead>,
    times: &'a [u8],
    versions: &'a [u8],
    columns: Vec<&'a [u8]>,
}

impl<'a> View<'a> {
    /// Checks the checksum and reads the header.
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, BlockError> {
        let mut reader = versions::open(bytes)?;
        let rows = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
        if rows == 0 {
            return Err(BlockError::Invalid("a block has no rows"));
        }
        if rows > MAX_ROWS {
            return Err(BlockError::TooLarge("too many rows"));
        }
        let range = read_range(&mut reader)?;
        let spans = read_spans(&mut reader, rows)?;
        let shared_versions = match reader.u8()? {
            0 => false,
            1 => true,
            _ => return Err(BlockError::Invalid("a kind of versions is unknown")),
        };
        let (times, versions) = (reader.varint()?, reader.varint()?);
        // A column takes at least nine bytes for its id, type, name, statistics flag and length.
        let count = reader.count(9)?;
        if count == 0 {
            return Err(BlockError::Invalid("a block has no columns"));
        }
        if count.saturating_mul(rows) > MAX_CELLS && !may_be_one_point(rows, count) {
            return Err(BlockError::TooLarge("too many cells"));
        }
        let solo = (spans.len() == 1).then_some(range);
        let mut heads: Vec<ColumnHead> = Vec::with_capacity(count);
        let mut lengths = Vec::with_capacity(count);
        for _ in 0..count {
            let head = read_head(&mut reader, rows, solo)?;
            let key = |head: &ColumnHead| (head.field, head.kind);
            if heads.last().is_some_and(|last| key(last) >= key(&head)) {
                return Err(BlockError::Invalid("columns do not ascend"));
            }
            heads.push(head);
            lengths.push(reader.varint()?);
        }
        let mut section = |len: u64| {
            let len = usize::try_from(len).map_err(|_| BlockError::Truncated)?;
            Ok::<_, BlockError>(reader.take(len)?)
        };
        let (times, versions) = (section(times)?, section(versions)?);
        let columns = lengths.into_iter().map(section).collect::<Result<_, _>>()?;
        reader.finish()?;
        Ok(Self { rows, range, spans, shared_versions, heads, times, versions, columns })
    }

    /// The earliest time according to the header, without the cost of the checksum. It is good only to confirm a time
    /// that is known from elsewhere.
    pub(crate) fn claimed_start(bytes: &[u8]) -> Option<i64> {
        let mut reader = Reader::new(bytes);
        let (_checksum, _format, _rows) =
            (reader.u32().ok()?, reader.u8().ok()?, reader.varint().ok()?);
        read_range(&mut reader).ok().map(|(first, _)| first)
    }

    /// The series and their rows, ascending.
    pub(crate) fn spans(&self) -> &[Span] {
        &self.spans
    }

    /// The number of rows, at least 1.
    pub(crate) const fn rows(&self) -> usize {
        self.rows
    }

    /// The earliest and the latest time of any row.
    pub(crate) const fn time_range(&self) -> (i64, i64) {
        self.range
    }

    /// Whether the block has its own version table, and so does not depend on its run.
    pub(crate) const fn is_self_contained(&self) -> bool {
        !self.shared_versions
    }

    /// The columns, in ascending order of (field, type).
    pub(crate) fn heads(&self) -> &[ColumnHead] {
        &self.heads
    }

    /// The time of each row, and whether a series has several rows with the same time.
    pub(crate) fn times(&self) -> Result<(Vec<i64>, bool), BlockError> {
        let (times, has_repeats) = timestamps::decode(self.times, &self.spans, self.rows)?;
        self.check_range(&times)?;
        Ok((times, has_repeats))
    }

    fn check_range(&self, times: &[i64]) -> Result<(), BlockError> {
        let ends =
            self.spans.iter().map(|span| (times[span.range().start], times[span.range().end - 1]));
        if ends.reduce(|all, ends| (all.0.min(ends.0), all.1.max(ends.1))) != Some(self.range) {
            return Err(BlockError::Invalid("times are not in the range that the head says"));
        }
        Ok(())
    }

    /// The version of each row. `table` is the version table of the block's run, if the run has one.
    pub(crate) fn versions(
        &self,
        table: Option<&VersionTable>,
    ) -> Result<Vec<Version>, BlockError> {
        let shared = match (self.shared_versions, table) {
            (false, _) => None,
            (true, Some(table)) => Some(table.versions()),
            (true, None) => return Err(BlockError::NoVersionTable),
        };
        versions::decode_rows(self.versions, self.rows, shared)
    }

    /// The rows in which each column has a value. No value is decoded.
    pub(crate) fn presence(&self) -> Result<Vec<Presence>, BlockError> {
        let of = |section: &&[u8]| bits::decode(&mut Reader::new(section), self.rows);
        self.columns.iter().map(of).collect()
    }

    /// Decodes the column with this index in [`Self::heads`].
    pub(crate) fn column(&self, at: usize) -> Result<Column, BlockError> {
        let (Some(head), Some(section)) = (self.heads.get(at), self.columns.get(at)) else {
            return Err(BlockError::Invalid("a column is not there"));
        };
        columns::decode(section, head, &Excerpt::whole(self.rows))
    }

    /// The first or the last row of a block of one series, from the statistics of the wanted columns. It has version 0.
    /// Returns `None` if `time` is neither end of the block, or a column has no statistics.
    pub(crate) fn end_row(&self, time: i64, wanted: &dyn Fn(&ColumnHead) -> bool) -> Option<Rows> {
        if time != self.range.0 && time != self.range.1 {
            return None;
        }
        let mut columns = Vec::new();
        for head in self.heads.iter().filter(|head| wanted(head)) {
            let Statistics { first, last, .. } = head.statistics.as_ref()?;
            if let Some((_, value)) = [first, last].into_iter().find(|(at, _)| *at == time) {
                let mut column = Column::new(head.field, head.name.clone(), head.kind);
                column.values.push(value.clone()).then(|| column.present.push(true))?;
                columns.push(column);
            }
        }
        Some(Rows { times: vec![time], versions: vec![Version(0)], columns })
    }

    /// Decodes all rows with only the wanted columns. Rows without a value in those columns are included.
    pub(crate) fn decode(
        &self,
        table: Option<&VersionTable>,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<RowGroup, BlockError> {
        self.group(self.times()?, table, wanted)
    }

    /// Like [`Self::decode`], for a reader of many blocks. A reader that names `rows` needs no versions, and gets neither
    /// those nor other rows, unless some rows share a time.
    pub(crate) fn decode_for(
        &self,
        last: &mut LastTimes,
        rows: Option<&WantedRows>,
        table: Option<&VersionTable>,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<RowGroup, BlockError> {
        let (times, has_repeats) = last.decode(self.times, &self.spans, self.rows)?;
        self.check_range(times)?;
        let Some(rows) = rows.filter(|_| !has_repeats) else {
            return self.group((times.to_vec(), has_repeats), table, wanted);
        };
        let sections = self.heads.iter().zip(&self.columns).filter(|(head, _)| wanted(head));
        let has_no_gaps = |(_, section): (_, &&[u8])| {
            bits::decode(&mut Reader::new(section), self.rows).is_ok_and(|it| it.is_all())
        };
        let only = rows.only.filter(|_| sections.clone().all(has_no_gaps));
        let (excerpt, spans) =
            Excerpt::of(&self.spans, times, &WantedRows { only, ..rows.clone() });
        if spans.is_empty() {
            return Ok(RowGroup::default());
        }
        let columns = sections.map(|(head, section)| columns::decode(section, head, &excerpt));
        let columns = columns.collect::<Result<_, _>>()?;
        self.checked(RowGroup { spans, times: excerpt.copy(times), versions: Vec::new(), columns })
    }

    fn group(
        &self,
        (times, has_repeats): (Vec<i64>, bool),
        table: Option<&VersionTable>,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<RowGroup, BlockError> {
        let versions = self.versions(table)?;
        let ascends = |at: usize| (times[at - 1], versions[at - 1]) < (times[at], versions[at]);
        let is_ordered = |span: &Span| (span.range().start + 1..span.range().end).all(ascends);
        if has_repeats && !self.spans.iter().all(is_ordered) {
            return Err(BlockError::Invalid("rows do not ascend by time and version"));
        }
        let wanted = (0..self.heads.len()).filter(|at| wanted(&self.heads[*at]));
        let columns = wanted.map(|at| self.column(at)).collect::<Result<_, _>>()?;
        self.checked(RowGroup { spans: self.spans.clone(), times, versions, columns })
    }

    fn checked(&self, group: RowGroup) -> Result<RowGroup, BlockError> {
        if group.columns.len() == self.heads.len() && !every_row(&group.columns, group.times.len())
        {
            return Err(BlockError::Invalid("a row has no values"));
        }
        Ok(group)
    }
}

/// Whether a block may be so large because of one point. The rows of a time stay in one block, and each field of a point
/// may come from a write of its own, which makes a row. Twice the limit leaves room for dropped fields and other times.
const fn may_be_one_point(rows: usize, columns: usize) -> bool {
    columns <= 2 * quorate_protocol::schema::MAX_FIELDS && rows <= 2 * columns
}

fn every_row(columns: &[Column], rows: usize) -> bool {
    if columns.iter().any(|column| column.present.is_all()) {
        return true;
    }
    let mut has = Presence::none(rows);
    columns.iter().for_each(|column| has.union(&column.present));
    has.is_all()
}

fn read_range(reader: &mut Reader<'_>) -> Result<(i64, i64), BlockError> {
    let first = i64::from_le_bytes(reader.array()?);
    let last = first.checked_add_unsigned(reader.varint()?);
    match last {
        Some(last) if first >= MIN_TIME && last <= MAX_TIME => Ok((first, last)),
        _ => Err(BlockError::Invalid("a time is out of range")),
    }
}

fn read_spans(reader: &mut Reader<'_>, rows: usize) -> Result<Vec<Span>, BlockError> {
    let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
    if count == 0 || count > rows {
        return Err(BlockError::Invalid("impossible series count"));
    }
    let series = packed::decode(reader, count)?;
    let counts = packed::decode(reader, count)?;
    let mut spans: Vec<Span> = Vec::with_capacity(count);
    let (mut end, mut last) = (0, 0);
    for (series, count) in series.into_iter().zip(counts) {
        let series = series.cast_unsigned();
        if series <= last {
            return Err(BlockError::Invalid("series do not ascend"));
        }
        last = series;
        let left = rows as u64 - u64::from(end);
        let count = u64::try_from(count).ok().filter(|count| (1..=left).contains(count));
        let count = count.ok_or(BlockError::Invalid("impossible row count of a series"))?;
        // `end` cannot overflow, because it is at most `rows`, which is at most `MAX_ROWS`.
        let start = end;
        end += count as u32;
        spans.push(Span { series, rows: start..end });
    }
    if end as usize == rows {
        Ok(spans)
    } else {
        Err(BlockError::Invalid("rows belong to no series"))
    }
}

fn read_head(
    reader: &mut Reader<'_>,
    rows: usize,
    solo: Option<(i64, i64)>,
) -> Result<ColumnHead, BlockError> {
    let field = FieldId(reader.u32()?);
    let kind = FieldType::from_u8(reader.u8()?);
    let kind = kind.ok_or(BlockError::Invalid("a field type is unknown"))?;
    let name = reader.bytes()?;
    if name.is_empty() || name.len() > MAX_KEY_LEN {
        return Err(BlockError::Invalid("a field's name is empty or too long"));
    }
    let name = Bytes::copy_from_slice(name);
    let statistics = match (reader.u8()?, solo) {
        (0, _) => None,
        (1, Some(range)) => Some(Statistics::decode(reader, kind, rows, range)?),
        _ => return Err(BlockError::Invalid("statistics are not expected")),
    };
    Ok(ColumnHead { field, name, kind, statistics })
}
