//! Handles writes in InfluxDB's line protocol, at `/write`, `/api/v2/write` and `/api/v3/write_lp`.
//!
//! Invariants: good lines are stored even if other lines are bad, and bad lines are named, up to a
//! limit. 204 means that every line has reached the consistency level. A text is read as
//! `quorate write` reads it: a line that is not UTF-8 is rejected.

use std::borrow::Cow;

use quorate_client::{
    Batch, Point,
    protocol::{
        point::key::SeriesName,
        text::{clean, counted, is_clean},
    },
    write::line::{self, LineError, Options, Portion, Precision, Reason},
};

use super::{
    batching::{BatchIntake, BatchLimits, BatchSource},
    pipeline,
};
use crate::{
    encoding::protobuf::MalformedBody,
    http::{
        answer::{self, HttpAnswer, InfluxDialect},
        body::{self, RequestBody},
        causes::RefusalCause,
        parameters::RequestParameters,
        refusal::HttpRefusal,
    },
    request::{AdmittedRequest, destination},
    shared::SharedGatewayState,
    store::{
        FieldTypeConflict, NumberedLine, ProvisionalFieldTypes, RejectedPoints, TargetPolicy,
        quoted,
        spare_batches::{BatchLoan, MIN_REQUEST_BYTES, SpareBatches},
    },
};

/// A batch accepts no further line once a request has added this many fields to it. A field takes
/// far more memory than its text.
const MAX_BATCH_FIELDS: usize = 1 << 12;
/// Maximum number of bad lines that an answer quotes. Further bad lines are only counted.
const MAX_QUOTED: usize = 20;

/// Writes the lines of a request.
pub(crate) async fn write(
    shared: &SharedGatewayState,
    request: AdmittedRequest,
    dialect: InfluxDialect,
) -> Result<HttpAnswer, HttpRefusal> {
    let deadline = request.deadline;
    let to = destination::of_lines(&shared.config, &request.parameters, &request.headers, dialect)?;
    request.caller.may_write(&to.database)?;
    let precision = precision(&request.parameters, dialect)?;
    let allows_partial = dialect != InfluxDialect::V3 || accepts_partial(&request.parameters)?;
    let to = shared.store.find(to, &request.author(), deadline).await?;

    let default_time = now();
    let length = request.body.bytes.len();
    let body = request.body;
    let (body, is_utf8) = body::work(length, move || {
        let body = normalised_body(body)?;
        let is_utf8 = body.bytes.is_ascii() || std::str::from_utf8(&body.bytes).is_ok();
        Ok((body, is_utf8))
    })
    .await?;

    let options = Options { precision: precision.unwrap_or_default(), default_time };
    let BatchLimits { points, cost } = BatchLimits::within(&request.memory_budget);
    // Four bytes of text can become a value of up to 16 bytes, so a batch reads a quarter of its
    // cost limit as text.
    let portion =
        Portion { lines: points, bytes: cost / 4, fields: MAX_BATCH_FIELDS, only_utf8: !is_utf8 };
    let settings = ParseSettings { options, portion, guesses_unit: precision.is_none() };

    // With `accept_partial=false`, one bad line refuses the whole request, so check all lines
    // before any is written.
    if !allows_partial {
        let text = body.bytes.clone();
        let map = shared.store.client().map();
        let to = to.clone();
        body::work(length, move || {
            LineBatcher::new(&text, settings).check(TargetPolicy { map: &map, to: &to })
        })
        .await?;
    }

    let spare_pool =
        (length >= MIN_REQUEST_BYTES).then_some((&shared.spare_batches, &to.database[..]));
    let mut lines = LineBatcher { spare_pool, ..LineBatcher::new(&body.bytes, settings) };
    let deadline = shared.with_time_left(deadline);
    let context = pipeline::WriteContext {
        shared,
        memory_budget: &request.memory_budget,
        caller: &request.caller,
    };
    pipeline::write(context, &to, &mut lines, deadline).await?;
    lines.answer()
}

/// Decodes a body and normalises its line endings. The result replaces the original bytes and takes
/// over their memory reservation.
fn normalised_body(mut body: RequestBody) -> Result<RequestBody, HttpRefusal> {
    let length = body.bytes.len();
    // Reserve memory for a copy before it is made. Two bytes of UTF-16 become three at most.
    if !is_clean(&body.bytes) {
        body.share.grow(length + length / 2)?;
    }
    match clean(&body.bytes) {
        // This drops the byte-order mark, if there is one.
        Cow::Borrowed(text) => body.bytes = body.bytes.slice_ref(text),
        Cow::Owned(text) => {
            let capacity = text.capacity();
            body.bytes = text.into();
            body.share.set(capacity)?;
        }
    }
    Ok(body)
}

/// The unit of the times. Returns `None` if the unit is guessed from each time's magnitude, which
/// is the default of version 3.
fn precision(
    parameters: &RequestParameters,
    dialect: InfluxDialect,
) -> Result<Option<Precision>, HttpRefusal> {
    let short = match (dialect, parameters.get("precision")) {
        (InfluxDialect::V3, None | Some("auto")) => return Ok(None),
        (_, None) | (InfluxDialect::V3, Some("nanosecond")) => "ns",
        (InfluxDialect::V3, Some("microsecond")) => "us",
        (InfluxDialect::V3, Some("millisecond")) => "ms",
        (InfluxDialect::V3, Some("second")) => "s",
        (_, Some(name)) => name,
    };
    short.parse().map(Some).map_err(|_| {
        HttpRefusal::invalid(format!("invalid precision {short:?} (use n, u, ms, s, m or h)"))
    })
}

/// Converts a time of unknown unit to nanoseconds. The bounds are those of InfluxDB 3: in each unit
/// they lie in the year 2128.
const fn guess_unit(time: i64) -> i64 {
    match time.unsigned_abs() {
        0..5_000_000_000 => time * 1_000_000_000,
        5_000_000_000..5_000_000_000_000 => time * 1_000_000,
        5_000_000_000_000..5_000_000_000_000_000 => time * 1_000,
        _ => time,
    }
}

fn accepts_partial(parameters: &RequestParameters) -> Result<bool, HttpRefusal> {
    let value = parameters.get("accept_partial").unwrap_or("true").to_ascii_lowercase();
    value.parse().map_err(|_| HttpRefusal::invalid("invalid accept_partial (use true or false)"))
}

pub(crate) fn now() -> i64 {
    quorate_client::write::unix_ns(std::time::SystemTime::now())
}

/// How a text is read.
#[derive(Clone, Copy, Debug)]
struct ParseSettings {
    options: Options,
    portion: Portion,
    /// Whether the unit of each time is guessed from its magnitude.
    guesses_unit: bool,
}

/// Turns a text into batches, and records the results of its lines.
#[derive(Debug)]
struct LineBatcher<'a> {
    rest: &'a [u8],
    settings: ParseSettings,
    /// The pool that lends batches, and the database to ask it for. Without a pool, each batch is
    /// new.
    spare_pool: Option<(&'a SpareBatches, &'a str)>,
    /// The loan of the last batch.
    loan: Option<BatchLoan>,
    /// Points that were parsed, including points that were refused later.
    points: usize,
    /// Bad lines, quoted, with reasons.
    bad_lines: Vec<String>,
    /// Number of bad lines that are not quoted.
    unquoted_bad_lines: usize,
    intake: BatchIntake,
}

impl<'a> LineBatcher<'a> {
    fn new(text: &'a [u8], settings: ParseSettings) -> Self {
        Self {
            rest: text,
            settings,
            spare_pool: None,
            loan: None,
            points: 0,
            bad_lines: Vec::new(),
            unquoted_bad_lines: 0,
            intake: BatchIntake::default(),
        }
    }

    /// Records a line that does not parse, both for the response and for the operator.
    fn record_bad_line(&mut self, error: &LineError) {
        let line = self.rest.get(error.range.clone()).unwrap_or_default();
        let cause = match error.reason {
            Reason::KeyTooLong | Reason::TooManyFields | Reason::StringTooLong => {
                RefusalCause::Limit
            }
            _ => RefusalCause::Malformed,
        };
        // Only the sender may see the values of a line. So the operator gets only its leading name,
        // which ends at any character that could be a separator in another format.
        self.intake.rejected.tallies.add(cause, 1, || {
            let text = line.trim_ascii_start();
            let is_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"_-.".contains(byte);
            let length = text.iter().take_while(is_name).count().max(1);
            let name = quoted(text.get(..length).unwrap_or_default());
            format!("{} in a line that begins with '{name}'", reason(error.reason))
        });
        self.quote(|| format!("unable to parse '{}': {}", quoted(line), reason(error.reason)));
    }

    /// Adds a bad line to the answer, or only counts it if enough are quoted.
    fn quote(&mut self, fault: impl FnOnce() -> String) {
        if self.bad_lines.len() < MAX_QUOTED {
            self.bad_lines.push(fault());
        } else {
            self.unquoted_bad_lines += 1;
        }
    }

    /// Parses the rest of the text, and records its type conflicts. Returns whether lines disagree
    /// with each other. Such lines are identified correctly only if each batch has one line.
    fn note_conflicts(&mut self, target: TargetPolicy<'_>) -> bool {
        let mut types = ProvisionalFieldTypes::new(target);
        let mut number = 1;
        let mut disagree = false;
        loop {
            let before = self.rest;
            let Ok(Some(batch)) = self.next_batch() else { return disagree };
            let line = NumberedLine { number, text: &before[..before.len() - self.rest.len()] };
            for conflict in batch.points().filter_map(|point| types.take(&point, line)) {
                let rejected = &mut self.intake.rejected;
                match conflict {
                    FieldTypeConflict::Stored(reason) => {
                        rejected.refuse(RefusalCause::TypeConflict, 1, || reason)
                    }
                    FieldTypeConflict::Lines { answer, report } => {
                        rejected.tallies.add(RefusalCause::TypeConflict, 1, || report);
                        self.quote(|| answer);
                        // Like a line that does not parse, it counts as a bad line and not as a
                        // point.
                        self.points -= 1;
                        disagree = true;
                    }
                }
            }
            number += line.text.iter().filter(|byte| **byte == b'\n').count();
        }
    }

    /// Parses the whole text without writing it, and refuses it for any fault that can be found
    /// without asking the nodes.
    fn check(mut self, target: TargetPolicy<'_>) -> Result<(), HttpRefusal> {
        let text = self.rest;
        let mut settings = self.settings;
        if self.note_conflicts(target) {
            // A batch does not know the lines of its points, so the text is read again, a line at a
            // time.
            settings.portion.bytes = 1;
            self = Self::new(text, settings);
            self.note_conflicts(target);
        }

        let faults = self.error_lines();
        if faults.is_empty() {
            return Ok(());
        }

        let rejected = &self.intake.rejected;
        let summary = "nothing is stored, because accept_partial=false";
        let mut losses = rejected.losses();
        let hint = rejected.hint();
        if self.points > rejected.points {
            losses.add(RefusalCause::AllOrNothing, self.points - rejected.points, || {
                summary.to_owned()
            });
        }
        losses.count();
        Err(HttpRefusal::invalid(format!("{summary}: {faults}{hint}")).with_losses(losses))
    }

    /// The bad lines and the reasons for refused points, one on each line.
    fn error_lines(&self) -> String {
        let mut lines = self.bad_lines.clone();
        if self.unquoted_bad_lines > 0 {
            lines.push(format!("and {}", counted(self.unquoted_bad_lines, "more line")));
        }
        if !self.intake.rejected.is_empty() {
            lines.push(self.intake.rejected.reasons());
        }
        lines.join("\n")
    }

    /// Builds the response: 204 if every line was stored, and otherwise 400 in InfluxDB's wording.
    fn answer(&self) -> Result<HttpAnswer, HttpRefusal> {
        let rejected = &self.intake.rejected;
        if self.bad_lines.is_empty() && rejected.is_empty() {
            return Ok(answer::done());
        }
        let faults = self.error_lines();
        let dropped = rejected.points;
        let hint = rejected.hint();
        let text = match self.points {
            0 => faults,
            _ => format!("partial write: {faults} dropped={dropped}{hint}"),
        };
        Err(HttpRefusal::invalid(text).with_losses(rejected.losses()))
    }
}

impl BatchSource for LineBatcher<'_> {
    fn next_batch(&mut self) -> Result<Option<Batch>, MalformedBody> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let ParseSettings { options, portion, guesses_unit } = self.settings;
        let (batch, loan) =
            self.spare_pool.and_then(|(spare_pool, database)| spare_pool.lend(database)).unzip();
        let mut batch = batch.unwrap_or_default();
        let (read, length) = line::parse_some(&mut batch, self.rest, options, portion);
        for error in &read.errors {
            self.record_bad_line(error);
        }

        self.points += read.points;
        self.rest = &self.rest[length..];
        self.intake.was_full = !self.rest.is_empty();
        if guesses_unit {
            batch.map_times(guess_unit);
        }

        if names_time(&batch) {
            return Ok(Some(without_time(&batch, &mut self.intake.rejected)));
        }
        self.loan = loan;
        Ok(Some(batch))
    }

    fn loan(&mut self) -> Option<BatchLoan> {
        self.loan.take()
    }

    fn intake(&mut self) -> &mut BatchIntake {
        &mut self.intake
    }
}

/// A reason in the words of InfluxDB, if InfluxDB has that error.
fn reason(reason: Reason) -> String {
    match reason {
        Reason::TimeOutOfRange => {
            "time outside range -9223372036854775806 - 9223372036854775806".to_owned()
        }
        // The messages of these reasons go on with advice that applies only to files.
        Reason::InvalidTagFormat | Reason::BackslashInTag => "invalid tag format".to_owned(),
        Reason::InvalidBoolean => "invalid boolean".to_owned(),
        other => other.to_string(),
    }
}

/// Whether a batch has a tag or a field named `time`.
pub(crate) fn names_time(batch: &Batch) -> bool {
    batch.measurements().iter().any(|measurement| {
        measurement.has_tag(b"time")
            || measurement.columns().iter().any(|column| column.name() == "time")
    })
}

/// Copies a batch, keeping only the points and fields that [`point_without_time`] keeps.
pub(crate) fn without_time(batch: &Batch, rejected: &mut RejectedPoints) -> Batch {
    let mut kept = Batch::new();
    for point in batch.points().filter_map(|point| point_without_time(point, rejected)) {
        kept.push(&point);
    }
    kept
}

/// As in InfluxDB, a point with a tag named `time` is refused, and a field of that name is left
/// out.
pub(crate) fn point_without_time(point: Point, rejected: &mut RejectedPoints) -> Option<Point> {
    let has_field = point.fields().iter().any(|(field, _)| field == "time");
    if !has_field && !point.key().windows(6).any(|window| window == b",time=") {
        return Some(point);
    }

    let name = SeriesName::parse(point.key());
    let (kept, what, kind) = match name.tag(b"time") {
        Some(_) => (None, "tag key", "tag"),
        None => (without_time_field(&name, &point), "field name", "field"),
    };
    if kept.is_none() {
        let measurement = String::from_utf8_lossy(&name.measurement);
        rejected.refuse(RefusalCause::Malformed, 1, || {
            format!(
                "invalid {what}: input {kind} \"time\" on measurement \"{measurement}\" is invalid"
            )
        });
    }
    kept
}

fn without_time_field(name: &SeriesName, point: &Point) -> Option<Point> {
    let mut builder = Point::builder(&name.measurement);
    for (key, value) in &name.tags {
        builder = builder.tag(key, value);
    }
    for (field, value) in point.fields().iter().filter(|(field, _)| field != "time") {
        builder = builder.field(field, value.clone());
    }
    // Building fails if no field is left.
    builder.at(point.time()).ok()
}

#[cfg(test)]
mod tests {
    use quorate_client::Bytes;

    use super::*;
    use crate::http::memory_budget::MemoryBudget;

    #[test]
    fn a_text_that_grows_when_it_is_decoded_takes_more_room() {
        let text = format!("\u{feff}m v=\"{}\"", "語".repeat(100));
        let sent: Bytes = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let mut body = RequestBody::empty(&MemoryBudget::new(1_000));
        body.share.grow(sent.len()).unwrap();
        body.bytes = sent.clone();
        let body = normalised_body(body).unwrap();
        assert_eq!(body.bytes.len(), 306);
        assert!((306..=sent.len() * 3 / 2).contains(&body.share.bytes()));
        let mut body = RequestBody::empty(&MemoryBudget::new(2 * sent.len() as u32));
        body.share.grow(sent.len()).unwrap();
        body.bytes = sent;
        assert_eq!(
            normalised_body(body).unwrap_err().status,
            413,
            "both texts count while both exist"
        );
    }

    #[test]
    fn a_body_that_was_cleaned_is_gone_as_it_came() {
        for (sent, text, is_other) in [
            ("a v=1 1\r\n", "a v=1 1\n", true),
            ("\u{feff}a v=1 1\n", "a v=1 1\n", false),
            ("a v=1 1\n", "a v=1 1\n", false),
        ] {
            let sent = Bytes::from(sent.as_bytes().to_vec());
            let memory_budget = MemoryBudget::new(100);
            let mut body = RequestBody::empty(&memory_budget);
            body.share.grow(sent.len()).unwrap();
            body.bytes = sent.clone();
            let body = normalised_body(body).unwrap();
            assert_eq!(body.bytes, text);
            assert_eq!(sent.is_unique(), is_other, "{text:?}");
            assert!(
                memory_budget.max_additional_bytes() <= 100 - text.len(),
                "its room was given back"
            );
        }
    }
}
