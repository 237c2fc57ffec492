//! Encodes a row group as a block. It also encodes the *bundles* of a sparse series as one block.
//! Each bundle has some of the columns, and only the rows in which they have values.
//!
//! Invariant: every valid row group gives a valid block. A group is valid if it follows the rules
//! of [`RowGroup`], has at least one row and a value in every row, and stays within the limits.

use quorate_protocol::batch::codec::{packed, put_bytes, put_varint};

use super::{
    BUNDLES_FLAG, EncodingDensity, RowGroup, SharedLists, TIMES_IN_LIST, VERSIONS_IN_LIST,
    VersionIndex, columns, seal, statistics::ColumnStatistics, timestamps, versions,
};

/// A bundle with fewer rows has no statistics, which would be larger than its values.
const MIN_ROWS_FOR_STATISTICS: usize = 16;
/// A block with fewer rows does not share its times and versions through the lists of the run.
const MIN_ROWS_FOR_LISTS: usize = 64;

/// How a block is encoded.
#[derive(Clone, Copy)]
pub(crate) struct EncodeOptions<'a> {
    pub(crate) density: EncodingDensity,
    /// Whether the block may use the features of format 2, which shared lists and version pages
    /// need.
    pub(crate) is_format_2: bool,
    /// The versions of the run. If this is `None` or lacks a version of the block, the block gets
    /// its own version table.
    pub(crate) versions: Option<&'a dyn VersionIndex>,
    pub(crate) lists: Option<&'a SharedLists>,
}

/// Buffers that are reused from block to block.
#[derive(Default)]
pub(crate) struct BlockScratch {
    pub(super) integers: Vec<i64>,
    pub(super) floats: Vec<f64>,
    sections: Vec<u8>,
}

/// Appends a block with its checksum. Columns without values are left out. Several groups must be
/// bundles of one series, whose fields ascend, and need format 2.
pub(crate) fn encode(
    groups: &[RowGroup],
    options: EncodeOptions<'_>,
    out: &mut Vec<u8>,
    scratch: &mut BlockScratch,
) {
    let rows: usize = groups.iter().map(|group| group.times.len()).sum();
    let (first, last) = range(groups);
    seal(out, 1 + u8::from(options.is_format_2), |out| {
        put_varint(out, rows as u64);
        out.extend_from_slice(&first.to_le_bytes());
        put_varint(out, last.wrapping_sub(first).cast_unsigned());
        if let [group] = groups {
            let spans = group.spans.iter().map(|span| (span.series, span.rows.len()));
            put_spans(out, spans, &mut scratch.integers);
            return put_body(out, group, Some((first, last)), options, scratch);
        }

        // Several groups are bundles. The block has a single span, and then a body for each bundle.
        let series = groups.iter().flat_map(|group| &group.spans).take(1);
        put_spans(out, series.map(|span| (span.series, rows)), &mut scratch.integers);
        out.push(BUNDLES_FLAG);
        for group in groups {
            put_varint(out, group.times.len() as u64);
            let range = (group.times.len() >= MIN_ROWS_FOR_STATISTICS).then_some((first, last));
            put_body(out, group, range, options, scratch);
        }
    });
}

/// Appends the flags, the column heads and the sections of a group. The columns get statistics only
/// if `range` has the time range of the block.
fn put_body(
    out: &mut Vec<u8>,
    group: &RowGroup,
    range: Option<(i64, i64)>,
    options: EncodeOptions<'_>,
    scratch: &mut BlockScratch,
) {
    let mut sections = std::mem::take(&mut scratch.sections);
    sections.clear();
    let RowGroup { spans, times, .. } = group;

    let values: usize = group.columns.iter().map(|column| column.present.count()).sum();
    let density = options.density;

    // `width` is the average number of values in a row.
    let width = values / times.len().max(1);
    let lists = options.lists.filter(|_| spans.len() == 1 && times.len() >= MIN_ROWS_FOR_LISTS);

    // The sections of the times and the versions may be shared with other blocks of the run.
    let mut put_times = |out: &mut Vec<u8>| {
        timestamps::encode(out, times, spans, density, width, &mut scratch.integers);
        0
    };
    let numbers = times.iter().map(|time| time.to_le_bytes());
    let mut flags = match lists {
        Some(lists) => lists.put(&mut sections, numbers, TIMES_IN_LIST, put_times),
        None => put_times(&mut sections),
    };
    let times_len = sections.len();

    let mut put_versions = |out: &mut Vec<u8>| {
        let positions = &mut scratch.integers;
        versions::encode_rows(out, &group.versions, options.versions, density, width, positions)
    };
    let numbers = group.versions.iter().map(|version| version.0.to_le_bytes());
    flags |= match lists {
        Some(lists) => lists.put(&mut sections, numbers, VERSIONS_IN_LIST, put_versions),
        None => put_versions(&mut sections),
    };

    out.push(flags);
    put_varint(out, times_len as u64);
    put_varint(out, (sections.len() - times_len) as u64);

    // Only one series without repeated times gets statistics.
    let range = range.filter(|_| spans.len() == 1 && times.is_sorted_by(|a, b| a < b));

    // The head of each column goes into the header, and its values into a section.
    let columns = || group.columns.iter().filter(|column| column.present.any());
    put_varint(out, columns().count() as u64);
    for column in columns() {
        out.extend_from_slice(&column.field.0.to_le_bytes());
        out.push(column.kind() as u8);
        put_bytes(out, &column.name);
        let statistics =
            range.and_then(|range| Some((ColumnStatistics::of(column, times)?, range)));
        out.push(u8::from(statistics.is_some()));
        if let Some((statistics, range)) = statistics {
            statistics.encode(out, range);
        }
        let from = sections.len();
        columns::encode(&mut sections, column, options, scratch);
        put_varint(out, (sections.len() - from) as u64);
    }

    out.extend_from_slice(&sections);
    scratch.sections = sections;
}

/// The earliest and the latest time.
pub(crate) fn range(groups: &[RowGroup]) -> (i64, i64) {
    let fold = |(least, most): (i64, i64), time: &i64| (least.min(*time), most.max(*time));
    groups.iter().flat_map(|group| &group.times).fold((i64::MAX, i64::MIN), fold)
}

/// Appends the id and the number of rows of each series.
fn put_spans(
    out: &mut Vec<u8>,
    spans: impl Iterator<Item = (u64, usize)> + Clone,
    numbers: &mut Vec<i64>,
) {
    numbers.clear();
    numbers.extend(spans.clone().map(|(series, _)| series.cast_signed()));
    put_varint(out, numbers.len() as u64);
    packed::encode(out, numbers);
    numbers.clear();
    numbers.extend(spans.map(|(_, rows)| rows as i64));
    packed::encode(out, numbers);
}
