//! Parses and prints the conditions of `--tag`.
//!
//! Invariant: a printed condition selects the same series when a shell passes it back.

use bytes::Bytes;
use quorate_protocol::pattern::compile;
use quorate_protocol::{message::TagMatch, shell};

/// After a key, this says that the key is meant as a tag, as it does in InfluxQL.
const CONFIRMATION: &str = "::tag";

/// Reads `K=V`, `K=A|B` or `K=~RE`. A backslash before `|` makes it part of the value.
pub(crate) fn parse_tag(text: &str) -> Result<TagMatch, String> {
    let wrong = || format!("{text:?} is not a condition: use KEY=VALUE, KEY=A|B or KEY=~REGEX");
    let (key, condition) = text.split_once('=').ok_or_else(wrong)?;
    if key.is_empty() || condition.is_empty() {
        return Err(wrong());
    }
    let key = Bytes::copy_from_slice(key.as_bytes());
    if let Some(pattern) = condition.strip_prefix('~') {
        compile(pattern).map_err(|error| error.to_string())?;
        return Ok(TagMatch { key, values: Vec::new(), pattern: Some(pattern.to_owned()) });
    }
    let values = alternatives(condition);
    if values.iter().any(Bytes::is_empty) {
        return Err(wrong());
    }
    Ok(TagMatch { key, values, pattern: None })
}

/// The key of a condition that was written as `KEY::tag`, without that ending.
pub(crate) fn confirmed_key(tag: &TagMatch) -> Option<Bytes> {
    let key = tag.key.strip_suffix(CONFIRMATION.as_bytes()).filter(|key| !key.is_empty())?;
    Some(tag.key.slice_ref(key))
}

/// A flag with its value as a shell needs them, after a space.
pub(crate) fn option(flag: &str, value: &str) -> String {
    format!(" {}", shell::option(flag, value))
}

/// One `--tag` for each condition, each after a space.
pub(crate) fn tag_options(tags: &[TagMatch]) -> String {
    tags.iter().map(|tag| option("--tag", &format_tag(tag))).collect()
}

/// The inverse of [`parse_tag`]. A value that no list can have, such as the empty one, makes it a
/// pattern.
fn format_tag(tag: &TagMatch) -> String {
    let mut key = String::from_utf8_lossy(&tag.key).into_owned();
    if confirmed_key(tag).is_some() {
        key += CONFIRMATION;
    }

    if let Some(pattern) = &tag.pattern {
        return format!("{key}=~{pattern}");
    }
    let listed: Option<Vec<String>> = tag.values.iter().map(|value| listed(value)).collect();
    if let Some(values) = listed {
        return format!("{key}={}", values.join("|"));
    }
    let patterns: Vec<String> = tag.values.iter().map(|value| literal_pattern(value)).collect();
    format!("{key}=~^(?:{})$", patterns.join("|"))
}

fn listed(value: &[u8]) -> Option<String> {
    let text = str::from_utf8(value).ok()?;
    let is_plain = !text.is_empty() && !text.starts_with('~') && !text.contains(char::is_control);
    is_plain.then(|| text.replace('|', r"\|"))
}

fn literal_pattern(value: &[u8]) -> String {
    let escape = |byte: &u8| {
        if byte.is_ascii_alphanumeric() {
            char::from(*byte).to_string()
        } else {
            format!(r"(?-u:\x{byte:02x})")
        }
    };
    value.iter().map(escape).collect()
}

fn alternatives(text: &str) -> Vec<Bytes> {
    let mut values = Vec::new();
    let mut value = String::new();
    let mut characters = text.chars().peekable();
    while let Some(character) = characters.next() {
        match character {
            '\\' if characters.peek() == Some(&'|') => {
                characters.next();
                value.push('|');
            }
            '|' => values.push(Bytes::from(std::mem::take(&mut value))),
            other => value.push(other),
        }
    }
    values.push(Bytes::from(value));
    values
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn printed_conditions_read_back() {
        let printed = |values: &[&'static [u8]]| {
            let values = values.iter().copied().map(Bytes::from_static).collect();
            let tag = TagMatch { key: "k".into(), values, pattern: None };
            parse_tag(&format_tag(&tag)).unwrap()
        };
        assert_eq!(printed(&[b"a|b", br"c\|d"]).values, ["a|b", r"c\|d"]);
        for odd in [&b""[..], b"~a.", b"\xff\t"] {
            let pattern = compile(&printed(&[odd]).pattern.unwrap()).unwrap();
            assert!(pattern.is_match(odd) && !pattern.is_match(b"~ab"), "{pattern}");
        }
    }

    #[test]
    fn reads_conditions() {
        let values = |text: &str| parse_tag(text).map(|tag| tag.values);
        assert_eq!(values("host=a"), Ok(vec![Bytes::from("a")]));
        assert_eq!(values("host=a|b"), Ok(vec![Bytes::from("a"), Bytes::from("b")]));
        assert_eq!(values(r"host=a\|b"), Ok(vec![Bytes::from("a|b")]));
        assert_eq!(values("host=a=b"), Ok(vec![Bytes::from("a=b")]));
        let pattern = parse_tag("host=~^web[0-9]+$");
        assert_eq!(pattern.map(|tag| tag.pattern), Ok(Some("^web[0-9]+$".to_owned())));
        for bad in ["", "host", "=a", "host=", "host=a|", "host=~("] {
            assert!(parse_tag(bad).is_err(), "{bad}");
        }
    }
}
