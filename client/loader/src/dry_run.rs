//! Shows the lines that a load would write.
//!
//! Invariant: a dry run reads its input exactly as a load does, but needs no cluster and touches no
//! state file.

use std::io::Write;

use quorate_protocol::{
    batch::{FieldColumn, MeasurementBuilder},
    line::Options,
    point::text,
};
use tokio::time::Instant;

use crate::{
    error::Error,
    input::{OpenInput, Source},
    options::LoadOptions,
    parse::chunk::LineChunk,
    read::{self, BatchSize, parse},
    rejects::RejectsWriter,
    report::{Report, Tally},
    types::{FieldTypeSurvey, MixedTypeMoves},
};

/// Writes the points of `source` to `out` as canonical line protocol, in the order of the input.
///
/// Warnings and rejected lines are reported as in a load, and the rejects file is written. No
/// cluster is asked, so all fields of CSV are treated as new fields, and [`Report::type_conflicts`]
/// has only those within the input. The options for sending and the state file do not apply.
///
/// ```
/// use quorate_loader::{CsvOptions, Format, LoadOptions, Source, dry_run};
///
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), quorate_loader::Error> {
/// let table = "time;floor;temp\n2024-01-01;2;21,5\n";
/// let csv = CsvOptions::new().measurement("room").tags(["floor"]).timezone("UTC");
/// let options = LoadOptions::new("metrics").format(Format::Csv).csv(csv);
/// let mut lines = Vec::new();
/// dry_run(Source::reader("table", table.as_bytes()), &options, &mut lines).await?;
/// assert_eq!(lines, b"room,floor=2 temp=21.5 1704067200000000000\n");
/// # Ok(())
/// # }
/// ```
///
/// # Errors
/// If an option is invalid, the input is unreadable or ambiguous, or `out` or the rejects file
/// cannot be written.
pub async fn dry_run(
    source: Source,
    options: &LoadOptions,
    mut out: impl Write,
) -> Result<Report, Error> {
    let input = OpenInput::for_load(source, options)?;
    let started = Instant::now();
    let parsing = options.parser_options();
    let guesses_times = input.reading.guesses_times();
    let mut rejects = RejectsWriter::open(options)?;
    let mut tally = Tally::default();
    let mut next_line = 1;
    let mut canonical = Vec::new();

    let (moves, mut survey) = match input.for_survey()? {
        Some(whole) => (MixedTypeMoves::find(whole, options, parsing, None).await?, None),
        None => (MixedTypeMoves::default(), Some(FieldTypeSurvey::default())),
    };

    let mut batches = read::start(input, BatchSize::new(options.batch), parsing)?;
    while let Some(parsed) = batches.recv().await {
        let parsed = parsed?;
        if let Some(survey) = &mut survey {
            survey.add(&parsed);
        }

        rejects.record_unparsed(&parsed)?;
        tally.count_parsed(&parsed);
        tally.count_unsent(parsed.points);
        next_line = parsed.end.map_or(next_line, |(checkpoint, _)| checkpoint.line);

        canonical.clear();
        write_chunks(parsed.chunks, parsing, &moves, &mut canonical)?;
        out.write_all(&canonical).map_err(Error::Output)?;
    }

    out.flush().map_err(Error::Output)?;
    rejects.finish()?;
    let seconds = started.elapsed().as_secs_f64();
    let type_conflicts = survey.map(|survey| survey.plan(options, None).1).unwrap_or_default();
    Ok(Report {
        type_conflicts,
        ..Report::new(tally, seconds, next_line, options.precision, guesses_times)
    })
}

/// Parses the chunks again line by line, because a batch does not keep the order of rows across
/// measurements.
fn write_chunks(
    chunks: Vec<LineChunk>,
    parsing: Options,
    moves: &MixedTypeMoves,
    out: &mut Vec<u8>,
) -> Result<(), Error> {
    for line in chunks.into_iter().flat_map(LineChunk::into_lines) {
        let mut parsed = parse(line, parsing);
        moves.apply(&mut parsed)?;
        for measurement in parsed.batch.measurements() {
            write_lines(measurement, out);
        }
    }
    Ok(())
}

fn write_lines(measurement: &MeasurementBuilder, out: &mut Vec<u8>) {
    let mut columns: Vec<&FieldColumn> = measurement.columns().iter().collect();
    columns.sort_by(|a, b| a.name().cmp(b.name()));
    for (row, series, time) in measurement.rows() {
        let fields = columns
            .iter()
            .filter_map(|column| column.get(row).map(|value| (column.name().as_ref(), value)));
        text::write_line(out, measurement.series_key(series), fields, time);
        out.push(b'\n');
    }
}
