//! Infers column types and the decimal mark from the first rows of a table, unless they are
//! declared.
//!
//! Invariant: numbers are floats, because a column of whole numbers may have decimals later. If the
//! first rows are ambiguous, nothing is guessed: the load ends before them and names the option
//! that decides it.

use std::collections::BTreeSet;

use quorate_protocol::schema::FieldType;

use super::{
    assumptions::{self, Assumptions},
    cells::cells,
    first_rows::{check_numeric_times, check_times},
    header::{ColumnRole, CsvColumn},
    number::{
        DecimalMark, ParsedNumber, has_leading_zero, is_decorated, is_missing, is_too_long, number,
        shows_comma,
    },
    rows::{ColumnEntry, CsvRowFormat, CsvTable},
    settings::{CsvSettings, declare, missing_option},
    stored::CellMeaning,
    value::{ambiguity, is_boolean},
};
use crate::parse::chunk::LineChunk;

/// A column with more different words than this has text, and not placeholders.
const MAX_PLACEHOLDERS: usize = 3;

/// The first cells of each kind in a column, with their lines.
#[derive(Debug, Default)]
struct ColumnSamples {
    number: Option<(String, usize)>,
    boolean: Option<(String, usize)>,
    text: Option<(String, usize)>,
    /// A cell that can be read as two different numbers.
    ambiguous: Option<(String, usize)>,
    /// A cell with digits that a float would lose.
    too_long_for_float: Option<(String, usize)>,
    /// The first number that counts as text because of a symbol such as `$`. The next two fields
    /// count such cells, and the cells with other text.
    number_with_symbol: Option<String>,
    decorated_cells: usize,
    word_cells: usize,
    /// The first different cells that count as text or booleans.
    words: BTreeSet<String>,
    /// Whether some number is not a valid signed integer, and whether some number is not a valid
    /// unsigned integer.
    not_integer: bool,
    not_unsigned: bool,
    /// The type that the field has in the database, for the measurement of some row.
    stored_type: Option<FieldType>,
}

/// Returns the table with the types and the decimal mark that the rows of `chunk` show, or `None`
/// if they show nothing new.
///
/// If `warning` is empty, it is set to a warning about any columns of numbers that become strings.
pub(super) fn complete(
    rows: &CsvRowFormat,
    chunk: &LineChunk,
    warning: &mut Option<String>,
) -> Result<Option<CsvTable>, String> {
    let CsvRowFormat { table, settings, .. } = rows;

    // The positions of the columns whose type is still unknown.
    let open: Vec<usize> = table
        .columns
        .iter()
        .enumerate()
        .filter(|(_, column)| needs_type(column, settings))
        .map(|(at, _)| at)
        .collect();
    if open.is_empty() && table.comma.is_some() && !table.assumptions.are_open() {
        return Ok(None);
    }

    let is_row = |row: &str| {
        !table.is_blank(row) && (!row.contains('"') || cells(row, table.separator).is_some())
    };
    let all: Vec<(&str, usize)> = chunk.rows().filter(|(row, _)| is_row(row)).collect();
    if all.is_empty() {
        return Ok(None);
    }

    let mut table = CsvTable::clone(table);
    if table.comma.is_none() {
        check_numeric_times(rows, &all)?;
        check_times(rows, &all)?;
        table.comma = Some(settings.comma.unwrap_or_else(|| has_comma(&table, &all)));
        table.assumptions = Assumptions::new(&table, settings);
        table.is_checked = true;
    }
    if table.assumptions.are_open() {
        assumptions::check(rows, &mut table, &all)?;
    }
    if !open.is_empty() {
        infer_types(rows, &mut table, &open, &all, warning)?;
    }
    Ok((table != *rows.table).then_some(table))
}

/// Sets the types of the columns at the positions `open`. A column without any value gets none.
fn infer_types(
    rows: &CsvRowFormat,
    table: &mut CsvTable,
    open: &[usize],
    all: &[(&str, usize)],
    warning: &mut Option<String>,
) -> Result<(), String> {
    let marks = rows.settings.decimal_mark(table.comma);
    let seen = sample_columns(rows, open, all, marks);

    let names = open.iter().filter_map(|at| table.columns.get(*at)).map(|column| &*column.name);
    let named: Vec<(&str, &ColumnSamples)> = names.zip(&seen).collect();
    check_mixed(&named)?;
    check_ambiguous(&named, table, all, marks)?;

    let mut decorated = Vec::new();
    for (at, seen) in open.iter().zip(seen) {
        if let Some(column) = table.columns.get_mut(*at) {
            column.guess = seen.kind(&column.name, table.is_query_output)?.or(seen.stored_type);
            if let Some(example) =
                seen.number_with_symbol.filter(|_| seen.decorated_cells >= seen.word_cells)
            {
                decorated.push((column.name.clone(), example));
            }
        }
    }

    if warning.is_none() && !table.is_query_output {
        *warning = describe_decorated(&decorated);
    }
    Ok(())
}

/// Samples the columns at the positions `open`. Rows that cannot become points are left out.
fn sample_columns(
    rows: &CsvRowFormat,
    open: &[usize],
    all: &[(&str, usize)],
    marks: DecimalMark,
) -> Vec<ColumnSamples> {
    let mut seen: Vec<ColumnSamples> = open.iter().map(|_| ColumnSamples::default()).collect();
    for (row, line) in all.iter().filter(|(row, _)| may_have_value(&rows.table, open, row)) {
        // A row that cannot be split into cells is skipped here, and rejected later.
        let _ = rows.with_entries(row, |entries| {
            let measurement = rows.measurement(entries).unwrap_or_default();
            let mut has_time = None;
            for (entry, seen) in open.iter().filter_map(|at| entries.get(*at)).zip(&mut seen) {
                let is_placeholder = rows.settings.is_placeholder(entry.text, Some(marks.comma));
                let is_empty = !entry.is_text && (is_missing(entry.text) || is_placeholder);
                match rows.stored(measurement, entries, entry) {
                    CellMeaning::Field(kind) => seen.stored_type = Some(kind),
                    CellMeaning::New if !is_empty => {
                        if *has_time.get_or_insert_with(|| rows.check_time(row).is_ok()) {
                            seen.record_cell(entry, *line, marks);
                        }
                    }
                    CellMeaning::New | CellMeaning::Tag(_) | CellMeaning::RepeatedTag => {}
                }
            }
            Ok(())
        });
    }
    seen
}

/// A fast check whether a row may have a value at one of the positions `open`. The column of a
/// missing sensor stays without a type to the end of the input.
fn may_have_value(table: &CsvTable, open: &[usize], row: &str) -> bool {
    let has_default = |at: &usize| table.columns.get(*at).is_some_and(|c| !c.default.is_empty());
    if row.contains('"') || open.iter().any(has_default) {
        return true;
    }

    let mut cells = row.split(char::from(table.separator)).enumerate();
    cells.any(|(at, text)| open.binary_search(&at).is_ok() && !is_missing(text.trim()))
}

/// Refuses columns that have both numbers and text. Each advised option covers all such columns.
fn check_mixed(columns: &[(&str, &ColumnSamples)]) -> Result<(), String> {
    let mut facts = None;
    let mut as_text = Vec::new();
    let mut words = BTreeSet::new();
    let mut may_be_placeholders = true;
    for (name, seen) in columns {
        let Some(((number, line), (text, other))) = seen.any_number().zip(seen.any_word()) else {
            continue;
        };
        facts.get_or_insert_with(|| {
            format!("column {name:?} has {number:?} in line {line} and {text:?} in line {other}")
        });
        as_text.push(declare(name, "string"));
        words.extend(&seen.words);
        may_be_placeholders &= seen.words.len() <= MAX_PLACEHOLDERS && seen.decorated_cells == 0;
    }
    let Some(facts) = facts else { return Ok(()) };

    let missing: Option<Vec<String>> = words.iter().map(|word| missing_option(word)).collect();
    let other_way = match missing.filter(|_| may_be_placeholders) {
        Some(options) => format!("{} leaves out the cells without a number", options.join(" ")),
        None => "with float instead of string, the rows without a number are rejected".to_owned(),
    };
    Err(format!("{facts}; {} takes both as text, and {other_way}", as_text.join(" ")))
}

/// Refuses a column with a number whose value depends on the decimal mark.
fn check_ambiguous(
    columns: &[(&str, &ColumnSamples)],
    table: &CsvTable,
    all: &[(&str, usize)],
    marks: DecimalMark,
) -> Result<(), String> {
    let first = columns.iter().find_map(|(name, seen)| Some((name, seen.ambiguous.as_ref()?)));
    let Some((name, (text, line))) = first else { return Ok(()) };

    let rows: Vec<_> = all.iter().filter_map(|(row, _)| cells(row, table.separator)).collect();
    let pairs = rows.iter().flat_map(|cells| table.columns.iter().zip(cells));
    let numbers =
        pairs.filter(|(column, _)| column.may_have_numbers()).map(|(_, cell)| &*cell.text);
    Err(format!(
        "column {name:?} has {text:?} in line {line}, which {}",
        ambiguity(numbers, marks.is_given)
    ))
}

/// Builds the warning about columns of numbers that become strings. `columns` has the name and an
/// example of each.
fn describe_decorated(columns: &[(String, String)]) -> Option<String> {
    let ((name, example), others) = columns.split_first()?;
    let others: Vec<String> = others.iter().map(|(name, _)| format!("{name:?}")).collect();
    let also = if others.is_empty() {
        String::new()
    } else {
        format!(" (likewise {})", others.join(", "))
    };
    Some(format!(
        "warning: column {name:?} has numbers such as {example:?}, and is stored as text{also}. \
         To compute with them, write them as plain numbers such as -87.5 (in Grafana, turn off \
         \"Formatted data\" before the download), or confirm text with {}",
        declare(name, "string")
    ))
}

/// Whether the type of a field column is still unknown.
fn needs_type(column: &CsvColumn, settings: &CsvSettings) -> bool {
    let known = || {
        settings.measurement().and_then(|name| settings.type_of_field(name, &column.name)).is_some()
    };
    column.role == ColumnRole::Field(None) && column.guess.is_none() && !known()
}

/// Whether a cell shows that the decimal mark is a comma. That is never inferred if commas also
/// separate the cells, because such tables are too rare.
fn has_comma(table: &CsvTable, all: &[(&str, usize)]) -> bool {
    table.separator != b','
        && all.iter().any(|(row, _)| {
            let cells = cells(row, table.separator).unwrap_or_default();
            let mut numbers =
                table.columns.iter().zip(&cells).filter(|(column, _)| column.may_have_numbers());
            numbers.any(|(_, cell)| shows_comma(&cell.text))
        })
}

impl ColumnSamples {
    /// Classifies one cell, and keeps it if it is the first of its kind.
    fn record_cell(&mut self, entry: &ColumnEntry<'_>, line: usize, marks: DecimalMark) {
        let text = entry.text;
        // Digits with spaces may be a telephone number, so they count as text unless they have a
        // decimal mark or `--decimal` was given.
        let is_spaced = || text.contains(' ') && !text.contains(marks.chars().0) && !marks.is_given;
        let number = if entry.is_text { ParsedNumber::Not } else { number(text, marks) };

        if let ParsedNumber::Is(_) = number {
            self.not_integer |= has_leading_zero(text) || text.parse::<i64>().is_err();
            self.not_unsigned |= has_leading_zero(text) || text.parse::<u64>().is_err();
        }

        if number == ParsedNumber::Not && is_decorated(text, marks) {
            self.number_with_symbol.get_or_insert_with(|| text.to_owned());
            self.decorated_cells += 1;
        } else if number == ParsedNumber::Not {
            self.word_cells += 1;
        }

        let is_word = number == ParsedNumber::Not || is_spaced();
        if is_word && self.words.len() <= MAX_PLACEHOLDERS {
            self.words.insert(text.to_owned());
        }

        let sample = match number {
            ParsedNumber::Missing => return,
            ParsedNumber::Is(_) if is_spaced() => &mut self.text,
            ParsedNumber::Is(value)
                if has_leading_zero(text) || is_too_long(text, value, marks) =>
            {
                &mut self.too_long_for_float
            }
            ParsedNumber::Is(_) => &mut self.number,
            ParsedNumber::Ambiguous => &mut self.ambiguous,
            ParsedNumber::Not if is_boolean(text) && !entry.is_text => &mut self.boolean,
            ParsedNumber::Not => &mut self.text,
        };
        if sample.is_none() {
            *sample = Some((text.to_owned(), line));
        }
    }

    fn any_number(&self) -> Option<&(String, usize)> {
        self.number.as_ref().or(self.ambiguous.as_ref()).or(self.too_long_for_float.as_ref())
    }

    fn any_word(&self) -> Option<&(String, usize)> {
        self.text.as_ref().or(self.boolean.as_ref())
    }

    /// The type of a column that has only numbers or only words; none if no cell had a value.
    fn kind(&self, name: &str, is_query_output: bool) -> Result<Option<FieldType>, String> {
        if self.text.is_some() {
            return Ok(Some(FieldType::String));
        }
        if self.boolean.is_some() {
            return Ok(Some(FieldType::Boolean));
        }
        let Some((text, line)) = &self.too_long_for_float else {
            return Ok(self.number.as_ref().map(|_| FieldType::Float));
        };

        let whole = match (self.not_integer, self.not_unsigned) {
            (false, _) => Some(FieldType::Integer),
            (true, false) => Some(FieldType::Unsigned),
            (true, true) => None,
        };
        let mut options = declare(name, "string");
        match whole {
            // `quorate query` writes no float with digits that a float would lose.
            Some(kind) if is_query_output => return Ok(Some(kind)),
            Some(kind) => options = format!("{options} or {}", declare(name, kind.name())),
            None => {}
        }
        Err(format!(
            "column {name:?} has {text:?} in line {line}, and as a float it would lose digits; \
             {options} keeps them"
        ))
    }
}
