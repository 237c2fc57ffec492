//! Parses the header of a block, and decodes only the columns and rows that a caller wants.
//!
//! A block consists of a header and of *sections*: one for the times, one for the versions, and one
//! for each column. A *sparse* block, whose one series has many fields with few values each, is
//! split into *bundles*. Each bundle has some of the columns, and its own times and versions for
//! the rows in which those have values.
//!
//! Invariant: a [`BlockView`] has a valid checksum, a valid header, and sections that fill the
//! block exactly. Each section is checked when it is decoded. No memory is allocated for sections
//! that the caller does not ask for.

use std::ops::Range;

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
    BUNDLES_FLAG, InvalidBlock, LastTimes, MAX_CELLS, MAX_ROWS, OWN_VERSIONS, PAGED_VERSIONS,
    RowGroup, SeriesSpan, SharedRunParts, TABLE_VERSIONS, TIMES_IN_LIST, VERSIONS_IN_LIST,
    VERSIONS_MASK, bits, columns,
    excerpt::{ListExcerpt, WantedRows},
    limits::may_be_one_point,
    shared,
    statistics::ColumnStatistics,
    timestamps, unseal, versions,
};

/// A block of one series with more cells than this is decoded field by field, even if it was not
/// stored in bundles.
const MAX_CELLS_DECODED_TOGETHER: usize = 1 << 20;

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
    pub(crate) statistics: Option<ColumnStatistics>,
}

/// A block whose checksum and header were checked.
#[derive(Clone, Debug)]
pub(crate) struct BlockView<'a> {
    rows: usize,
    /// The earliest and the latest time.
    range: (i64, i64),
    spans: Vec<SeriesSpan>,
    heads: Vec<ColumnHead>,
    /// The encoded section of each column, in the order of `heads`.
    columns: Vec<&'a [u8]>,
    /// The layout of each bundle, or of the whole block if it has no bundles.
    layouts: Vec<BundleLayout<'a>>,
}

/// The encoded times and versions that some columns share: those of a bundle, or of a whole block.
#[derive(Clone, Debug)]
struct BundleLayout<'a> {
    rows: usize,
    flags: u8,
    times: &'a [u8],
    versions: &'a [u8],
    /// The indices of its columns in [`BlockView::heads`].
    columns: Range<usize>,
}

impl BundleLayout<'_> {
    fn times<'s>(&'s self, shared: SharedRunParts<'s>) -> Result<&'s [u8], InvalidBlock> {
        shared.section(self.times, self.flags & TIMES_IN_LIST != 0)
    }

    fn versions(&self, shared: SharedRunParts<'_>) -> Result<Vec<Version>, InvalidBlock> {
        let section = shared.section(self.versions, self.flags & VERSIONS_IN_LIST != 0)?;
        versions::decode_rows(section, self.rows, self.flags & VERSIONS_MASK, shared)
    }
}

impl<'a> BlockView<'a> {
    /// Checks the checksum and reads the header. This accepts a block of one series that has too
    /// many cells, because an earlier release stored such blocks. For bytes from elsewhere, the
    /// caller must also call [`Self::within`].
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, InvalidBlock> {
        let (format, mut reader) = unseal(bytes)?;
        let rows = read_rows(&mut reader, MAX_ROWS)?;
        let range = read_range(&mut reader)?;
        let spans = read_spans(&mut reader, rows)?;
        let mut view = Self {
            rows,
            range,
            spans,
            heads: Vec::new(),
            columns: Vec::new(),
            layouts: Vec::new(),
        };

        if format == 2 && view.spans.len() == 1 && reader.rest().first() == Some(&BUNDLES_FLAG) {
            reader.u8()?;
            let mut left = rows;
            while left > 0 {
                let rows = read_rows(&mut reader, left)?;
                view.read_layout(&mut reader, rows, format)?;
                left -= rows;
            }
        } else {
            view.read_layout(&mut reader, rows, format)?;
        }
        reader.finish()?;

        // Only blocks of one series were ever stored with too many cells.
        if view.spans.len() == 1 { Ok(view) } else { view.within(MAX_CELLS) }
    }

    /// Fails if the block has more than `cells` cells. The limit is [`MAX_CELLS`], except in tests.
    pub(crate) fn within(self, cells: usize) -> Result<Self, InvalidBlock> {
        if self.exceeds(cells) { Err(InvalidBlock::TooLarge("too many cells")) } else { Ok(self) }
    }

    /// Whether the block has more cells than a new block may have.
    pub(crate) fn is_oversized(&self) -> bool {
        self.exceeds(MAX_CELLS)
    }

    fn exceeds(&self, limit: usize) -> bool {
        let cells: usize =
            self.layouts.iter().map(|layout| layout.rows * layout.columns.len()).sum();
        cells > limit && !may_be_one_point(self.rows, self.heads.len())
    }

    /// Reads the rest of the header, and the sections, of a bundle or a whole block with `rows`
    /// rows.
    fn read_layout(
        &mut self,
        reader: &mut Reader<'a>,
        rows: usize,
        format: u8,
    ) -> Result<(), InvalidBlock> {
        let flags = reader.u8()?;
        let is_known = match format {
            1 => flags <= TABLE_VERSIONS,
            _ => flags & !(TIMES_IN_LIST | VERSIONS_IN_LIST) <= PAGED_VERSIONS,
        };
        if !is_known {
            return Err(InvalidBlock::Invalid("unknown encoding of row versions"));
        }

        let times = reader.varint()?;
        let versions = reader.varint()?;

        // A column takes at least nine bytes for its id, type, name, statistics flag and length.
        let count = reader.count(9)?;
        if count == 0 {
            return Err(InvalidBlock::Invalid("a block has no columns"));
        }

        // Read the head of each column, and the length of its section.
        let solo_range = (self.spans.len() == 1).then_some(self.range);
        let first = self.heads.len();
        self.heads.reserve(count);
        let mut lengths = Vec::with_capacity(count);
        for _ in 0..count {
            let head = read_head(reader, rows, solo_range)?;
            let key = |head: &ColumnHead| (head.field, head.kind);
            if self.heads.last().is_some_and(|last| key(last) >= key(&head)) {
                return Err(InvalidBlock::Invalid("columns do not ascend"));
            }
            self.heads.push(head);
            lengths.push(reader.varint()?);
        }

        // The sections follow the header: the times, the versions, and one for each column.
        let mut section = |len: u64| {
            let len = usize::try_from(len).map_err(|_| InvalidBlock::Truncated)?;
            Ok::<_, InvalidBlock>(reader.take(len)?)
        };
        let times = section(times)?;
        let versions = section(versions)?;
        self.columns.reserve(count);
        for len in lengths {
            self.columns.push(section(len)?);
        }

        self.layouts.push(BundleLayout {
            rows,
            flags,
            times,
            versions,
            columns: first..self.heads.len(),
        });
        Ok(())
    }

    /// Reads the earliest time from the header, without the cost of checking the checksum. The
    /// result may be damaged, so use it only to confirm a time that is known from elsewhere.
    pub(crate) fn claimed_start(bytes: &[u8]) -> Option<i64> {
        Self::claimed_range(bytes).map(|(first, _)| first)
    }

    /// Like [`Self::claimed_start`], for the earliest and the latest time.
    pub(crate) fn claimed_range(bytes: &[u8]) -> Option<(i64, i64)> {
        let mut reader = Reader::new(bytes);
        let _checksum = reader.u32().ok()?;
        let _format = reader.u8().ok()?;
        let _rows = reader.varint().ok()?;
        read_range(&mut reader).ok()
    }

    /// The series and their rows, ascending.
    pub(crate) fn spans(&self) -> &[SeriesSpan] {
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

    /// Whether the block can be decoded without the shared data of its run.
    pub(crate) fn is_self_contained(&self) -> bool {
        self.layouts.iter().all(|layout| layout.flags == OWN_VERSIONS)
    }

    /// Whether the block needs the version table of its run.
    pub(crate) fn needs_table(&self) -> bool {
        self.layouts.iter().any(|layout| layout.flags & VERSIONS_MASK == TABLE_VERSIONS)
    }

    /// The slots of the run's shared lists of times or versions that the block refers to.
    pub(crate) fn lists(&self) -> impl Iterator<Item = i64> {
        let sections = self.layouts.iter().flat_map(|layout| {
            [(layout.times, TIMES_IN_LIST), (layout.versions, VERSIONS_IN_LIST)]
                .map(|(section, flag)| (layout.flags & flag != 0).then_some(section))
        });
        sections.flatten().filter_map(|section| shared::slot_in(section).ok())
    }

    /// Whether the block has one series and must be read with [`Self::bundles`]. That is true if it
    /// is stored in bundles. It is also true if it has very many cells, as a point whose fields
    /// came in thousands of writes has in format 1.
    pub(crate) fn is_sparse(&self) -> bool {
        self.layouts.len() > 1
            || (self.spans.len() == 1 && self.rows * self.heads.len() > MAX_CELLS_DECODED_TOGETHER)
    }

    /// The columns, in ascending order of (field, type).
    pub(crate) fn heads(&self) -> &[ColumnHead] {
        &self.heads
    }

    /// The layout of a block without bundles.
    fn only_layout(&self) -> Result<&BundleLayout<'a>, InvalidBlock> {
        match &self.layouts[..] {
            [layout] => Ok(layout),
            _ => Err(InvalidBlock::Invalid("the rows of the block are in bundles")),
        }
    }

    /// The time of each row, and whether a series has several rows with the same time.
    pub(crate) fn times<'s>(
        &self,
        shared: impl Into<SharedRunParts<'s>>,
    ) -> Result<(Vec<i64>, bool), InvalidBlock> {
        let section = self.only_layout()?.times(shared.into())?;
        let (times, has_repeats) = timestamps::decode(section, &self.spans, self.rows)?;
        self.check_range(&times)?;
        Ok((times, has_repeats))
    }

    /// Checks `times` against the time range in the header. `times` may cover only the first series
    /// of the block. Those must lie within the range, and the times of all series must span it
    /// exactly.
    fn check_range(&self, times: &[i64]) -> Result<(), InvalidBlock> {
        let spans = self.spans.iter().take_while(|span| span.range().end <= times.len());
        let ends = spans.map(|span| (times[span.range().start], times[span.range().end - 1]));

        // If some series were not decoded, assume that they span the header's range.
        let others = (times.len() < self.rows).then_some(self.range);
        let range = ends.chain(others).reduce(|all, ends| (all.0.min(ends.0), all.1.max(ends.1)));
        if range != Some(self.range) {
            return Err(InvalidBlock::Invalid(
                "timestamps are outside the time range in the block header",
            ));
        }
        Ok(())
    }

    /// The version of each row. If the block has bundles, their versions are concatenated.
    pub(crate) fn versions<'s>(
        &self,
        shared: impl Into<SharedRunParts<'s>>,
    ) -> Result<Vec<Version>, InvalidBlock> {
        let shared = shared.into();
        let mut all = self.layouts.iter().map(|layout| layout.versions(shared));
        let first = all.next().transpose()?.unwrap_or_default();
        all.try_fold(first, |mut all, more| {
            all.append(&mut more?);
            Ok(all)
        })
    }

    /// For each column, the rows of its bundle or block in which it has a value. No value is
    /// decoded.
    pub(crate) fn presence(&self) -> Result<Vec<Presence>, InvalidBlock> {
        let columns = self
            .layouts
            .iter()
            .flat_map(|layout| layout.columns.clone().map(|at| (at, layout.rows)));
        columns.map(|(at, rows)| bits::decode(&mut Reader::new(self.columns[at]), rows)).collect()
    }

    /// Decodes the column with this index in [`Self::heads`].
    pub(crate) fn column(&self, at: usize) -> Result<Column, InvalidBlock> {
        let Some((head, section)) = self.heads.get(at).zip(self.columns.get(at)) else {
            return Err(InvalidBlock::Invalid("a column is not there"));
        };
        columns::decode(section, head, &ListExcerpt::whole(self.only_layout()?.rows))
    }

    /// Builds the first or the last row of a block of one series from the statistics in the header,
    /// without decoding. The row has the wanted columns, and version 0. Returns `None` if `time` is
    /// neither the first nor the last time of the block, or if a wanted column has no statistics.
    pub(crate) fn end_row(&self, time: i64, wanted: &dyn Fn(&ColumnHead) -> bool) -> Option<Rows> {
        if time != self.range.0 && time != self.range.1 {
            return None;
        }
        let mut columns = Vec::new();
        for head in self.heads.iter().filter(|head| wanted(head)) {
            let ColumnStatistics { first, last, .. } = head.statistics.as_ref()?;
            if let Some((_, value)) = [first, last].into_iter().find(|(at, _)| *at == time) {
                let mut column = Column::new(head.field, head.name.clone(), head.kind);
                if !column.values.push(value.clone()) {
                    return None;
                }
                column.present.push(true);
                columns.push(column);
            }
        }
        Some(Rows { times: vec![time], versions: vec![Version(0)], columns })
    }

    /// Decodes all rows with only the wanted columns. Rows without a value in those columns are
    /// included.
    pub(crate) fn decode<'s>(
        &self,
        shared: impl Into<SharedRunParts<'s>>,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<RowGroup, InvalidBlock> {
        let shared = shared.into();
        let (times, has_repeats) = self.times(shared)?;
        self.decode_with_times(times, has_repeats, shared, wanted)
    }

    /// Decodes the whole block: as one group, or as its bundles if it is sparse.
    pub(crate) fn groups(&self, shared: SharedRunParts<'_>) -> Result<Vec<RowGroup>, InvalidBlock> {
        if !self.is_sparse() {
            return Ok(vec![self.decode(shared, &|_| true)?]);
        }
        let bundles = self.bundles(shared, true, &|_| true)?;
        if super::range(&bundles) != self.range {
            return Err(InvalidBlock::Invalid(
                "timestamps are outside the time range in the block header",
            ));
        }
        Ok(bundles)
    }

    /// Decodes the wanted columns of a sparse block as bundles, in which every column has a value
    /// in every row. Without `needs_versions`, the versions are left out unless two rows have the
    /// same time.
    pub(crate) fn bundles(
        &self,
        shared: SharedRunParts<'_>,
        needs_versions: bool,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<Vec<RowGroup>, InvalidBlock> {
        let mut bundles: Vec<RowGroup> = Vec::new();
        let series = self.spans.first().map_or(0, |span| span.series);
        // A block has far fewer rows than fit into u32.
        let spans = |rows: usize| vec![SeriesSpan { series, rows: 0..rows as u32 }];

        for layout in &self.layouts {
            let mut wanted_columns =
                layout.columns.clone().filter(|at| wanted(&self.heads[*at])).peekable();
            if wanted_columns.peek().is_none() {
                continue;
            }

            let whole = spans(layout.rows);
            let (times, has_repeats) =
                timestamps::decode(layout.times(shared)?, &whole, layout.rows)?;
            if times[0] < self.range.0 || times[layout.rows - 1] > self.range.1 {
                return Err(InvalidBlock::Invalid(
                    "timestamps are outside the time range in the block header",
                ));
            }
            let versions =
                if needs_versions || has_repeats { layout.versions(shared)? } else { Vec::new() };
            let mut stored = RowGroup { spans: whole, times, versions, columns: Vec::new() };

            let mut last_rows = None;
            for at in wanted_columns {
                let (rows, column) =
                    columns::decode_present(self.columns[at], &self.heads[at], layout.rows)?;
                // A stored bundle has no gaps, so its columns are taken as they are.
                if self.layouts.len() > 1 {
                    if !rows.is_all() || has_repeats {
                        return Err(InvalidBlock::Invalid(
                            "a column bundle has a missing value or a duplicate timestamp",
                        ));
                    }
                    stored.columns.push(column);
                    continue;
                }

                // The block is not stored in bundles. Neighbouring columns that have values in the
                // same rows form one.
                if let Some(last) = bundles.last_mut().filter(|_| last_rows.as_ref() == Some(&rows))
                {
                    last.columns.push(column);
                    continue;
                }

                let times: Vec<_> =
                    rows.runs().flat_map(|run| &stored.times[run]).copied().collect();
                let versions = rows.runs().filter_map(|run| stored.versions.get(run)).flatten();
                let spans = spans(times.len());
                let versions = versions.copied().collect();
                bundles.push(RowGroup { spans, times, versions, columns: vec![column] });
                last_rows = Some(rows);
            }

            if !stored.columns.is_empty() {
                bundles.push(stored);
            }
        }

        Ok(bundles)
    }

    /// Like [`Self::decode`], for a scan of many blocks. `last` caches the times of the previous
    /// block, which are often the same. With `rows`, the result has only those rows and no
    /// versions. But if some rows share a time, all rows are decoded with their versions, because
    /// the caller must merge them.
    pub(crate) fn decode_for<'s>(
        &self,
        last: &mut LastTimes,
        rows: Option<&WantedRows>,
        shared: impl Into<SharedRunParts<'s>>,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<RowGroup, InvalidBlock> {
        let shared = shared.into();
        let section = self.only_layout()?.times(shared)?;

        // Times are decoded only up to the last wanted series.
        let is_wanted = |span: &SeriesSpan| rows.is_none_or(|rows| rows.has_series(span.series));
        let needed_spans = &self.spans[..=self.spans.iter().rposition(is_wanted).unwrap_or(0)];
        let (times, has_repeats) = last.decode(section, needed_spans, self.rows)?;
        self.check_range(times)?;

        let Some(rows) = rows.filter(|_| !has_repeats) else {
            return if times.len() == self.rows {
                self.decode_with_times(times.to_vec(), has_repeats, shared, wanted)
            } else {
                self.decode(shared, wanted)
            };
        };

        // One row of a series is enough only if every wanted column has a value in all rows.
        let sections = self.heads.iter().zip(&self.columns).filter(|(head, _)| wanted(head));
        let has_no_gaps = |(_, section): (_, &&[u8])| {
            bits::decode(&mut Reader::new(section), self.rows).is_ok_and(|present| present.is_all())
        };
        let only = rows.only.filter(|_| sections.clone().all(has_no_gaps));
        let (excerpt, spans) =
            ListExcerpt::of(needed_spans, times, self.rows, &WantedRows { only, ..rows.clone() });

        if spans.is_empty() {
            return Ok(RowGroup::default());
        }

        let columns = sections.map(|(head, section)| columns::decode(section, head, &excerpt));
        let mut columns = columns.collect::<Result<Vec<_>, _>>()?;
        columns.retain(|column| !column.present.is_empty());
        self.check_values(RowGroup {
            spans,
            times: excerpt.copy(times),
            versions: Vec::new(),
            columns,
        })
    }

    /// Decodes the versions and the wanted columns of all rows, given their decoded `times`.
    fn decode_with_times(
        &self,
        times: Vec<i64>,
        has_repeats: bool,
        shared: SharedRunParts<'_>,
        wanted: &dyn Fn(&ColumnHead) -> bool,
    ) -> Result<RowGroup, InvalidBlock> {
        let versions = self.versions(shared)?;
        let ascends = |at: usize| (times[at - 1], versions[at - 1]) < (times[at], versions[at]);
        let is_ordered =
            |span: &SeriesSpan| (span.range().start + 1..span.range().end).all(ascends);
        if has_repeats && !self.spans.iter().all(is_ordered) {
            return Err(InvalidBlock::Invalid("rows are not sorted by time and version"));
        }
        let wanted = (0..self.heads.len()).filter(|at| wanted(&self.heads[*at]));
        let columns = wanted.map(|at| self.column(at)).collect::<Result<_, _>>()?;
        self.check_values(RowGroup { spans: self.spans.clone(), times, versions, columns })
    }

    /// Fails if `group` has all columns of the block, but a row without any value.
    fn check_values(&self, group: RowGroup) -> Result<RowGroup, InvalidBlock> {
        if group.columns.len() == self.heads.len()
            && !has_value_in_every_row(&group.columns, group.times.len())
        {
            return Err(InvalidBlock::Invalid("a row has no values"));
        }
        Ok(group)
    }
}

fn has_value_in_every_row(columns: &[Column], rows: usize) -> bool {
    if columns.iter().any(|column| column.present.is_all()) {
        return true;
    }
    let mut rows_with_values = Presence::none(rows);
    for column in columns {
        rows_with_values.union(&column.present);
    }
    rows_with_values.is_all()
}

fn read_rows(reader: &mut Reader<'_>, limit: usize) -> Result<usize, InvalidBlock> {
    match usize::try_from(reader.varint()?).unwrap_or(usize::MAX) {
        0 => Err(InvalidBlock::Invalid("a block has no rows")),
        rows if rows > limit => Err(InvalidBlock::TooLarge("too many rows")),
        rows => Ok(rows),
    }
}

fn read_range(reader: &mut Reader<'_>) -> Result<(i64, i64), InvalidBlock> {
    let first = i64::from_le_bytes(reader.array()?);
    let last = first.checked_add_unsigned(reader.varint()?);
    match last {
        Some(last) if first >= MIN_TIME && last <= MAX_TIME => Ok((first, last)),
        _ => Err(InvalidBlock::Invalid("a time is out of range")),
    }
}

/// Reads the ids of the series, and the number of rows of each.
fn read_spans(reader: &mut Reader<'_>, rows: usize) -> Result<Vec<SeriesSpan>, InvalidBlock> {
    let count = usize::try_from(reader.varint()?).unwrap_or(usize::MAX);
    if count == 0 || count > rows {
        return Err(InvalidBlock::Invalid("impossible series count"));
    }

    let series = packed::decode(reader, count)?;
    let counts = packed::decode(reader, count)?;

    let mut spans: Vec<SeriesSpan> = Vec::with_capacity(count);
    let mut end = 0;
    let mut last = 0;

    for (series, count) in series.into_iter().zip(counts) {
        let series = series.cast_unsigned();
        if series <= last {
            return Err(InvalidBlock::Invalid("series do not ascend"));
        }
        last = series;

        let left = rows as u64 - u64::from(end);
        let count = u64::try_from(count).ok().filter(|count| (1..=left).contains(count));
        let count = count.ok_or(InvalidBlock::Invalid("impossible row count of a series"))?;
        // `end` cannot overflow, because it is at most `rows`, which is at most `MAX_ROWS`.
        let start = end;
        end += count as u32;
        spans.push(SeriesSpan { series, rows: start..end });
    }

    if end as usize == rows {
        Ok(spans)
    } else {
        Err(InvalidBlock::Invalid("rows belong to no series"))
    }
}

/// Reads the head of a column. `solo_range` is the time range of the block if it has one series.
/// Only such a block may have statistics.
fn read_head(
    reader: &mut Reader<'_>,
    rows: usize,
    solo_range: Option<(i64, i64)>,
) -> Result<ColumnHead, InvalidBlock> {
    let field = FieldId(reader.u32()?);
    let kind = FieldType::from_u8(reader.u8()?);
    let kind = kind.ok_or(InvalidBlock::Invalid("a field type is unknown"))?;
    let name = reader.bytes()?;
    if name.is_empty() || name.len() > MAX_KEY_LEN {
        return Err(InvalidBlock::Invalid("a field's name is empty or too long"));
    }
    let name = Bytes::copy_from_slice(name);
    let statistics = match (reader.u8()?, solo_range) {
        (0, _) => None,
        (1, Some(range)) => Some(ColumnStatistics::decode(reader, kind, rows, range)?),
        _ => return Err(InvalidBlock::Invalid("statistics are not expected")),
    };
    Ok(ColumnHead { field, name, kind, statistics })
}
