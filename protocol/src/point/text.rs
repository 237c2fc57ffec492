//! Formats a point, or a row that was read back, as a canonical line of line protocol.
//!
//! Invariant: parsing a canonical line gives the same series key, field names, types, bits and
//! time; two equal points have equal lines. This code serves [`super::Point::to_line`],
//! `quorate export`, the `lp` output format of queries, and dry runs.

use std::io::Write;

use super::{ValueRef, digits};

/// Appends `key fields time`, without a newline. `fields` come sorted bytewise by (unescaped) name.
pub fn write_line<'a>(
    out: &mut Vec<u8>,
    key: &[u8],
    fields: impl IntoIterator<Item = (&'a [u8], ValueRef<'a>)>,
    time: i64,
) {
    out.extend_from_slice(key);
    let mut separator = b' ';
    for (name, value) in fields {
        out.push(separator);
        write_field_name(out, name);
        out.push(b'=');
        write_value(out, value);
        separator = b',';
    }
    out.push(b' ');
    digits::write_integer(out, time);
}

/// Appends a field's name, escaped. A quote is escaped only if a backslash precedes it.
pub(crate) fn write_field_name(out: &mut Vec<u8>, name: &[u8]) {
    let mut previous = 0;
    for &byte in name {
        if matches!(byte, b',' | b' ' | b'=') || (byte == b'"' && previous == b'\\') {
            out.push(b'\\');
        }
        out.push(byte);
        previous = byte;
    }
}

/// Appends a value with the suffix or quotes that tell its type.
pub fn write_value(out: &mut Vec<u8>, value: ValueRef<'_>) {
    match value {
        ValueRef::Float(value) => write_float(out, value),
        ValueRef::Integer(value) => {
            digits::write_integer(out, value);
            out.push(b'i');
        }
        ValueRef::Unsigned(value) => {
            digits::write_unsigned(out, value);
            out.push(b'u');
        }
        ValueRef::Boolean(true) => out.extend_from_slice(b"true"),
        ValueRef::Boolean(false) => out.extend_from_slice(b"false"),
        ValueRef::String(value) => {
            out.push(b'"');
            for &byte in value {
                if matches!(byte, b'"' | b'\\') {
                    out.push(b'\\');
                }
                out.push(byte);
            }
            out.push(b'"');
        }
    }
}

/// Writes the shortest digits that parse back to the same float. It uses an exponent only for very
/// large or small values.
fn write_float(out: &mut Vec<u8>, value: f64) {
    if is_plain(value) {
        digits::write_float(out, value);
    } else {
        // Writing to a Vec cannot fail.
        let _ = write!(out, "{value:e}");
    }
}

/// Whether a float stays short as a plain decimal.
pub(super) fn is_plain(value: f64) -> bool {
    let magnitude = value.abs();
    magnitude == 0.0 || (1e-5..1e17).contains(&magnitude)
}
