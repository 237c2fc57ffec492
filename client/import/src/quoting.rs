//! Puts InfluxDB's names into statements of InfluxQL, and into messages.

/// Quotes a name as an identifier of InfluxQL.
pub(crate) fn quote(name: &str) -> String {
    format!("\"{}\"", name.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n"))
}

/// Returns the name as text, if a statement can contain it. InfluxDB's parser replaces carriage
/// returns and bytes that are not UTF-8, and stops at a zero byte.
pub(crate) fn as_queryable(name: &[u8]) -> Option<&str> {
    std::str::from_utf8(name).ok().filter(|name| !name.contains(['\r', '\0']))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_leave_its_quotes() {
        assert_eq!(quote("a\\\"; DROP DATABASE x\n"), r#""a\\\"; DROP DATABASE x\n""#);
    }
}
