//! Reports the lines that a load has not written, with the reason, to the caller and to the
//! *rejects file* that `--rejects` names.
//!
//! Invariant: every rejected or failed line is in the rejects file exactly once, after a comment
//! with its position and the reason. So the corrected file can be loaded again. An overlong line
//! gets only the comment. Rows of CSV follow the header of their table.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, BufWriter, Seek, SeekFrom, Write},
    path::{Path, PathBuf},
    rc::Rc,
};

use quorate_client::error::{Advice, Code, Explanation, FailedRows, RowId};
use quorate_protocol::{batch::Batch, line::Options};
use quorate_segment::disk::{Disk, SystemDisk, directory_of};

use crate::{
    error::Error,
    event::{Event, LoadObserver, RejectedLine},
    options::LoadOptions,
    parse::{
        chunk::{ChunkFormat, LineChunk},
        contexts,
        csv::CsvRowFormat,
    },
    read::ParsedBatch,
};

/// Maximum number of different warnings about the input that are reported.
const MAX_WARNINGS: usize = 10;

/// Writes lines that were not written to the rejects file, and reports them to the observer.
pub(crate) struct RejectsWriter {
    file: Option<(PathBuf, BufWriter<File>)>,
    /// The warnings that were reported, because many batches may have the same warning.
    reported_warnings: Vec<String>,
    /// The table whose header was last written to the file.
    table: Option<CsvRowFormat>,
    database: String,
    /// The policy of the current batch, if the input decides it.
    policy: Option<String>,
    /// The policy that the last context headers in the file name. They send a corrected line to its
    /// own policy when the file is loaded again.
    header_policy: Option<String>,
    observer: LoadObserver,
    /// Whether the file still needs a byte-order mark. Without it, the same options would not read
    /// the file as UTF-8.
    needs_bom: bool,
}

impl RejectsWriter {
    /// Creates or replaces the rejects file, if there is a path.
    pub(crate) fn open(options: &LoadOptions) -> Result<Self, Error> {
        Self::open_with(options, |path| {
            let file = File::create(path)?;
            // The directory is synced because a checkpoint relies on the file's existence. Errors
            // are ignored, because a user may be allowed to write to a directory but not to open
            // it.
            let _ = SystemDisk.sync_directory(directory_of(path));
            Ok(file)
        })
    }

    fn open_with(
        options: &LoadOptions,
        open: impl FnOnce(&Path) -> io::Result<File>,
    ) -> Result<Self, Error> {
        let file = options.rejects.as_ref().map(|path| match open(path) {
            Ok(file) => Ok((path.clone(), BufWriter::new(file))),
            Err(error) => Err(Error::write(path, error)),
        });
        Ok(Self {
            file: file.transpose()?,
            reported_warnings: Vec::new(),
            table: None,
            database: options.database.clone(),
            policy: None,
            header_policy: None,
            observer: options.observer.clone(),
            needs_bom: options.reading.needs_bom(),
        })
    }

    /// Continues the file of an interrupted load after its first `length` bytes. Later bytes belong
    /// to lines after the checkpoint, which the load reads again.
    pub(crate) fn reopen(options: &LoadOptions, length: u64) -> Result<Self, Error> {
        Self::open_with(options, |path| {
            let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
            if file.metadata()?.len() < length {
                return Err(io::Error::other(
                    "the file lacks lines that the interrupted load wrote to it",
                ));
            }
            file.set_len(length)?;
            file.seek(SeekFrom::End(0))?;
            Ok(file)
        })
    }

    /// Syncs the file, and returns its length.
    pub(crate) fn sync(&mut self) -> Result<u64, Error> {
        let Some((path, file)) = &mut self.file else { return Ok(0) };
        let mut sync = || {
            file.flush()?;
            file.get_ref().sync_data()?;
            file.get_ref().metadata()
        };
        sync().map(|about| about.len()).map_err(|error| Error::write(path, error))
    }

    /// Records one line of `chunk`. `raw` is its text without the newline.
    fn add(
        &mut self,
        chunk: &LineChunk,
        at: usize,
        column: usize,
        reason: &str,
        advice: &[Advice],
        raw: &[u8],
    ) -> Result<(), Error> {
        let block = chunk.source.as_deref();
        let rejected = RejectedLine { block, line: at, column, reason, advice, text: raw };
        self.observer.emit(Event::Rejected(rejected));
        let Some((path, file)) = &mut self.file else { return Ok(()) };

        // The line may need a CSV header or context headers before it, so that it loads as before.
        let bom = if std::mem::take(&mut self.needs_bom) { "\u{feff}" } else { "" };
        let mut entry = bom.as_bytes().to_vec();
        if let ChunkFormat::Rows(rows) = &chunk.format
            && self.table.as_ref().is_none_or(|last| !last.has_table_of(rows))
        {
            entry.extend_from_slice(format!("{}\n", rows.header()).as_bytes());
            self.table = Some(rows.clone());
        }
        if let Some(policy) = self.policy.as_ref().filter(|_| self.header_policy != self.policy) {
            entry.extend(contexts::headers(&self.database, policy));
            self.header_policy = Some(policy.clone());
        }
        entry.extend_from_slice(format!("# {rejected}\n").as_bytes());
        entry.extend_from_slice(raw);
        entry.push(b'\n');
        file.write_all(&entry).map_err(|error| Error::write(path, error))
    }

    fn warn(&mut self, note: &str) {
        if self.reported_warnings.len() > MAX_WARNINGS
            || self.reported_warnings.iter().any(|noted| noted == note)
        {
            return;
        }
        self.reported_warnings.push(note.to_owned());
        let is_last = self.reported_warnings.len() > MAX_WARNINGS;
        let note = if is_last { "further warnings about the input are not shown" } else { note };
        self.observer.emit(Event::Warning(note));
    }

    /// Reports the warnings of a batch, and records its lines that could not be parsed.
    pub(crate) fn record_unparsed(&mut self, parsed: &ParsedBatch) -> Result<(), Error> {
        self.policy.clone_from(&parsed.policy);
        for note in &parsed.notes {
            self.warn(note);
        }
        for (at, error) in &parsed.errors {
            let Some(chunk) = parsed.chunks.get(*at) else { continue };
            let raw = chunk.text.get(error.range.clone()).unwrap_or_default();
            // The range of a line with an unclosed string includes the newline.
            let raw = raw.strip_suffix(b"\n").unwrap_or(raw);
            self.add(chunk, error.line, error.column, &error.reason, &[], raw)?;
        }
        Ok(())
    }

    /// Records the lines whose points were refused or failed.
    pub(crate) fn failed(
        &mut self,
        chunks: Vec<LineChunk>,
        options: Options,
        failed: &[FailedRows],
    ) -> Result<(), Error> {
        // Chunks with a source come from a `BlockLoader`, to which `--mixed-types` does not apply.
        if failed.iter().any(|rows| rows.code == Code::TypeConflict)
            && chunks.iter().all(|chunk| chunk.source.is_none())
        {
            self.warn(
                "--mixed-types loads the lines in which a field has another type. A field keeps \
                 the type that it has now, so load into a new database if that type is the wrong \
                 one",
            );
        }

        // The cluster names rows of the batch, so the chunks are parsed again to find their lines.
        let mut reasons: BTreeMap<RowId, Rc<Explanation>> = BTreeMap::new();
        for group in failed {
            let colon = if group.detail.is_empty() { "" } else { ": " };
            let with_code = |detail: &str| format!("{}{colon}{detail}", group.code);
            let reason = Rc::new(group.explanation().map_facts(with_code));
            reasons.extend(group.rows.iter().map(|row| (*row, Rc::clone(&reason))));
        }
        for (line, row) in rows_of_lines(chunks, options) {
            if let Some(reason) = reasons.get(&row) {
                let raw = line.text.strip_suffix(b"\n").unwrap_or(&line.text);
                self.add(&line, line.first_line, 1, &reason.facts, &reason.advice, raw)?;
            }
        }
        Ok(())
    }

    /// Flushes the file and syncs it.
    pub(crate) fn finish(&mut self) -> Result<(), Error> {
        if let Some((path, file)) = &mut self.file {
            let flushed = file.flush().and_then(|()| file.get_ref().sync_data());
            match flushed {
                // A pipe or a terminal cannot be synced.
                Err(error) if error.kind() != io::ErrorKind::InvalidInput => {
                    return Err(Error::write(path, error));
                }
                _ => {}
            }
        }
        Ok(())
    }
}

/// Pairs each line that gave a point with the row of that point in the batch of all chunks.
fn rows_of_lines(
    chunks: Vec<LineChunk>,
    options: Options,
) -> impl Iterator<Item = (LineChunk, RowId)> {
    let mut batch = Batch::new();

    // The number of rows in each measurement so far. The measurement that grows has the line's row.
    let mut rows: Vec<usize> = Vec::new();
    chunks.into_iter().flat_map(LineChunk::into_lines).filter_map(move |line| {
        line.read(&mut batch, options);
        let grown = batch.measurements().iter().enumerate().find_map(|(at, measurement)| {
            let before = rows.get(at).copied().unwrap_or(0);
            (measurement.len() > before).then_some((at, before))
        });
        let (at, row) = grown?;
        rows.resize(rows.len().max(at + 1), 0);
        if let Some(count) = rows.get_mut(at) {
            *count += 1;
        }
        let measurement = u32::try_from(at).ok()?;
        let row = u32::try_from(row).ok()?;
        Some((line, RowId { measurement, row }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise `--encoding latin1` would decode the lines a second time.
    #[test]
    fn rejected_lines_are_read_as_utf8_whatever_the_command_line_says() {
        use quorate_protocol::text::Encoding;

        use crate::input::{OpenInput, Source};

        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bad.lp");
        let options = LoadOptions::new("db").rejects(&path).encoding(Encoding::Latin1);
        let mut rejects = RejectsWriter::open(&options).unwrap();
        let mut parsed = ParsedBatch::default();
        for line in ["ü", "ö"] {
            let chunk = LineChunk {
                text: line.into(),
                first_line: 1,
                format: ChunkFormat::Text,
                source: None,
            };
            parsed.add(chunk, Options::default());
        }
        rejects.record_unparsed(&parsed).unwrap();
        rejects.finish().unwrap();
        let input = OpenInput::open(Source::file(&path), &options.reading).unwrap();
        let text = io::read_to_string(input.source).unwrap();
        let lines: Vec<&str> = text.lines().filter(|line| !line.starts_with("# line 1")).collect();
        assert_eq!(lines, ["ü", "ö"]);
    }

    #[test]
    fn rows_are_found_again() {
        let text = b"a v=1 1\nb v=1 1\nbroken\n\n# no\na v=2 2\nc s=\"x\ny\" 3\nb v=2 2".to_vec();
        let first = LineChunk { text, first_line: 11, ..LineChunk::default() };
        let second = LineChunk {
            text: b"b v=3 3".to_vec(),
            first_line: 1,
            source: Some("x".into()),
            ..LineChunk::default()
        };
        let found: Vec<(usize, u32, u32)> = rows_of_lines(vec![first, second], Options::default())
            .map(|(line, row)| (line.first_line, row.measurement, row.row))
            .collect();
        assert_eq!(found, [(11, 0, 0), (12, 1, 0), (16, 0, 1), (17, 2, 0), (19, 1, 1), (1, 1, 2)]);
    }
}
