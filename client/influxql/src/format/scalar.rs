//! Formats numbers and times as InfluxDB does.
//!
//! Invariant: parsing the text gives back the same value. This file ignores the `Result`s of write
//! calls, because writing into a `Vec` cannot fail.

use std::io::Write;

use jiff::tz::Offset;
use quorate_protocol::point::digits::write_short_decimal;
pub(super) use quorate_protocol::point::digits::{write_integer, write_unsigned};
use serde_json::ser::{CompactFormatter, Formatter};

use crate::{dates, zone::Tz};

/// The unit in which an answer counts the time since the Unix epoch. The default is the nanosecond.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Epoch(i64);

impl Epoch {
    /// The unit of the parameter `epoch`: `h`, `m`, `s`, `ms` or `u`. As in InfluxDB, all other
    /// names mean nanoseconds.
    #[must_use]
    pub fn named(name: &str) -> Self {
        Self(match name {
            "h" => 3_600_000_000_000,
            "m" => 60_000_000_000,
            "s" => 1_000_000_000,
            "ms" => 1_000_000,
            "u" => 1_000,
            _ => 1,
        })
    }

    /// A time in this unit, rounded towards zero.
    #[must_use]
    pub const fn count(self, ns: i64) -> i64 {
        // Dividing by a constant is many times as fast, and these are the units that dashboards ask
        // for.
        match self.0 {
            1 => ns,
            1_000_000 => ns / 1_000_000,
            1_000_000_000 => ns / 1_000_000_000,
            unit => ns / unit,
        }
    }
}

impl Default for Epoch {
    fn default() -> Self {
        Self(1)
    }
}

/// Appends a float with as few digits as identify it, and without an exponent. A whole number has
/// no decimal point.
pub fn write_decimal(out: &mut Vec<u8>, value: f64) {
    if write_short_decimal(out, value) {
        return;
    }

    if (1e-4..1e15).contains(&value.abs()) {
        // In this range the formatter of JSON, which is several times as fast as `Display`, uses no
        // exponent.
        let _ = CompactFormatter.write_f64(out, value);
        out.truncate(out.strip_suffix(b".0").map_or(out.len(), <[u8]>::len));
    } else {
        let _ = write!(out, "{value}");
    }
}

/// Appends a finite float as JavaScript prints it: with an exponent if it is very small or very
/// large.
pub(super) fn write_json_float(out: &mut Vec<u8>, value: f64) {
    if value == 0.0 || (1e-6..1e21).contains(&value.abs()) {
        return write_decimal(out, value);
    }
    let exponent = if value.abs() < 1.0 { "e" } else { "e+" };
    out.extend_from_slice(format!("{value:e}").replace('e', exponent).as_bytes());
}

/// Appends a time in the form of RFC 3339, in a zone or else in UTC, with as many decimals as it
/// needs.
pub fn write_time(out: &mut Vec<u8>, ns: i64, zone: Option<Tz>) {
    // Some historical offsets have seconds, which RFC 3339 cannot express.
    let minutes = zone.map_or(0, |zone| zone.offset_at(ns).seconds() / 60);
    let offset = Offset::from_seconds(minutes * 60).unwrap_or(Offset::UTC);
    let local = offset.to_datetime(dates::timestamp(ns));

    write_digits::<4>(out, b"", local.year().into());
    write_digits::<2>(out, b"-", local.month().into());
    write_digits::<2>(out, b"-", local.day().into());
    write_digits::<2>(out, b"T", local.hour().into());
    write_digits::<2>(out, b":", local.minute().into());
    write_digits::<2>(out, b":", local.second().into());
    if local.subsec_nanosecond() > 0 {
        write_digits::<9>(out, b".", local.subsec_nanosecond());
        while out.pop_if(|digit| *digit == b'0').is_some() {}
    }
    if minutes == 0 {
        return out.push(b'Z');
    }
    write_digits::<2>(out, if minutes < 0 { b"-" } else { b"+" }, minutes / 60);
    write_digits::<2>(out, b":", minutes % 60);
}

/// Appends `before` and the last `N` digits of a number, without its sign.
fn write_digits<const N: usize>(out: &mut Vec<u8>, before: &[u8], number: i32) {
    let mut value = number.unsigned_abs();
    let mut digits = [b'0'; N];
    for digit in digits.iter_mut().rev() {
        *digit += (value % 10) as u8;
        value /= 10;
    }
    out.extend_from_slice(before);
    out.extend_from_slice(&digits);
}
