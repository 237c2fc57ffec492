//! Says in words what a deletion removes.
//!
//! Invariant: every restriction of a deletion is named, and every name is quoted, so that a user
//! can check a deletion before agreeing to it.

use quorate_client::{admin::DeleteQuery, read::Condition};
use quorate_protocol::{deletion::MEASUREMENT_KEY, id::ShardId};

use crate::time::format_time;

/// Such as `the points of "cpu" where "host" = "a" before 2024-05-01T00:00:00Z`.
pub(crate) fn values(query: &DeleteQuery) -> String {
    let DeleteQuery { policy, measurement, field, from, to, .. } = query;
    let field = field.as_deref().map(|field| format!("the values of field {}", quoted(field)));
    let measurement = measurement.as_deref().map_or_else(|| "all measurements".to_owned(), quoted);
    let parts = [
        Some(format!("{} of {measurement}", field.as_deref().unwrap_or("the points"))),
        policy.as_ref().map(|policy| format!("in policy {policy:?}")),
        tags(&query.condition).map(|tags| format!("where {tags}")),
        (*from > i64::MIN).then(|| format!("from {}", format_time(*from))),
        (*to < i64::MAX).then(|| format!("before {}", format_time(*to))),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// The same for a drop of the query's field or measurement.
pub(crate) fn dropped(query: &DeleteQuery) -> String {
    let Some(measurement) = query.measurement.as_deref().map(quoted) else {
        return format!("{}, with their types", values(query));
    };
    let place =
        query.policy.as_ref().map(|policy| format!(" in policy {policy:?}")).unwrap_or_default();
    match &query.field {
        Some(field) => format!("field {} of {measurement}{place} with its type", quoted(field)),
        None => format!("measurement {measurement}{place} with the types of its fields"),
    }
}

/// The same for the record of a lost shard, whose query has the shard's policy and times.
pub(super) fn accepted_loss(shard: ShardId, query: &DeleteQuery) -> String {
    let place =
        query.policy.as_ref().map(|policy| format!(" in policy {policy:?}")).unwrap_or_default();
    let from = format_time(query.from);
    let to = format_time(query.to);
    format!("nothing: the loss of shard {shard} was accepted,{place} from {from} before {to}")
}

/// A condition on tags, or `None` if it selects every series.
pub(super) fn tags(condition: &Condition) -> Option<String> {
    (*condition != Condition::default()).then(|| text(condition))
}

fn text(condition: &Condition) -> String {
    let joined = |parts: &[Condition], word: &str, empty: &str| {
        let inner = |part: &Condition| match part {
            Condition::All(parts) | Condition::Any(parts) if parts.len() > 1 => {
                format!("({})", text(part))
            }
            _ => text(part),
        };
        match parts {
            [] => empty.to_owned(),
            [only] => text(only),
            _ => parts.iter().map(inner).collect::<Vec<_>>().join(word),
        }
    };
    match condition {
        Condition::All(parts) => joined(parts, " and ", "true"),
        Condition::Any(parts) => joined(parts, " or ", "false"),
        Condition::Not(inner) => format!("not ({})", text(inner)),
        Condition::TagIn { key, values } => {
            let values: Vec<String> = values.iter().map(|value| quoted(value)).collect();
            format!("{} = {}", tag(key), values.join("|"))
        }
        Condition::TagMatches { key, pattern } => format!("{} =~ {pattern:?}", tag(key)),
        Condition::TagsEqual(one, other) => format!("{} = tag {}", quoted(one), quoted(other)),
        Condition::MeasurementIn(_) => "a set of measurements".to_owned(),
        Condition::Field { name, .. } | Condition::FieldMatches { name, .. } => {
            format!("a test of field {}", quoted(name))
        }
    }
}

fn tag(key: &[u8]) -> String {
    if key == MEASUREMENT_KEY { "the measurement".to_owned() } else { quoted(key) }
}

fn quoted(name: &[u8]) -> String {
    format!("{:?}", String::from_utf8_lossy(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_restriction_is_named() {
        assert_eq!(values(&DeleteQuery::all("db")), "the points of all measurements");
        let either = Condition::tag("a", "1").or(!Condition::tag_matches("b", "^x"));
        let query = DeleteQuery::all("db").policy("p").measurement("m\n").field("f");
        assert_eq!(
            values(&query.tag("host", "h").condition(either).range(0..1_000_000_000)),
            r#"the values of field "f" of "m\n" in policy "p" where "host" = "h" and ("a" = "1" or not ("b" =~ "^x")) from 1970-01-01T00:00:00Z before 1970-01-01T00:00:01Z"#
        );
    }
}
