//! Decides what happens if two rows of a continuous query have different values for one series,
//! field and time. The run of a *strict* query then fails, as a `SELECT INTO` does. A statement
//! creates strict queries. One that an import or an earlier release has stored keeps one of the
//! values, because it must go on running.
//!
//! The stored text of a strict query ends in `end` instead of `END`. So the property travels with
//! the query, also through backups. Earlier releases parse and compare that text without regard to
//! case, so they still run the query, and still accept a repetition of its `CREATE`.
//!
//! Invariant: a query whose rows cannot collide is stored as it always was, and so keeps its mark.

use std::collections::BTreeMap;

use quorate_protocol::map::ClusterMap;

use super::{Query, find};
use crate::{
    Owner,
    ast::{Expr, Select},
};

const USUAL_END: &str = " END";
const STRICT_END: &str = " end";

/// Returns the statement in the stored text of a continuous query, as it is shown to users.
#[doc(hidden)]
#[must_use]
pub fn shown_statement(text: &str) -> String {
    let (_, statement) = Owner::split(text);
    with_end(statement, STRICT_END, USUAL_END)
}

/// Returns the text with which a printed statement is stored as a strict query.
pub(crate) fn strict_statement(statement: &str) -> String {
    with_end(statement, USUAL_END, STRICT_END)
}

pub(super) fn is_strict(statement: &str) -> bool {
    statement.ends_with(STRICT_END)
}

fn with_end(statement: &str, old: &str, new: &str) -> String {
    statement.strip_suffix(old).map_or_else(|| statement.to_owned(), |rest| format!("{rest}{new}"))
}

/// Whether a function of the statement can give several rows with one time to a series of results.
pub(super) fn repeats_times(select: &Select) -> bool {
    let keeps_series = select.subqueries().next().is_none()
        && select.group_by.iter().any(|dimension| matches!(dimension, Expr::Wildcard(_)));
    let repeats = |expr: &Expr| match expr {
        Expr::Call { name, .. } if name == "distinct" => true,
        Expr::Call { name, arguments } if matches!(name.as_str(), "top" | "bottom" | "sample") => {
            // With tags among its arguments, each row goes to a series of its own.
            !keeps_series && matches!(arguments[..], [_, Expr::Integer(2..)])
        }
        _ => false,
    };
    select.fields.iter().any(|field| repeats(&field.expr))
}

impl Query {
    /// Whether two rows of one run may collide, whatever the source holds.
    pub(crate) fn may_collide(&self) -> bool {
        self.repeats_times || self.merges_measurements()
    }

    /// Whether several measurements may go into one.
    pub(super) fn merges_measurements(&self) -> bool {
        self.measurement.is_some() && self.lineage.may_collide()
    }

    /// Returns a warning if the query keeps only one of two rows that collide, and its source could
    /// give such rows.
    #[doc(hidden)]
    #[must_use]
    pub fn collision_warning(&self, map: &ClusterMap) -> Option<String> {
        if self.is_strict {
            return None;
        }
        if self.repeats_times {
            let warning = "its rows collide where a function gives several values for one time, \
                           and only one of them is stored. Create it again with GROUP BY *, or \
                           with one value for each time";
            return Some(warning.to_owned());
        }

        let (one, other) = self.colliding_sources(map)?;
        Some(format!(
            "the rows of {one:?} and {other:?} collide where both have a result for one series and \
             time, and only one of them is stored. Create it again with INTO :MEASUREMENT to keep \
             them apart"
        ))
    }

    /// Finds two measurements of the source whose results may go into the same field.
    fn colliding_sources(&self, map: &ClusterMap) -> Option<(String, String)> {
        if !self.merges_measurements() {
            return None;
        }

        let mut first_sources = BTreeMap::new();
        for origin in &self.lineage.origins {
            let Some((database, policy)) = find(map, &origin.place) else { continue };
            for measurement in map.schema(database, policy.id).measurements {
                let name = String::from_utf8_lossy(&measurement.name);
                if !origin.name.matches(&name) {
                    continue;
                }

                let fields = measurement.fields.iter();
                let fields = fields.map(|field| String::from_utf8_lossy(&field.name));
                for field in fields.filter(|field| origin.may_use(field)) {
                    let key = self.lineage.keeps_fields_apart().then_some(field);
                    let first = first_sources.entry(key).or_insert_with(|| name.clone());
                    if *first != name {
                        return Some((first.to_string(), name.into_owned()));
                    }
                }
            }
        }
        None
    }
}
