//! Parses the condition of `--where`, with which commands select the points that they change.
//!
//! Invariant: the condition holds for the same points as it would in the `WHERE` clause of a
//! `SELECT`, and each of its comparisons tests a field. A mistyped name therefore cannot make it
//! hold for all points.

use quorate_protocol::{schema::FieldType, select::Condition};

use super::{condition::pushed, is_time, scope::NameRole};
use crate::{
    Bound,
    ast::{Cast, Delete, Statement},
    parse,
};

const SYNTAX_HINT: &str = "compare fields with constants, as in value > 6000 OR \"state\" = 'unknown'; text needs single quotes, and \
                    tags and times have their own options";

/// Reads a condition in which every name is a field.
///
/// # Errors
/// The text is no such condition.
pub fn field_condition(text: &str) -> Result<Condition, &'static str> {
    // The parser reads only whole statements, so wrap the condition in one. It is never run.
    let statements =
        parse(&format!("DELETE WHERE {text}"), &Bound::default()).map_err(|_| SYNTAX_HINT)?;
    let [Statement::Delete(Delete { condition: Some(condition), .. })] = &statements[..] else {
        return Err(SYNTAX_HINT);
    };
    // The type of a field plays no part in its test.
    let role = |_: &str, cast: Option<Cast>| {
        (cast != Some(Cast::Tag)).then_some(NameRole::Field(FieldType::Float))
    };
    let has_time = condition.find(&is_time).is_some();
    pushed(condition, &role)
        .filter(|condition| !has_time && tests_fields(condition))
        .ok_or(SYNTAX_HINT)
}

fn tests_fields(condition: &Condition) -> bool {
    match condition {
        Condition::All(parts) | Condition::Any(parts) => {
            !parts.is_empty() && parts.iter().all(tests_fields)
        }
        other => matches!(other, Condition::Field { .. } | Condition::FieldMatches { .. }),
    }
}
