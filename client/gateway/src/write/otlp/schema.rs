//! The fields of OTLP's messages that the gateway reads, with their JSON names and protobuf
//! numbers.
//!
//! Invariant: only the fields that the other modules read are listed. Everything else
//! in a JSON body is skipped, as unknown fields must be.

/// The type of a field.
#[derive(Clone, Copy, Debug)]
pub(super) enum OtlpFieldType {
    Text,
    /// A boolean, or an integer in variable-length encoding.
    Varint,
    /// A signed integer in ZigZag encoding.
    Signed,
    /// An enum, with the names of its values from 0 on. JSON may have the number or the name.
    Enum(&'static [&'static str]),
    /// An integer of eight bytes.
    Fixed,
    Double,
    Message(&'static [OtlpField]),
}

/// A field of a message, repeated or not.
#[derive(Clone, Copy, Debug)]
pub(super) struct OtlpField {
    pub(super) name: &'static str,
    pub(super) number: u32,
    pub(super) kind: OtlpFieldType,
}

const fn field(name: &'static str, number: u32, kind: OtlpFieldType) -> OtlpField {
    OtlpField { name, number, kind }
}

/// `ExportMetricsServiceRequest`
pub(super) static REQUEST: [OtlpField; 1] =
    [field("resourceMetrics", 1, OtlpFieldType::Message(&RESOURCE_METRICS))];

static RESOURCE_METRICS: [OtlpField; 2] = [
    field("resource", 1, OtlpFieldType::Message(&RESOURCE)),
    field("scopeMetrics", 2, OtlpFieldType::Message(&SCOPE_METRICS)),
];

static RESOURCE: [OtlpField; 1] = [field("attributes", 1, OtlpFieldType::Message(&KEY_VALUE))];

static SCOPE_METRICS: [OtlpField; 3] = [
    field("scope", 1, OtlpFieldType::Message(&SCOPE)),
    field("metrics", 2, OtlpFieldType::Message(&METRIC)),
    field("schemaUrl", 3, OtlpFieldType::Text),
];

static SCOPE: [OtlpField; 3] = [
    field("name", 1, OtlpFieldType::Text),
    field("version", 2, OtlpFieldType::Text),
    field("attributes", 3, OtlpFieldType::Message(&KEY_VALUE)),
];

static METRIC: [OtlpField; 8] = [
    field("name", 1, OtlpFieldType::Text),
    field("description", 2, OtlpFieldType::Text),
    field("unit", 3, OtlpFieldType::Text),
    field("gauge", 5, OtlpFieldType::Message(&NUMBERS)),
    field("sum", 7, OtlpFieldType::Message(&NUMBERS)),
    field("histogram", 9, OtlpFieldType::Message(&HISTOGRAM)),
    field("exponentialHistogram", 10, OtlpFieldType::Message(&EXPONENTIAL)),
    field("summary", 11, OtlpFieldType::Message(&SUMMARY)),
];

const TEMPORALITY: OtlpField = field(
    "aggregationTemporality",
    2,
    OtlpFieldType::Enum(&[
        "AGGREGATION_TEMPORALITY_UNSPECIFIED",
        "AGGREGATION_TEMPORALITY_DELTA",
        "AGGREGATION_TEMPORALITY_CUMULATIVE",
    ]),
);

/// `Gauge`, which has the first field, and `Sum`.
static NUMBERS: [OtlpField; 3] = [
    field("dataPoints", 1, OtlpFieldType::Message(&NUMBER_POINT)),
    TEMPORALITY,
    field("isMonotonic", 3, OtlpFieldType::Varint),
];

static HISTOGRAM: [OtlpField; 2] =
    [field("dataPoints", 1, OtlpFieldType::Message(&HISTOGRAM_POINT)), TEMPORALITY];

static EXPONENTIAL: [OtlpField; 2] =
    [field("dataPoints", 1, OtlpFieldType::Message(&EXPONENTIAL_POINT)), TEMPORALITY];

static SUMMARY: [OtlpField; 1] = [field("dataPoints", 1, OtlpFieldType::Message(&SUMMARY_POINT))];

static NUMBER_POINT: [OtlpField; 6] = [
    field("attributes", 7, OtlpFieldType::Message(&KEY_VALUE)),
    field("startTimeUnixNano", 2, OtlpFieldType::Fixed),
    field("timeUnixNano", 3, OtlpFieldType::Fixed),
    field("asDouble", 4, OtlpFieldType::Double),
    field("asInt", 6, OtlpFieldType::Fixed),
    field("flags", 8, OtlpFieldType::Varint),
];

static HISTOGRAM_POINT: [OtlpField; 10] = [
    field("attributes", 9, OtlpFieldType::Message(&KEY_VALUE)),
    field("startTimeUnixNano", 2, OtlpFieldType::Fixed),
    field("timeUnixNano", 3, OtlpFieldType::Fixed),
    field("count", 4, OtlpFieldType::Fixed),
    field("sum", 5, OtlpFieldType::Double),
    field("bucketCounts", 6, OtlpFieldType::Fixed),
    field("explicitBounds", 7, OtlpFieldType::Double),
    field("flags", 10, OtlpFieldType::Varint),
    field("min", 11, OtlpFieldType::Double),
    field("max", 12, OtlpFieldType::Double),
];

static EXPONENTIAL_POINT: [OtlpField; 13] = [
    field("attributes", 1, OtlpFieldType::Message(&KEY_VALUE)),
    field("startTimeUnixNano", 2, OtlpFieldType::Fixed),
    field("timeUnixNano", 3, OtlpFieldType::Fixed),
    field("count", 4, OtlpFieldType::Fixed),
    field("sum", 5, OtlpFieldType::Double),
    field("scale", 6, OtlpFieldType::Signed),
    field("zeroCount", 7, OtlpFieldType::Fixed),
    field("positive", 8, OtlpFieldType::Message(&BUCKETS)),
    field("negative", 9, OtlpFieldType::Message(&BUCKETS)),
    field("flags", 10, OtlpFieldType::Varint),
    field("min", 12, OtlpFieldType::Double),
    field("max", 13, OtlpFieldType::Double),
    field("zeroThreshold", 14, OtlpFieldType::Double),
];

static BUCKETS: [OtlpField; 2] =
    [field("offset", 1, OtlpFieldType::Signed), field("bucketCounts", 2, OtlpFieldType::Varint)];

static SUMMARY_POINT: [OtlpField; 7] = [
    field("attributes", 7, OtlpFieldType::Message(&KEY_VALUE)),
    field("startTimeUnixNano", 2, OtlpFieldType::Fixed),
    field("timeUnixNano", 3, OtlpFieldType::Fixed),
    field("count", 4, OtlpFieldType::Fixed),
    field("sum", 5, OtlpFieldType::Double),
    field("quantileValues", 6, OtlpFieldType::Message(&QUANTILE)),
    field("flags", 8, OtlpFieldType::Varint),
];

static QUANTILE: [OtlpField; 2] =
    [field("quantile", 1, OtlpFieldType::Double), field("value", 2, OtlpFieldType::Double)];

static KEY_VALUE: [OtlpField; 2] =
    [field("key", 1, OtlpFieldType::Text), field("value", 2, OtlpFieldType::Message(&ANY))];

/// Bytes are Base64 in JSON, and in tags too, so they stay text. This field of `AnyValue`, which
/// OTLP does not have, keeps them apart from strings.
pub(super) const BASE64_FIELD: u32 = 1_000;

/// `AnyValue`
static ANY: [OtlpField; 7] = [
    field("stringValue", 1, OtlpFieldType::Text),
    field("boolValue", 2, OtlpFieldType::Varint),
    field("intValue", 3, OtlpFieldType::Varint),
    field("doubleValue", 4, OtlpFieldType::Double),
    field("arrayValue", 5, OtlpFieldType::Message(&ARRAY)),
    field("kvlistValue", 6, OtlpFieldType::Message(&LIST)),
    field("bytesValue", BASE64_FIELD, OtlpFieldType::Text),
];

static ARRAY: [OtlpField; 1] = [field("values", 1, OtlpFieldType::Message(&ANY))];

static LIST: [OtlpField; 1] = [field("values", 1, OtlpFieldType::Message(&KEY_VALUE))];
