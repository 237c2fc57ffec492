//! Adds advice to the short reason of a parse error.
//!
//! Invariant: some reasons have exactly the words of InfluxDB, because its clients compare them. So
//! the likely cause is added here, and only if the line shows it.

use quorate_protocol::line::Reason;

pub(super) const ZERO_BYTES: &str = "the text has zero bytes; --encoding utf-16 reads \
    little-endian UTF-16 without a byte-order mark, and iconv converts big-endian text";
pub(super) const LONE_RETURN: &str =
    "a carriage return alone does not end a line; convert the line ends to LF or CR LF";

/// The most likely mistake in a line, if the reason does not name it.
pub(crate) fn advice(reason: Reason, line: &[u8]) -> Option<&'static str> {
    let has = |text: &str| line.windows(text.len()).any(|window| window == text.as_bytes());
    // The first space ends the series key, even between quotes.
    let key = line.split(|byte| *byte == b' ').next().unwrap_or_default();
    let is_table =
        !line.contains(&b'=') && line.iter().any(|byte| matches!(byte, b',' | b';' | b'\t'));

    Some(match reason {
        _ if is_utf16(line) => ZERO_BYTES,
        _ if line.trim_ascii_end().contains(&b'\r') => LONE_RETURN,
        Reason::MissingFields | Reason::MissingTagValue | Reason::InvalidFieldFormat
            if is_table =>
        {
            "if this is a table, --format csv reads it"
        }
        Reason::MissingFields | Reason::MissingTagValue | Reason::InvalidFieldFormat
            if has("\\ ") =>
        {
            "a backslash before a space makes it part of the name"
        }
        Reason::MissingTagKey | Reason::InvalidFieldFormat if has(", ") => {
            "there must be no space after a comma"
        }
        Reason::MissingTagValue => "a tag without a value has to be left out",
        Reason::MissingFields => {
            "a line is MEASUREMENT[,TAG=VALUE...] FIELD=VALUE[,FIELD=VALUE...] [TIME]"
        }
        Reason::InvalidFieldFormat if key.contains(&b'"') => {
            "a space in a tag needs a backslash before it; quotes do not help there"
        }
        Reason::InvalidFieldFormat if has(" =") || has("= ") => {
            "there must be no space around an equals sign"
        }
        Reason::InvalidFieldFormat if has_decimal_comma(line) => {
            "a number has a decimal point, not a comma"
        }
        Reason::InvalidFieldFormat => "fields are FIELD=VALUE[,FIELD=VALUE...]",
        Reason::InvalidNumber if has("=NaN") || has("=nan") => {
            "NaN cannot be stored, leave the field out"
        }
        Reason::InvalidNumber => "text needs double quotes",
        Reason::BadTimestamp => {
            "only the time may follow the fields, as a whole number in the unit of --precision"
        }
        Reason::TimeOutOfRange => "is --precision right?",
        Reason::UnbalancedQuotes if has("\\\"") => {
            "a backslash before a quote escapes it, so a string that ends in a backslash needs two \
             backslashes"
        }
        _ => return None,
    })
}

/// Whether a line has zero bytes between other bytes, as ASCII has in UTF-16.
pub(super) fn is_utf16(line: &[u8]) -> bool {
    line.windows(3).any(|three| matches!(three, [0, 1..=255, 0]))
}

/// Whether a value looks like `20,5`.
fn has_decimal_comma(line: &[u8]) -> bool {
    let values = line.split(|byte| *byte == b'=').skip(1);
    values.into_iter().any(|value| {
        let digits = value.iter().take_while(|byte| byte.is_ascii_digit()).count();
        digits > 0
            && value.get(digits) == Some(&b',')
            && value.get(digits + 1).is_some_and(u8::is_ascii_digit)
    })
}

#[cfg(test)]
mod tests {
    use quorate_protocol::{
        batch::Batch,
        line::{Options, parse_into},
    };

    use super::*;

    #[test]
    fn the_cause_is_named() {
        for (line, words) in [
            ("time,temp", "--format csv"),
            ("m\0 \0v\0=\x001\0", "--encoding utf-16 reads little-endian"),
            ("m v=1 1\rm v=2 2", "convert the line ends"),
            ("2024-01-31;20.5", "--format csv"),
            ("disk,path=C:\\ 5", "a backslash before a space"),
            ("disk,host=a, path=x free=1", "no space after a comma"),
            ("cpu,host= v=1", "left out"),
            ("cpu", "MEASUREMENT[,TAG=VALUE...]"),
            ("disk,path=\"Program Files\" free=5i 1", "quotes do not help"),
            ("room temp = 20", "around an equals sign"),
            ("room temp=20,5 1", "decimal point"),
            ("room temp=1,hum", "FIELD=VALUE"),
            ("room temp=NaN", "NaN cannot be stored"),
            ("room temp=20C", "double quotes"),
            ("room temp=20 2024-01-31T00:00:00Z", "a whole number"),
            ("room temp=20 hum=5 1", "only the time"),
            ("room temp=20 99999999999999999999", "--precision"),
            ("disk path=\"C:\\\"", "needs two"),
        ] {
            let outcome = parse_into(&mut Batch::new(), line.as_bytes(), Options::default());
            let [error] = &outcome.errors[..] else { panic!("{line}: {outcome:?}") };
            let message = advice(error.reason, line.as_bytes());
            assert!(
                message.is_some_and(|message| message.contains(words)),
                "{line}: {} {message:?}",
                error.reason
            );
        }

        assert_eq!(advice(Reason::InvalidBoolean, b"door state=open"), None);
    }
}
