//! Derives the Prometheus metric names and labels of stored series. Each numeric or boolean field
//! is a metric. A *classic* name has only ASCII letters, digits and underscores, and also colons if
//! it names a metric.
//!
//! Invariants:
//!
//! - A series that came by remote write gets its own labels back, unless the reader would refuse
//!   them.
//! - All other series get names in Prometheus's classic character set, which stay the same when the
//!   reader is upgraded.
//! - Metrics whose stored names differ in more than their separators get different names.
//! - Labels are valid UTF-8, sorted by name, and unique, because a single bad label makes
//!   Prometheus reject the whole response.

use std::{
    borrow::Cow,
    collections::{HashMap, HashSet},
    sync::Arc,
};

use bytes::Bytes;
use quorate_client::read::FieldType;
use quorate_influxql::{
    Budget, Error, Held,
    annotations::{START, bits_owner, is_otlp_number},
};
use quorate_protocol::{
    map::{Field, Measurement, Schema},
    point::key::{tags_of, unescaped_tag},
};

use super::{labels::Labels, message::PromLabel, values::FieldSemantics};
use crate::{
    encoding::escape::{self, EscapedTag},
    write::prometheus::{BITS_FIELD, FIELD, NAME, NAMELESS},
};

/// The label that has the metric's name.
pub(super) const NAME_LABEL: &str = "__name__";
/// The label that has the bound of a bucket, and the field of the last bucket.
pub(super) const BUCKET_LABEL: &str = "le";
pub(super) const INFINITE_BOUND: &str = "+Inf";
/// The label for a tag `__name__` that differs from its measurement, as after `SELECT INTO`.
const EXPORTED_NAME: &str = "exported_name";
/// The measurement in whose fields Telegraf can keep all metrics that it scrapes.
const SCRAPED_MEASUREMENT: &[u8] = b"prometheus";
/// The characters that only separate words. Senders exchange them for each other, so they do not
/// tell metrics apart.
const SEPARATORS: &str = "_.-/ ";
/// The memory of a name in the hash tables, in addition to its text.
const NAME_BYTES: usize = 192;

/// The program that sends the read request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReaderGeneration {
    /// It accepts only classic names, and the dot of its regular expressions matches no newline.
    Prometheus2,
    /// It accepts any name in UTF-8, as Prometheus 3 does.
    Current,
}

/// How a series was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SeriesOrigin {
    RemoteWrite,
    Other,
}

impl SeriesOrigin {
    fn keeps_names(self, reader: ReaderGeneration) -> bool {
        self == Self::RemoteWrite && reader == ReaderGeneration::Current
    }
}

/// A field as a metric, in the series of one origin.
#[derive(Debug)]
pub(super) struct FieldMetric {
    pub(super) origin: SeriesOrigin,
    pub(super) field: Bytes,
    pub(super) semantics: FieldSemantics,
    /// The name, which is empty for samples that were written without one.
    pub(super) name: String,
    /// The name that replaces an [ambiguous](ambiguous_names) one, if `name` has lost characters
    /// other than separators.
    pub(super) spelled: Option<String>,
    /// The label `le` or `quantile`, if the field is a bucket or a quantile.
    pub(super) bound_label: Option<PromLabel>,
}

/// All metrics that the series of a measurement can have.
pub(super) fn metrics(
    measurement: &Measurement,
    reader: ReaderGeneration,
) -> impl Iterator<Item = FieldMetric> {
    let numeric = measurement.fields.iter().filter(|field| field.kind != FieldType::String);
    numeric.flat_map(move |field| {
        [SeriesOrigin::RemoteWrite, SeriesOrigin::Other]
            .map(|origin| metric(measurement, field, origin, reader))
    })
}

/// Finds the classic names that would stand for different metrics of a policy, such as `_` for both
/// `%` and `€`. Only a name that has lost characters can be ambiguous. The memory for those names
/// is added to `held`.
pub(super) async fn ambiguous_names(
    schema: Schema<'_>,
    reader: ReaderGeneration,
    budget: &Budget,
    held: &mut Held,
) -> Result<HashSet<String>, Error> {
    let mut spellings = HashMap::new();
    let mut ambiguous = HashSet::new();
    // The first pass collects the names that have lost characters. The second also finds clashes
    // with the metrics that came before such a name.
    for is_first_pass in [true, false] {
        for measurement in schema.measurements {
            for FieldMetric { name, spelled, .. } in metrics(measurement, reader) {
                match (spellings.get(&name), spelled) {
                    (Some(known), spelled) if Some(known) != spelled.as_ref() => {
                        ambiguous.insert(name);
                    }
                    (None, Some(spelled)) if is_first_pass => {
                        held.set(held.bytes() + NAME_BYTES + 2 * name.len() + spelled.len())?;
                        spellings.insert(name, spelled);
                    }
                    _ => {}
                }
            }
            budget.pause().await;
        }
    }
    Ok(ambiguous)
}

/// Counts the leading measurements of this sorted slice that cannot have a metric with one of these
/// names. This saves a read from computing the metric names of nearly all other measurements.
pub(super) fn count_without(measurements: &[Arc<Measurement>], names: &[Bytes]) -> usize {
    let Some(first) = measurements.first().map(|measurement| &measurement.name[..]) else {
        return 0;
    };
    let longest =
        names.iter().try_fold(0, |most, name| Some(excluding_prefix(first, name)?.max(most)));
    let Some(prefix) = longest.map(|len| &first[..len]) else { return 0 };
    // These two measurements can have metrics of any name.
    let special = [NAMELESS, SCRAPED_MEASUREMENT].into_iter().filter(|name| *name >= first).min();
    measurements.partition_point(|measurement| {
        measurement.name.starts_with(prefix)
            && special.is_none_or(|special| &measurement.name[..] < special)
    })
}

/// The length of the shortest prefix of a measurement's name which proves that it has no metric
/// called `name`, if there is such a prefix.
fn excluding_prefix(measurement: &[u8], name: &[u8]) -> Option<usize> {
    let mut letters = name.iter().copied().filter(u8::is_ascii_alphanumeric);
    // A character that is spelled out adds letters to the name.
    let mut plain = measurement.iter().copied().take_while(|byte| !is_spelled(char::from(*byte)));
    plain
        .position(|byte| byte.is_ascii_alphanumeric() && letters.next() != Some(byte))
        .map(|at| at + 1)
}

const fn is_main_field(name: &[u8]) -> bool {
    matches!(name, FIELD | b"gauge" | b"counter")
}

/// If a field has the bits of values that are not finite, returns the field of the other values.
fn owner_of_bits<'f>(
    measurement: &Measurement,
    field: &'f Field,
    origin: SeriesOrigin,
) -> Option<&'f [u8]> {
    if field.kind != FieldType::Integer {
        return None;
    }
    if field.name != BITS_FIELD {
        return bits_owner(&field.name).map(str::as_bytes);
    }

    // OTLP's series have no tag that marks them, so only the fields tell its bits from an
    // application's own field of that name. A gauge may never have had a finite value.
    let is_value = |other: &&Field| {
        other.kind != FieldType::String && other.name != BITS_FIELD && other.name != START
    };
    let mut values = measurement.fields.iter().filter(is_value).peekable();
    let is_bits = origin == SeriesOrigin::RemoteWrite
        || values.peek().is_none()
        || values.any(|other| is_otlp_number(&other.name));
    is_bits.then_some(FIELD)
}

/// Names the metric that a field has in the series of one origin.
fn metric(
    measurement: &Measurement,
    field: &Field,
    origin: SeriesOrigin,
    reader: ReaderGeneration,
) -> FieldMetric {
    let owner = owner_of_bits(measurement, field, origin);
    let field_name = owner.unwrap_or(&field.name);
    // The measurement alone names the metric of its main field. Other fields add a suffix or a
    // label.
    let is_main = is_main_field(field_name);
    let base = &measurement.name[..];
    let suffix = text(field_name);
    let has = |name: &[u8]| measurement.field(name).is_some();

    // OTLP and Telegraf name the fields of histograms and summaries after their bounds and
    // quantiles.
    let is_bound = has(b"count") && suffix.parse::<f64>().is_ok_and(|number| !number.is_nan());
    let bound_label = |name: &str| Some(PromLabel { name: name.to_owned(), value: suffix.clone() });
    let (name, bound_label) = match &measurement.name[..] {
        NAMELESS if is_main => (Vec::new(), None),
        _ if is_main => (base.to_vec(), None),
        _ if is_bound && has(INFINITE_BOUND.as_bytes()) => {
            ([base, b"_bucket"].concat(), bound_label(BUCKET_LABEL))
        }
        _ if is_bound && (has(b"sum") || has(b"sum_value_bits")) => {
            (base.to_vec(), bound_label("quantile"))
        }
        SCRAPED_MEASUREMENT => (field_name.to_vec(), None),
        _ => ([base, b"_", field_name].concat(), None),
    };

    let (name, spelled) = if origin.keeps_names(reader) {
        (text(&name), None)
    } else {
        (classic_name(&text(&name), ":"), code_point_name(&name))
    };
    let semantics = FieldSemantics::of(measurement, field, owner.is_some());
    FieldMetric { origin, field: field.name.clone(), semantics, name, spelled, bound_label }
}

/// The labels that the metrics of a series share.
#[derive(Debug)]
pub(super) struct SharedLabels<'k> {
    pub(super) origin: SeriesOrigin,
    /// The values of tags that get the same name are joined by semicolons.
    pub(super) values: Labels<'k>,
    /// The stored keys of the labels whose names differ from them, joined in the same way.
    pub(super) renamed_keys: Labels<'k>,
}

impl<'k> SharedLabels<'k> {
    /// Turns the tags of the series with this key into labels. `measurement` is unescaped.
    pub(super) fn of(key: &'k [u8], measurement: &[u8], reader: ReaderGeneration) -> Self {
        let unescaped = |(key, value)| (unescaped_tag(key), unescaped_tag(value));
        let tags: Vec<_> = tags_of(key).map(unescaped).collect();
        let is_own_name = |(key, value): &EscapedTag<'_>| **key == *NAME && **value == *measurement;

        // Remote write stores the metric's name both as the measurement and as the tag `__name__`,
        // and has a special measurement for samples without a name.
        let is_remote_write = tags.iter().any(is_own_name) || measurement == NAMELESS;
        let origin = if is_remote_write { SeriesOrigin::RemoteWrite } else { SeriesOrigin::Other };

        let mut values = Labels::with_capacity(tags.len());
        let mut renamed_keys = Labels::default();
        for (key, value) in escape::labels(tags).into_iter().filter(|tag| !is_own_name(tag)) {
            let is_kept = *key != *NAME && (origin.keeps_names(reader) || is_classic_label(&key));
            if is_kept && str::from_utf8(&key).is_ok() {
                values.add(lossy(key), lossy(value));
                continue;
            }

            let name = if is_kept { text(&key) } else { label_name(&key) };
            renamed_keys.add(name.clone(), lossy(key));
            values.add(name, lossy(value));
        }
        Self { origin, values, renamed_keys }
    }

    /// Names a stored metric of this series with its renamed tags, as in `disk:used,host.name`.
    pub(super) fn stored_as(&self, metric: &FieldMetric, measurement: &[u8]) -> String {
        let keys = self.renamed_keys.iter().map(|(_, key)| key);
        keys.fold(metric.stored_as(measurement), |name, key| name + "," + key)
    }
}

impl FieldMetric {
    /// The name and the bound, by which a reader tells the metrics of a series apart.
    pub(super) fn identity(&self) -> (&str, Option<&str>) {
        (&self.name, self.bound_label.as_ref().map(|label| label.value.as_str()))
    }

    /// Names the stored metric, as in `disk:used`. The main fields of a measurement are one metric,
    /// because a sender may change from one to another.
    pub(super) fn stored_as(&self, measurement: &[u8]) -> String {
        let field = if self.semantics.is_bits {
            bits_owner(&self.field).map_or(FIELD, str::as_bytes)
        } else {
            &self.field
        };
        if is_main_field(field) {
            return text(measurement);
        }
        format!("{}:{}", text(measurement), text(field))
    }

    /// All labels of this metric in a series that has these shared labels.
    pub(super) fn labels<'a>(&'a self, mut labels: Labels<'a>) -> Labels<'a> {
        if !self.name.is_empty() {
            labels.add(NAME_LABEL, &self.name);
        }
        if let Some(bound_label) = &self.bound_label {
            labels.add(&bound_label.name, &bound_label.value);
        }
        labels
    }
}

/// Whether a tag's key is a classic name as it is.
fn is_classic_label(key: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || *byte == b'_';
    key.iter().all(is_allowed) && !key.first().is_some_and(u8::is_ascii_digit)
}

/// The classic name of the label for a tag.
pub(super) fn label_name(key: &[u8]) -> String {
    let name = classic_name(&text(key), "");
    if name == NAME_LABEL { EXPORTED_NAME.to_owned() } else { name }
}

/// Replaces all characters except ASCII letters, digits and `allowed` by underscores, and puts one
/// before a first digit.
fn classic_name(name: &str, allowed: &str) -> String {
    let prefix = name.starts_with(|first: char| first.is_ascii_digit()).then_some('_');
    let replace = |character: char| {
        if character.is_ascii_alphanumeric() || allowed.contains(character) {
            character
        } else {
            '_'
        }
    };
    prefix.into_iter().chain(name.chars().map(replace)).collect()
}

/// Whether this character is significant, but not allowed in a classic name.
fn is_spelled(character: char) -> bool {
    !character.is_ascii_alphanumeric() && character != ':' && !SEPARATORS.contains(character)
}

/// The classic name in which such characters appear as their code points, like `_b0_C` for `°C`. A
/// byte that is not UTF-8 appears like `_xb0_`. Returns `None` if the name has neither.
fn code_point_name(name: &[u8]) -> Option<String> {
    if !name.iter().any(|byte| is_spelled(char::from(*byte))) {
        return None;
    }
    let mut spelled = String::new();
    for chunk in name.utf8_chunks() {
        for character in chunk.valid().chars() {
            if is_spelled(character) {
                spelled.push_str(&format!("_{:x}_", u32::from(character)));
            } else {
                spelled.push(character);
            }
        }
        spelled.extend(chunk.invalid().iter().map(|byte| format!("_x{byte:x}_")));
    }
    Some(classic_name(&spelled, ":"))
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Like [`text`], without a copy of borrowed UTF-8.
fn lossy(bytes: Cow<'_, [u8]>) -> Cow<'_, str> {
    match bytes {
        Cow::Borrowed(bytes) => String::from_utf8_lossy(bytes),
        Cow::Owned(bytes) => text(&bytes).into(),
    }
}
