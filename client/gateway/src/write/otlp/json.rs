//! Transcodes OTLP's JSON into protobuf, so that the later stages read only one encoding.
//!
//! Invariants: 64-bit integers may be numbers or strings, `null` is an absent field, and unknown
//! fields are skipped. The protobuf is usually a third as long as the JSON, and at most five times
//! as long (for a list of digits). It counts against the shared memory budget as it grows.
//! `serde_json` bounds the nesting.

use std::fmt;

use quorate_client::Bytes;
use quorate_protocol::batch::codec::{put_varint, zigzag};
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};

use super::schema::{OtlpField, OtlpFieldType, REQUEST};
use crate::{
    http::{body::RequestBody, memory_budget::MemoryBudget, refusal::HttpRefusal},
    store::quoted,
};

/// Memory is reserved in steps of at least this size.
const MIN_RESERVE_BYTES: usize = 64 << 10;
/// The protobuf is at most this many times as long as the JSON.
const MAX_EXPANSION: usize = 5;
/// The size of a length prefix. It is padded to this size, because it is filled in after the
/// content has been written.
const LENGTH_BYTES: usize = 5;

/// Converts a JSON body into the same request in protobuf.
pub(super) fn pack(json: &[u8], memory_budget: &MemoryBudget) -> Result<RequestBody, HttpRefusal> {
    let body = RequestBody::empty(memory_budget);
    let max_bytes = memory_budget.max_additional_bytes();
    let may_exceed_limit = json.len().saturating_mul(MAX_EXPANSION) > max_bytes;
    let mut transcoder = ProtobufTranscoder {
        body,
        bytes: Vec::new(),
        memory_budget,
        max_bytes,
        may_exceed_limit,
        skipped_bytes: 0,
        refusal_for_memory: None,
    };

    let mut source = serde_json::Deserializer::from_slice(json);
    let read = source.deserialize_map(MessageVisitor { fields: &REQUEST, to: &mut transcoder });
    if let Some(refusal) = transcoder.refusal_for_memory {
        return Err(refusal);
    }

    read.and_then(|()| source.end()).map_err(|error| {
        let line = error.line();
        let column = error.column();
        let reason = quoted(error.to_string().as_bytes());
        HttpRefusal::invalid(format!(
            "the body is not OTLP in JSON, line {line}, column {column}: {reason}"
        ))
    })?;
    transcoder.body.bytes = Bytes::from(transcoder.bytes);
    Ok(transcoder.body)
}

/// Writes the protobuf, and reserves memory for it.
struct ProtobufTranscoder<'r> {
    body: RequestBody,
    bytes: Vec<u8>,
    memory_budget: &'r MemoryBudget,
    /// The most bytes that the protobuf could have in an idle gateway.
    max_bytes: usize,
    /// Whether the protobuf could exceed `max_bytes`. Its size is then measured to the end even if
    /// the gateway is busy. Otherwise a gateway that is never idle would answer 503 for ever,
    /// instead of 413.
    may_exceed_limit: bool,
    /// Bytes that were measured and not kept.
    skipped_bytes: usize,
    /// The refusal, once memory could not be reserved.
    refusal_for_memory: Option<HttpRefusal>,
}

impl ProtobufTranscoder<'_> {
    /// Writes the key of a field, and reserves memory for a value of up to `follow` bytes. The wire
    /// type is 0 for a varint, 1 for eight bytes, and 2 for a value with a length prefix.
    fn key<E: Error>(&mut self, number: u32, wire_type: u8, follow: usize) -> Result<(), E> {
        let needed = self.skipped_bytes + self.bytes.len() + follow + LENGTH_BYTES;
        let held = self.body.share.bytes();
        if needed > self.max_bytes {
            self.refusal_for_memory = Some(self.memory_budget.never_fits());
            return Err(E::custom("no room"));
        }

        if needed > held && self.refusal_for_memory.is_none() {
            let wanted = held + (held / 2).max(MIN_RESERVE_BYTES);
            self.refusal_for_memory =
                self.body.share.reserve(&mut self.bytes, needed, wanted).err();
        }

        if self.refusal_for_memory.is_some() {
            if !self.may_exceed_limit {
                return Err(E::custom("no room"));
            }
            // The request will be refused. Discard the output and only count it from here on, to
            // learn whether the refusal is 503 or 413.
            self.skipped_bytes += self.bytes.len();
            self.bytes.clear();
            self.bytes.shrink_to(MIN_RESERVE_BYTES);
            self.body.share.shrink_to(0);
        }

        put_varint(&mut self.bytes, u64::from(number << 3 | u32::from(wire_type)));
        Ok(())
    }

    /// Fills in the length prefix that precedes the content written from `start` on.
    fn patch_length(&mut self, start: usize) {
        if self.refusal_for_memory.is_some() {
            return;
        }
        let length = self.bytes.len() - start;
        for (at, byte) in self.bytes[start - LENGTH_BYTES..start].iter_mut().enumerate() {
            let more = if at + 1 < LENGTH_BYTES { 0x80 } else { 0 };
            *byte = (length >> (7 * at)) as u8 & 0x7f | more;
        }
    }
}

/// A serde visitor that writes a JSON object as the protobuf message with these fields.
struct MessageVisitor<'p, 'r> {
    fields: &'static [OtlpField],
    to: &'p mut ProtobufTranscoder<'r>,
}

impl<'de> Visitor<'de> for MessageVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a message")
    }

    fn visit_map<M: MapAccess<'de>>(self, mut map: M) -> Result<(), M::Error> {
        while let Some(field) = map.next_key_seed(FieldNameVisitor(self.fields))? {
            match field {
                Some(field) => {
                    map.next_value_seed(FieldValueVisitor { field, to: &mut *self.to })?
                }
                None => {
                    map.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(())
    }
}

/// Looks up a field by its name, and yields `None` if it is unknown.
struct FieldNameVisitor(&'static [OtlpField]);

impl<'de> DeserializeSeed<'de> for FieldNameVisitor {
    type Value = Option<&'static OtlpField>;

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<Self::Value, D::Error> {
        from.deserialize_str(self)
    }
}

impl Visitor<'_> for FieldNameVisitor {
    type Value = Option<&'static OtlpField>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a field")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        // Protobuf's JSON mapping also allows the names of the .proto file, such as `data_points`.
        let letters = || name.bytes().filter(|byte| *byte != b'_');
        let is_snake_case = |field: &&OtlpField| {
            name.contains('_')
                && field.name.bytes().map(|byte| byte.to_ascii_lowercase()).eq(letters())
        };
        let exact = self.0.iter().find(|field| field.name == name);
        Ok(exact.or_else(|| self.0.iter().find(is_snake_case)))
    }
}

/// A serde visitor that writes the JSON value of one field, or each element of a list, as protobuf.
struct FieldValueVisitor<'p, 'r> {
    field: &'static OtlpField,
    to: &'p mut ProtobufTranscoder<'r>,
}

impl FieldValueVisitor<'_, '_> {
    /// Writes a number. As an integer it has the bits of an `i64` or a `u64`.
    fn number<E: Error>(self, integer: Option<u64>, float: f64) -> Result<(), E> {
        let number = self.field.number;
        match (self.field.kind, integer) {
            (OtlpFieldType::Double, _) => {
                self.to.key(number, 1, 8)?;
                self.to.bytes.extend(float.to_bits().to_le_bytes());
            }
            (OtlpFieldType::Fixed, Some(integer)) => {
                self.to.key(number, 1, 8)?;
                self.to.bytes.extend(integer.to_le_bytes());
            }
            (OtlpFieldType::Varint | OtlpFieldType::Enum(_), Some(integer)) => {
                self.to.key(number, 0, 10)?;
                put_varint(&mut self.to.bytes, integer);
            }
            (OtlpFieldType::Signed, Some(integer)) => {
                self.to.key(number, 0, 10)?;
                put_varint(&mut self.to.bytes, zigzag(integer.cast_signed()));
            }
            _ => return Err(E::invalid_type(Unexpected::Float(float), &self)),
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for FieldValueVisitor<'_, '_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        from.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for FieldValueVisitor<'_, '_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "a value of the field {}", self.field.name)
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        match self.field.kind {
            OtlpFieldType::Varint => self.number(Some(u64::from(value)), 0.0),
            _ => Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<(), E> {
        self.number(Some(value), value as f64)
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<(), E> {
        self.number(Some(value.cast_unsigned()), value as f64)
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<(), E> {
        // Some senders write integers as `5.0`.
        let integer = value as i64;
        self.number((integer as f64 == value).then_some(integer.cast_unsigned()), value)
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<(), E> {
        if let OtlpFieldType::Text = self.field.kind {
            self.to.key(self.field.number, 2, LENGTH_BYTES + value.len())?;
            put_varint(&mut self.to.bytes, value.len() as u64);
            self.to.bytes.extend(value.as_bytes());
            return Ok(());
        }

        if let OtlpFieldType::Enum(names) = self.field.kind
            && let Some(number) = names.iter().position(|name| *name == value)
        {
            return self.visit_u64(number as u64);
        }

        let integer = value.parse::<i64>().map(i64::cast_unsigned).or_else(|_| value.parse());
        // `NaN`, `Infinity` and `-Infinity` are numbers too.
        match value.parse() {
            Ok(float) => self.number(integer.ok(), float),
            Err(_) => Err(E::invalid_value(Unexpected::Str(value), &self)),
        }
    }

    fn visit_seq<S: SeqAccess<'de>>(self, mut list: S) -> Result<(), S::Error> {
        let Self { field, to } = self;
        while list.next_element_seed(FieldValueVisitor { field, to: &mut *to })?.is_some() {}
        Ok(())
    }

    fn visit_map<M: MapAccess<'de>>(self, map: M) -> Result<(), M::Error> {
        let OtlpFieldType::Message(fields) = self.field.kind else {
            return Err(M::Error::invalid_type(Unexpected::Map, &self));
        };
        self.to.key(self.field.number, 2, LENGTH_BYTES)?;
        let start = self.to.bytes.len() + LENGTH_BYTES;
        self.to.bytes.resize(start, 0);
        MessageVisitor { fields, to: &mut *self.to }.visit_map(map)?;
        self.to.patch_length(start);
        Ok(())
    }
}
