//! Applies the rules for the times of line protocol to each batch: the unit of the times that lines
//! state, and the time of the lines that state none.
//!
//! Invariant: the decisions are written into the chunks of the batch. A line gets its time of
//! arrival as text, and a rejected line gets a chunk of its own. So the chunks give the same points
//! whenever they are parsed again, and the rejects file keeps the time of arrival.
//!
//! Deciding line by line costs several times as much as parsing. So a batch is first tried as a
//! whole, which succeeds if none of its lines is rejected.

use std::{collections::VecDeque, ops::RangeInclusive};

use quorate_client::Env;
use quorate_protocol::{
    batch::Batch,
    line::{Options, parse_into},
};

use super::{ParsedBatch, replaced::DefaultTimeValues};
use crate::{
    options::LoadOptions,
    parse::{
        chunk::{ChunkFormat, LineChunk},
        precision::{TimestampSpan, UnitCheck},
    },
};

/// The rules for the times of one input, with what they know of its earlier lines.
#[derive(Clone, Default)]
pub(crate) struct LineTimes {
    /// The source of the times of arrival. It is none if lines get the load's fixed time.
    pub(super) env: Option<Env>,
    /// The reads whose lines are not parsed yet, from the oldest to the newest.
    reads: VecDeque<StreamRead>,
    /// None if the user has given the precision.
    unit: Option<UnitCheck>,
    values: DefaultTimeValues,
}

/// One read from a stream.
#[derive(Clone, Copy)]
struct StreamRead {
    /// The number of newlines in the stream up to the end of this read.
    newlines: usize,
    time: i64,
}

impl LineTimes {
    pub(crate) fn new(options: &LoadOptions, is_stream: bool) -> Self {
        let has_fixed_time = options.default_time.is_some() || options.state.is_some();
        Self {
            env: (is_stream && !has_fixed_time).then(|| options.env.clone()),
            unit: (!options.has_precision).then(UnitCheck::default),
            ..Self::default()
        }
    }

    /// Whether the user has given the precision.
    pub(crate) const fn has_precision(&self) -> bool {
        self.unit.is_none()
    }

    /// Continues after earlier runs, whose lines have stated these times.
    pub(crate) fn resume(&mut self, times: Option<TimestampSpan>) {
        if let Some((unit, span)) = self.unit.as_mut().zip(times) {
            unit.resume(span);
        }
    }

    /// Remembers the values of a chunk that an earlier run has loaded.
    pub(crate) fn replay(&mut self, chunk: LineChunk, options: Options) {
        self.revise(&mut super::parse(chunk, options), options, false);
    }

    /// Whether a later line without a time could replace a value of the lines so far.
    pub(crate) fn has_values(&self) -> bool {
        !self.values.is_empty()
    }

    /// Records that a block of the stream has arrived at `time`.
    pub(super) fn arrived(&mut self, block: &[u8], time: i64) {
        let before = self.reads.back().map_or(0, |read| read.newlines);
        let newlines = before + memchr::memchr_iter(b'\n', block).count();

        // A read that ends no line matters only while it is the last one.
        let mut newest = self.reads.iter().rev();
        if newest.nth(1).is_some_and(|read| read.newlines == before) {
            self.reads.pop_back();
        }
        self.reads.push_back(StreamRead { newlines, time });
    }

    /// Applies the rules to the next batch. An export has nanoseconds, so a few of its points may
    /// lie in 1970.
    ///
    /// # Errors
    /// With the reason, if the first times of the load all have another unit.
    pub(crate) fn apply(
        &mut self,
        parsed: &mut ParsedBatch,
        options: Options,
        is_export: bool,
    ) -> Result<(), String> {
        if !parsed.is_line_protocol() {
            return Ok(());
        }

        let fixed_time = truncate(options.default_time, options);
        let times = || parsed.batch.rows_iter().map(|(.., time)| time);
        let mut checks_unit = false;
        if let Some((unit, span)) = self.unit.as_mut().zip(parsed.times) {
            let stated = times().filter(|time| *time != fixed_time);
            checks_unit = unit.check_batch(span, stated)? && !is_export;
        }

        let arrivals = self.arrivals(options);
        let is_default =
            |time| time == fixed_time || arrivals.as_ref().is_some_and(|all| all.contains(&time));
        if checks_unit || times().any(is_default) {
            self.revise(parsed, options, checks_unit);
        }
        Ok(())
    }

    /// Decides about the lines of a batch that may state no time, or one in the wrong unit.
    fn revise(&mut self, parsed: &mut ParsedBatch, options: Options, checks_unit: bool) {
        if checks_unit || !self.accept_whole(parsed, options) {
            self.revise_lines(parsed, options, checks_unit);
        }
    }

    /// Accepts all lines of a batch at once. Returns false, and leaves the batch as it is, if they
    /// must be decided one by one.
    fn accept_whole(&mut self, parsed: &mut ParsedBatch, options: Options) -> bool {
        let policy = parsed.policy.as_deref();
        if self.reads.is_empty() {
            let time = truncate(options.default_time, options);
            let is_default = |other| other == time;
            return self.values.insert_batch(policy, &parsed.batch, is_default, time, time);
        }
        if parsed.times.is_some() || !parsed.errors.is_empty() {
            return false;
        }

        // A line may state just the default time. With a second time it is invalid.
        let mut stamped = ParsedBatch::default();
        let mut times = None;
        for chunk in &parsed.chunks {
            stamped.add(self.with_arrivals(chunk, options, &mut times), options);
        }
        let Some((first_time, last_time)) = times else { return false };
        if stamped.points != parsed.points
            || !stamped.errors.is_empty()
            || !self.values.insert_batch(policy, &stamped.batch, |_| true, first_time, last_time)
        {
            return false;
        }

        parsed.chunks = stamped.chunks;
        parsed.batch = stamped.batch;
        true
    }

    /// Appends the time of arrival to each line that may be a point. `times` has the times of the
    /// first and the last such line so far.
    fn with_arrivals(
        &self,
        chunk: &LineChunk,
        options: Options,
        times: &mut Option<(i64, i64)>,
    ) -> LineChunk {
        let mut stamped = chunk.slice(0..0, chunk.first_line);
        let mut suffix = String::new();
        for (range, line) in chunk.lines() {
            let text = chunk.text.get(chunk.without_newline(range)).unwrap_or_default();
            stamped.text.extend_from_slice(text);
            if matches!(text.first(), None | Some(b'#')) {
                stamped.text.push(b'\n');
                continue;
            }

            let time = truncate(self.arrival_of(line).unwrap_or(options.default_time), options);
            if suffix.is_empty() || times.is_some_and(|(_, last)| last != time) {
                suffix = time_suffix(time, options);
            }
            stamped.text.extend_from_slice(suffix.as_bytes());
            let (_, last) = times.get_or_insert((time, time));
            *last = time;
        }
        stamped
    }

    /// Decides about each line of a batch, and parses the batch again.
    fn revise_lines(&mut self, parsed: &mut ParsedBatch, options: Options, checks_unit: bool) {
        let mut revised = ParsedBatch::default();
        for chunk in std::mem::take(&mut parsed.chunks) {
            if !matches!(chunk.format, ChunkFormat::Text | ChunkFormat::Bytes) {
                revised.add(chunk, options);
                continue;
            }
            for mut line in chunk.into_lines() {
                if let Err(reason) = self.settle(&mut line, parsed, options, checks_unit) {
                    line.format = ChunkFormat::Rejected(reason);
                }
                revised.add(line, options);
            }
        }

        parsed.chunks = revised.chunks;
        parsed.batch = revised.batch;
        parsed.points = revised.points;
        parsed.errors = revised.errors;
    }

    /// Gives one line of `parsed` its time of arrival if it needs one, or returns why it is
    /// rejected.
    fn settle(
        &mut self,
        line: &mut LineChunk,
        parsed: &ParsedBatch,
        options: Options,
        checks_unit: bool,
    ) -> Result<(), String> {
        let arrival = self.arrival_of(line.first_line);
        let default_time = truncate(arrival.unwrap_or(options.default_time), options);
        let mut batch = Batch::new();
        line.read(&mut batch, Options { default_time, ..options });
        let Some(point) = batch.points().next() else { return Ok(()) };

        if point.time() != default_time {
            return if checks_unit { UnitCheck::check_line(point.time()) } else { Ok(()) };
        }

        // The parser refuses a line without a time if the default time is out of range.
        let no_default = Options { default_time: i64::MIN, ..options };
        let states_time = parse_into(&mut batch, &line.text, no_default).points > 0;
        let policy = parsed.policy.as_deref();
        if states_time {
            self.values.overwrite(policy, &point);
            return Ok(());
        }

        self.values.insert(policy, &point)?;
        if arrival.is_some() {
            line.text.pop_if(|byte| *byte == b'\n');
            line.text.extend_from_slice(time_suffix(default_time, options).as_bytes());
        }
        Ok(())
    }

    /// The time of the read that brought the end of a line.
    fn arrival_of(&self, line: usize) -> Option<i64> {
        let at = self.reads.partition_point(|read| read.newlines < line);
        self.reads.get(at).or(self.reads.back()).map(|read| read.time)
    }

    /// The range of the times that the remembered reads give to their lines.
    fn arrivals(&self, options: Options) -> Option<RangeInclusive<i64>> {
        let times = self.reads.iter().map(|read| truncate(read.time, options));
        Some(times.clone().min()?..=times.max()?)
    }

    /// Forgets the reads that ended before a line, except for the newest read.
    pub(super) fn forget_reads_before(&mut self, line: usize) {
        let finished = self.reads.partition_point(|read| read.newlines < line);
        self.reads.drain(..finished.min(self.reads.len().saturating_sub(1)));
    }
}

/// The end of a line that states this time.
fn time_suffix(time: i64, options: Options) -> String {
    format!(" {}\n", time / options.precision.nanoseconds())
}

/// Truncates a time to the precision, as the parser does with its default time.
fn truncate(time: i64, options: Options) -> i64 {
    let unit = options.precision.nanoseconds();
    time.div_euclid(unit).saturating_mul(unit)
}
