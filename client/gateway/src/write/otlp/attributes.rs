//! Converts attributes into tags, as the OpenTelemetry Collector's exporter for InfluxDB does.
//! Strings stay unchanged, bytes become Base64, and numbers, booleans, lists and maps become JSON.
//!
//! Invariants: if two attributes have the same key, the later one wins. The number and length of
//! the kept attributes are bounded, because more could not fit into a series key.

use std::borrow::Cow;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use quorate_protocol::point::MAX_KEY_LEN;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::{hidden, schema::BASE64_FIELD};
use crate::encoding::protobuf::{self, MalformedBody, ProtobufFields, ProtobufValue};

/// More attributes could not fit into a series key, where each takes at least four bytes.
const MAX_ATTRIBUTES: usize = MAX_KEY_LEN / 4;
/// The most bytes of text that may be generated for the attributes of one resource, scope or data
/// point. A character in a list can expand to six bytes.
const MAX_GENERATED_BYTES: usize = 1 << 20;
/// How deeply lists and maps may be nested.
const MAX_DEPTH: usize = 32;

/// A key and a value, which may be empty.
pub(super) type AttributeTag<'a> = (Cow<'a, [u8]>, Cow<'a, [u8]>);

/// Appends the attributes in the field `number` of a message to `tags`, and adds the size of the
/// text generated for them to `generated_bytes`.
pub(super) fn read<'a>(
    tags: &mut Vec<AttributeTag<'a>>,
    generated_bytes: &mut usize,
    message: &'a [u8],
    number: u32,
) -> Result<(), MalformedBody> {
    let mut fields = ProtobufFields::of(message);
    while let Some(attribute) = fields.next_bytes(number)? {
        let (key, value) = protobuf::pair(attribute)?;
        if !key.is_empty() {
            let tag = (Cow::Borrowed(key), AttributeValue::read(value)?.text()?);
            *generated_bytes += own_bytes(&tag);
            if *generated_bytes > MAX_GENERATED_BYTES {
                return Err(MalformedBody(
                    "the attributes of one resource, scope or data point take more than 1 MiB as text",
                ));
            }
            add(tags, tag.0, tag.1)?;
        }
    }
    Ok(())
}

/// The hashes of a tag's key and of its value. That of an empty value is 0.
pub(super) type HashedTag = (u64, u64);

pub(super) fn hash_tag(key: &[u8], value: &[u8]) -> HashedTag {
    (hidden::hash_key(key), if value.is_empty() { 0 } else { xxh3_64(value) })
}

/// Appends the hashes of the tags that [`read`] would find. Returns a hash of the attributes as
/// they were sent, which includes their types and the empty ones, but not their order.
pub(super) fn hash(
    tags: &mut Vec<HashedTag>,
    message: &[u8],
    number: u32,
) -> Result<u64, MalformedBody> {
    let mut identity = 0_u64;
    let mut fields = ProtobufFields::of(message);
    while let Some(attribute) = fields.next_bytes(number)? {
        let (key, any) = protobuf::pair(attribute)?;
        let value = AttributeValue::read(any)?;
        let (key_hash, value_hash) = hash_tag(key, &value.text()?);
        if !key.is_empty() {
            add(tags, key_hash, value_hash)?;
        }
        identity = identity.wrapping_add(value.identity(any, key_hash, MAX_DEPTH)?);
    }
    Ok(identity)
}

/// The bytes that a tag has allocated, as opposed to borrowed from the request.
pub(super) fn own_bytes(tag: &AttributeTag<'_>) -> usize {
    let allocated = |text: &Cow<'_, [u8]>| match text {
        Cow::Owned(text) => text.len(),
        Cow::Borrowed(_) => 0,
    };
    let (key, value) = tag;
    allocated(key) + allocated(value)
}

/// The memory of a list of tags, in bytes.
pub(super) fn memory(tags: &Vec<AttributeTag<'_>>) -> usize {
    tags.capacity() * size_of::<AttributeTag<'_>>() + tags.iter().map(own_bytes).sum::<usize>()
}

pub(super) fn add<K, V>(pairs: &mut Vec<(K, V)>, key: K, value: V) -> Result<(), MalformedBody> {
    if pairs.len() == MAX_ATTRIBUTES {
        return Err(MalformedBody(
            "there are too many attributes in one resource, scope, data point or map",
        ));
    }
    pairs.push((key, value));
    Ok(())
}

/// The value of a key, among pairs that are sorted by key.
pub(super) fn find<'p, K: Ord, V>(pairs: &'p [(K, V)], key: &K) -> Option<&'p V> {
    let at = pairs.binary_search_by(|(other, _)| other.cmp(key)).ok()?;
    let (_, value) = &pairs[at];
    Some(value)
}

/// Sorts by key, and keeps the last pair of each key.
pub(super) fn sort_and_dedup<K: Ord, V>(pairs: &mut Vec<(K, V)>) {
    pairs.sort_by(|(one, _), (other, _)| one.cmp(other));
    pairs.dedup_by(|later, kept| {
        let same = later.0 == kept.0;
        if same {
            std::mem::swap(later, kept);
        }
        same
    });
}

/// The value of an attribute.
#[derive(Clone, Copy, Debug, PartialEq)]
enum AttributeValue<'a> {
    Nothing,
    Text(&'a [u8]),
    Bool(bool),
    Integer(i64),
    Double(f64),
    List(&'a [u8]),
    Map(&'a [u8]),
    Bytes(&'a [u8]),
    /// Bytes that came as JSON.
    Base64(&'a [u8]),
}

impl<'a> AttributeValue<'a> {
    /// Parses OTLP's `AnyValue`. It is a `oneof`, so the last known field wins.
    fn read(message: &'a [u8]) -> Result<Self, MalformedBody> {
        let mut any = Self::Nothing;
        for field in ProtobufFields::of(message) {
            any = match field? {
                (1, ProtobufValue::Bytes(text)) => Self::Text(text),
                (2, ProtobufValue::Varint(value)) => Self::Bool(value != 0),
                (3, ProtobufValue::Varint(value)) => Self::Integer(value.cast_signed()),
                (4, ProtobufValue::Fixed64(bits)) => Self::Double(f64::from_bits(bits)),
                (5, ProtobufValue::Bytes(list)) => Self::List(list),
                (6, ProtobufValue::Bytes(map)) => Self::Map(map),
                (7, ProtobufValue::Bytes(bytes)) => Self::Bytes(bytes),
                (BASE64_FIELD, ProtobufValue::Bytes(text)) => Self::Base64(text),
                _ => any,
            };
        }
        Ok(any)
    }

    /// The value of a tag.
    fn text(self) -> Result<Cow<'a, [u8]>, MalformedBody> {
        let mut out = Vec::new();
        match self {
            Self::Nothing => {}
            Self::Text(text) | Self::Base64(text) => return Ok(Cow::Borrowed(text)),
            Self::Integer(value) => out = value.to_string().into_bytes(),
            Self::Bytes(bytes) => base64(&mut out, bytes),
            other => other.write(&mut out, MAX_DEPTH)?,
        }
        Ok(Cow::Owned(out))
    }

    /// A hash of the value and its type, for which the entries of a map have no order. `message` is
    /// the value as it was sent.
    fn identity(self, message: &[u8], seed: u64, depth: usize) -> Result<u64, MalformedBody> {
        match self {
            Self::List(list) if depth > 0 => {
                let mut hash = xxh3_64_with_seed(b"list", seed);
                let mut values = ProtobufFields::of(list);
                while let Some(any) = values.next_bytes(1)? {
                    hash = Self::read(any)?.identity(any, hash, depth - 1)?;
                }
                Ok(hash)
            }
            Self::Map(map) if depth > 0 => {
                let mut hash = xxh3_64_with_seed(b"map", seed);
                let mut pairs = ProtobufFields::of(map);
                while let Some(pair) = pairs.next_bytes(1)? {
                    let (key, any) = protobuf::pair(pair)?;
                    let key_hash = xxh3_64_with_seed(key, seed);
                    hash =
                        hash.wrapping_add(Self::read(any)?.identity(any, key_hash, depth - 1)?);
                }
                Ok(hash)
            }
            _ => Ok(xxh3_64_with_seed(message, seed)),
        }
    }

    /// Appends the value as JSON.
    fn write(self, out: &mut Vec<u8>, depth: usize) -> Result<(), MalformedBody> {
        if depth == 0 {
            return Err(MalformedBody("an attribute is nested too deeply"));
        }
        // The text is already too long for a series key, so the rest does not matter.
        if out.len() > MAX_KEY_LEN {
            return Ok(());
        }
        match self {
            Self::Nothing => out.extend(b"null"),
            Self::Text(text) | Self::Base64(text) => append_json_string(out, text),
            Self::Bool(value) => out.extend(value.to_string().as_bytes()),
            Self::Integer(value) => out.extend(value.to_string().as_bytes()),
            Self::Double(value) => out.extend(format_json_number(value).as_bytes()),
            Self::List(list) => write_list(out, list, depth)?,
            Self::Map(map) => write_map(out, map, depth)?,
            Self::Bytes(bytes) => {
                out.push(b'"');
                base64(out, bytes);
                out.push(b'"');
            }
        }
        Ok(())
    }
}

/// Appends a list as JSON. Like a map, it is cut off once it is too long for a series key.
fn write_list(out: &mut Vec<u8>, list: &[u8], depth: usize) -> Result<(), MalformedBody> {
    let mut values = ProtobufFields::of(list);
    let mut delimiter = b'[';
    while let Some(value) = values.next_bytes(1)? {
        if out.len() > MAX_KEY_LEN {
            break;
        }
        out.push(delimiter);
        AttributeValue::read(value)?.write(out, depth - 1)?;
        delimiter = b',';
    }
    // The list is empty, so its opening bracket has not been written yet.
    if delimiter == b'[' {
        out.push(delimiter);
    }
    out.push(b']');
    Ok(())
}

fn write_map(out: &mut Vec<u8>, map: &[u8], depth: usize) -> Result<(), MalformedBody> {
    let mut pairs = Vec::new();
    let mut fields = ProtobufFields::of(map);
    while let Some(pair) = fields.next_bytes(1)? {
        let (key, value) = protobuf::pair(pair)?;
        add(&mut pairs, key, value)?;
    }
    sort_and_dedup(&mut pairs);

    out.push(b'{');
    for (at, (key, value)) in pairs.into_iter().enumerate() {
        if out.len() > MAX_KEY_LEN {
            break;
        }
        if at > 0 {
            out.push(b',');
        }
        append_json_string(out, key);
        out.push(b':');
        AttributeValue::read(value)?.write(out, depth - 1)?;
    }
    out.push(b'}');
    Ok(())
}

/// Cuts overlong bytes to one byte more than a series key may have. That bounds the work, and the
/// point is still refused as too long.
fn truncate_overlong(bytes: &[u8]) -> &[u8] {
    &bytes[..bytes.len().min(MAX_KEY_LEN + 1)]
}

/// Appends a text as JSON, with the escapes that Go writes.
fn append_json_string(out: &mut Vec<u8>, text: &[u8]) {
    out.push(b'"');
    for character in String::from_utf8_lossy(truncate_overlong(text)).chars() {
        match character {
            '"' => out.extend(b"\\\""),
            '\\' => out.extend(b"\\\\"),
            '\n' => out.extend(b"\\n"),
            '\r' => out.extend(b"\\r"),
            '\t' => out.extend(b"\\t"),
            '\0'..' ' | '<' | '>' | '&' | '\u{2028}' | '\u{2029}' => {
                out.extend(format!("\\u{:04x}", u32::from(character)).as_bytes());
            }
            _ => out.extend(character.encode_utf8(&mut [0; 4]).as_bytes()),
        }
    }
    out.push(b'"');
}

fn base64(out: &mut Vec<u8>, bytes: &[u8]) {
    out.extend(STANDARD.encode(truncate_overlong(bytes)).as_bytes());
}

/// Formats a number as JSON does: with an exponent if it is very large or very small.
fn format_json_number(value: f64) -> String {
    if value == 0.0 || (1e-6..1e21).contains(&value.abs()) || !value.is_finite() {
        return plain(value);
    }
    let text = format!("{value:e}");
    if text.contains("e-") { text } else { text.replace('e', "e+") }
}

/// Formats a number without an exponent, for the names of buckets and quantiles.
pub(super) fn plain(value: f64) -> String {
    if value.is_infinite() {
        return if value > 0.0 { "+Inf" } else { "-Inf" }.to_owned();
    }
    value.to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn doubles_in_tags_and_in_names_of_buckets_read_back_equal(bits in any::<u64>()) {
            let value = f64::from_bits(bits);
            prop_assume!(value.is_finite());
            for text in [format_json_number(value), plain(value)] {
                prop_assert_eq!(text.parse().map(f64::to_bits), Ok(bits));
            }
        }
    }

    #[test]
    fn numbers_are_written_as_go_does() {
        let cases = [
            (0.0, "0", "0"),
            (-1.5, "-1.5", "-1.5"),
            (0.05, "0.05", "0.05"),
            (1e20, "100000000000000000000", "100000000000000000000"),
            (1e21, "1e+21", "1000000000000000000000"),
            (2.5e-7, "2.5e-7", "0.00000025"),
            (f64::INFINITY, "+Inf", "+Inf"),
            (f64::NEG_INFINITY, "-Inf", "-Inf"),
            (f64::NAN, "NaN", "NaN"),
        ];
        for (value, json, name) in cases {
            assert_eq!((format_json_number(value).as_str(), plain(value).as_str()), (json, name));
        }
    }

    #[test]
    fn bytes_are_base64() {
        for (bytes, expected) in [
            ("", ""),
            ("f", "Zg=="),
            ("fo", "Zm8="),
            ("foo", "Zm9v"),
            ("foob", "Zm9vYg=="),
            ("\u{ff}\u{3ff}?", "w7/Pvz8="),
        ] {
            let mut out = Vec::new();
            base64(&mut out, bytes.as_bytes());
            assert_eq!(String::from_utf8(out).unwrap(), expected);
        }
    }

    #[test]
    fn the_last_of_several_counts() {
        let mut pairs: Vec<(&[u8], u8)> =
            vec![(b"b", 1), (b"a", 2), (b"b", 3), (b"a", 4), (b"c", 5), (b"b", 6)];
        sort_and_dedup(&mut pairs);
        assert_eq!(pairs, [(&b"a"[..], 4), (b"b", 6), (b"c", 5)]);
    }
}
