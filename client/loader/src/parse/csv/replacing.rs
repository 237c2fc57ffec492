//! Rejects the rows of CSV that would replace values of an earlier row, and finds the columns that
//! tell such rows apart.
//!
//! Invariant: the lines of those rows are stored with their chunk, so that each row can still be
//! parsed by itself.

use std::{
    collections::{BTreeMap, BTreeSet, HashSet},
    sync::Arc,
};

use quorate_protocol::{line::Precision, point::Point, shell};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{
    header::ColumnRole,
    number::{ParsedNumber, number},
    rows::{ColumnEntry, CsvRowFormat},
};
use crate::parse::chunk::{ChunkFormat, LineChunk};

/// What is wrong with such a row.
pub(super) const REPLACES_VALUES: &str =
    "the row has the tags and the time of an earlier row, but other values";
/// The advice if no column is known to tell the rows apart.
pub(super) const TAGS_ADVICE: &str = "--tags COLUMN names a column that tells series apart";

/// Marks the rows of a chunk whose points are `is_replacing`, so that parsing rejects them. The
/// function gets all points of the chunk, in order.
pub(crate) fn mark_replacing_rows(
    chunk: &mut LineChunk,
    unit: Precision,
    mut is_replacing: impl FnMut(&Point) -> bool,
) {
    let ChunkFormat::Rows(rows) = &chunk.format else { return };
    let mut lines = BTreeSet::new();
    for (row, line) in chunk.rows() {
        if rows.point_of(row, line, unit).is_some_and(|point| is_replacing(&point)) {
            lines.insert(line);
        }
    }

    if let ChunkFormat::Rows(rows) = &mut chunk.format {
        rows.replacing_lines = Arc::new(lines);
    }
}

/// Fails if the first rows of a load have marked rows.
pub(crate) fn refuse_replacing_first_rows(chunks: &[LineChunk]) -> Result<(), String> {
    for (rows, chunk) in tables(chunks).filter(|(rows, _)| rows.is_first) {
        let is_marked = |(_, line): &(&str, usize)| rows.replacing_lines.contains(line);
        let Some((row, line)) = chunk.rows().find(is_marked) else { continue };

        let advice = match distinguishing_columns(chunks) {
            Some(names) => {
                format!("{} tells them apart", shell::option("--tags", &names.join(",")))
            }
            None if rows.lacks_zone(row) && !rows.settings.has_timezone() => format!(
                "{TAGS_ADVICE}, and if clocks were set back at that time, --timezone ZONE names \
                 their zone"
            ),
            None => TAGS_ADVICE.to_owned(),
        };
        return Err(format!("line {line}: {REPLACES_VALUES}; {advice}"));
    }
    Ok(())
}

fn tables(chunks: &[LineChunk]) -> impl Iterator<Item = (&CsvRowFormat, &LineChunk)> {
    chunks.iter().filter_map(|chunk| match &chunk.format {
        ChunkFormat::Rows(rows) => Some((rows, chunk)),
        _ => None,
    })
}

/// A column that could be a tag.
#[derive(Default)]
struct TagCandidate {
    /// The hash of its cell in each row.
    cells: Vec<u64>,
    has_text: bool,
    has_fraction: bool,
}

/// Some rows, reduced to what tells them apart.
#[derive(Default)]
struct RowSurvey {
    /// The hash of the series and the time of each row.
    keys: Vec<u64>,
    /// The hashes of the rows, so that exact repetitions count once.
    different_rows: HashSet<u64>,
    candidates: BTreeMap<String, TagCandidate>,
    fields: BTreeSet<String>,
}

impl RowSurvey {
    fn add(&mut self, rows: &CsvRowFormat, row: &str, line: usize) {
        let Some((series, [time, _])) = rows.series_and_time(row) else { return };
        let time = rows.repeated_hour_times.get(&line).copied().unwrap_or(time);
        let key = xxh3_64_with_seed(&time.to_le_bytes(), series);

        // The row has a time, so it can be split into cells.
        let _ = rows.with_entries(row, |entries| {
            for entry in entries {
                self.add_cell(rows, entry);
            }
            Ok(())
        });
        self.keys.push(key);
        self.different_rows.insert(xxh3_64_with_seed(row.as_bytes(), key));
    }

    fn add_cell(&mut self, rows: &CsvRowFormat, entry: &ColumnEntry<'_>) {
        let name = &entry.column.name;
        let role = entry.column.role;
        if matches!(role, ColumnRole::Field(_) | ColumnRole::Value(_)) {
            self.fields.insert(name.clone());
        }

        // InfluxDB tells the results of one query apart by a column that is otherwise ignored.
        let may_be_tag = matches!(role, ColumnRole::Field(_))
            || (role == ColumnRole::Ignored && name == "result");
        if !may_be_tag || rows.settings.kind(name).is_some() {
            return;
        }

        let candidate = self.candidates.entry(name.clone()).or_default();
        candidate.cells.resize(self.keys.len(), 0);
        candidate.cells.push(xxh3_64(entry.text.as_bytes()));
        match number(entry.text, rows.settings.decimal_mark(rows.table.comma)) {
            ParsedNumber::Is(value) => candidate.has_fraction |= value.fract() != 0.0,
            ParsedNumber::Not => candidate.has_text = true,
            ParsedNumber::Missing | ParsedNumber::Ambiguous => {}
        }
    }
}

/// The columns that give each row a series and time of its own if they become tags. They are chosen
/// greedily: text before whole numbers, and few different values before many.
fn distinguishing_columns(chunks: &[LineChunk]) -> Option<Vec<String>> {
    let mut survey = RowSurvey::default();
    for (rows, chunk) in tables(chunks) {
        for (row, line) in chunk.rows() {
            survey.add(rows, row, line);
        }
    }
    let RowSurvey { mut keys, different_rows, candidates, mut fields } = survey;

    // Numbers that hardly ever repeat are readings, and not the names of series.
    let mut candidates: Vec<(String, TagCandidate)> = candidates.into_iter().collect();
    candidates.retain(|(_, candidate)| {
        candidate.has_text
            || (!candidate.has_fraction && 2 * count_different(&candidate.cells) <= keys.len())
    });
    candidates.sort_by_cached_key(|(_, column)| (!column.has_text, count_different(&column.cells)));

    let mut chosen = Vec::new();
    for (name, mut candidate) in candidates {
        candidate.cells.resize(keys.len(), 0);
        let pairs = keys.iter().zip(&candidate.cells);
        let longer: Vec<u64> =
            pairs.map(|(key, cell)| xxh3_64_with_seed(&cell.to_le_bytes(), *key)).collect();
        if count_different(&longer) > count_different(&keys) {
            keys = longer;
            fields.remove(&name);
            chosen.push(name);
        }
    }

    let tells_all_apart = count_different(&keys) == different_rows.len();
    (tells_all_apart && !chosen.is_empty() && !fields.is_empty()).then_some(chosen)
}

fn count_different(hashes: &[u64]) -> usize {
    hashes.iter().collect::<HashSet<_>>().len()
}
