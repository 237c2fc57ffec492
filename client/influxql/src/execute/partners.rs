//! Warns when a call with clauses of its own has no value, or never has rows in the same group as
//! the other calls. The series of two calls *partner* each other only if their `GROUP BY` tags are
//! equal. One price without a `room` tag thus has no partner under `GROUP BY room`, and no value
//! under `WHERE room = 'attic'`. Arithmetic with such a call is null everywhere, and the answer
//! should say why. The same message carries the planner's doubts about a call's clauses.
//!
//! Invariant: the rows of the answer do not depend on anything here, and nothing here fails a
//! statement.

use std::{collections::BTreeSet, sync::Arc};

use futures_util::TryStreamExt;
use quorate_client::Query;
use quorate_protocol::{
    point::key::{measurement_of, unescape_tag},
    select::Listed,
};

use super::{piece::QueryExecution, text};
use crate::{
    error::Error,
    plan::tree::{BranchClauses, CallFacts, CallPipeline, CallSource},
    syntax::{Name, shorten},
};

/// The most calls that one message explains.
const MAX_EXPLAINED_CALLS: usize = 3;

const UNEQUAL_TAGS: &str = "because series are joined only where all GROUP BY tags are equal; \
    group by tags that both sides \
     have, or name the others in the call, as in sum(kwh IGNORING room)";

/// Tracks which calls of a stage have had values, and which branches have had rows in the same
/// group.
#[derive(Default)]
pub(super) struct CallMatchTracker {
    branches: Vec<TrackedBranch>,
    calls: Vec<TrackedCall>,
}

struct TrackedBranch {
    /// The clauses of the branch's calls, or `None` if they read the statement's own rows.
    clauses: Option<Arc<str>>,
    has_rows: bool,
    /// Whether the branch has shared a group with a branch that has other clauses.
    has_partner: bool,
}

struct TrackedCall {
    branch: usize,
    facts: Option<Arc<CallFacts>>,
    has_value: bool,
}

impl CallMatchTracker {
    /// Tracks nothing if no call has clauses.
    pub(super) fn new(clauses: &[Option<BranchClauses>], pipelines: &[CallPipeline]) -> Self {
        if clauses.is_empty() {
            return Self::default();
        }

        let branches = clauses.iter().map(|own| TrackedBranch {
            clauses: own.as_ref().map(|own| Arc::clone(&own.text)),
            has_rows: false,
            has_partner: false,
        });
        let calls = pipelines.iter().map(|pipeline| TrackedCall {
            branch: pipeline.branch,
            facts: pipeline.facts.clone(),
            has_value: false,
        });
        Self { branches: branches.collect(), calls: calls.collect() }
    }

    /// Records one group. `is_present` says for each branch whether it has rows in the group.
    pub(super) fn note(&mut self, is_present: impl Iterator<Item = bool> + Clone) {
        let all = self.branches.iter().zip(is_present.clone());
        let mut present = all.filter(|(_, is_present)| *is_present).map(|(own, _)| &own.clauses);
        let first = present.next();
        let have_met = present.any(|other| Some(other) != first);

        for (branch, is_present) in self.branches.iter_mut().zip(is_present) {
            branch.has_rows |= is_present;
            branch.has_partner |= is_present && have_met;
        }
    }

    /// Records that the call of a pipeline has a value.
    pub(super) fn note_value(&mut self, pipeline: usize) {
        if let Some(call) = self.calls.get_mut(pipeline) {
            call.has_value = true;
        }
    }

    /// Records groups in which all calls have values.
    pub(super) fn note_complete_groups(&mut self) {
        self.note(std::iter::repeat(true));
        for call in &mut self.calls {
            call.has_value = true;
        }
    }

    /// Returns the warning for a finished answer, if one is needed. `has_more` says for each branch
    /// whether `SLIMIT` has left out some of its groups.
    pub(super) async fn message(
        mut self,
        has_more: Vec<bool>,
        execution: &QueryExecution,
    ) -> Option<String> {
        for (branch, has_more) in self.branches.iter_mut().zip(has_more) {
            branch.has_rows |= has_more;
        }

        let has_any_value = self.calls.iter().any(|call| call.has_value);
        let mut first_alone = None;
        let mut sentences = Vec::new();
        let mut lookups = 0..MAX_EXPLAINED_CALLS;
        for call in &self.calls {
            let Some(facts) = &call.facts else { continue };
            let is_alone = self.is_alone(&self.branches[call.branch]);
            if is_alone {
                first_alone.get_or_insert(facts);
            }

            let lacks_value = has_any_value && !call.has_value;
            let Some(source) = facts.source.as_ref().filter(|_| is_alone || lacks_value) else {
                continue;
            };
            if lookups.next().is_none() {
                break;
            }

            if !is_alone {
                let cause = why_no_value(facts, source, execution).await;
                sentences.push(shorten(format_args!(
                    "{} has no value in this answer, {cause}",
                    facts.text
                )));
            } else if let Some(cause) = missing_tags(source, execution).await {
                sentences.push(without_partner(facts, &cause));
            }
        }

        if sentences.is_empty() {
            sentences.extend(first_alone.map(|facts| without_partner(facts, UNEQUAL_TAGS)));
        }

        let mut described = self.calls.iter().filter_map(|call| call.facts.as_ref());
        let doubtful = described.find_map(|facts| Some((&facts.text, facts.doubt?)));
        sentences.extend(doubtful.map(|(call, doubt)| shorten(format_args!("{call} {doubt}"))));
        (!sentences.is_empty()).then(|| sentences.join(". "))
    }

    /// Whether a branch has rows, and so have branches with other clauses, but no branch with its
    /// own clauses has ever shared a group with them.
    fn is_alone(&self, own: &TrackedBranch) -> bool {
        let with_rows = || self.branches.iter().filter(|branch| branch.has_rows);
        own.has_rows
            && with_rows().any(|other| other.clauses != own.clauses)
            && !with_rows().any(|other| other.clauses == own.clauses && other.has_partner)
    }
}

/// Returns the message for a call that has series, but none in common with the other calls.
fn without_partner(facts: &CallFacts, cause: &str) -> String {
    shorten(format_args!(
        "{} shares no series of this answer with the other calls, {cause}",
        facts.text
    ))
}

/// Returns the likely cause for which a call with `FROM` has no value, and the remedy.
async fn why_no_value(
    facts: &CallFacts,
    source: &CallSource,
    execution: &QueryExecution,
) -> String {
    let measurement = text(&source.measurement);
    let measurement = Name(&measurement);
    if source.query.is_none() {
        return format!(
            "because the measurement {measurement} does not exist in the statement's retention policy; \
             SHOW MEASUREMENTS lists the names"
        );
    }
    if let Some(field) = &facts.missing_field {
        return format!(
            "because {measurement} has no field {}; SHOW FIELD KEYS FROM {measurement} lists the names",
            Name(field)
        );
    }
    if let Some(field) = source.foreign_fields.first() {
        return format!(
            "probably because a condition tests the field {}, which {measurement} lacks; move that \
             condition into the other calls, as in sum(kwh WHERE kwh > 0)",
            Name(field)
        );
    }

    missing_tags(source, execution).await.unwrap_or_else(|| {
        format!(
            "probably because {measurement} has no point that meets the conditions in this range \
             and these series. With GROUP BY time(), fill(previous, 3650d) in the call finds an \
             earlier value, and a longer duration looks further back"
        )
    })
}

/// Returns the cause and the remedy if the statement tests or groups by tags that the call's
/// measurement lacks.
async fn missing_tags(source: &CallSource, execution: &QueryExecution) -> Option<String> {
    let mut missing: BTreeSet<_> =
        source.tested.iter().chain(&source.grouped).map(String::as_str).collect();
    missing.retain(|name| !source.foreign_fields.contains(*name));
    if !missing.is_empty() {
        remove_stored_tags(&mut missing, source.query.clone()?, execution).await.ok()?;
    }
    if missing.is_empty() {
        return None;
    }

    let measurement = text(&source.measurement);
    if let Some(tag) = missing.iter().find(|tag| source.tested_by_call.contains(**tag)) {
        return Some(format!(
            "probably because its own WHERE tests {}, which {} lacks; take that condition out of the call",
            Name(tag),
            Name(&measurement)
        ));
    }

    let tags: Vec<_> = missing.iter().map(|tag| Name(tag).to_string()).collect();
    let tags = tags.join(", ");
    let lacks =
        format!("{tags}, which {} lacks; add IGNORING {tags} to the call", Name(&measurement));
    Some(if missing.iter().any(|tag| source.tested.contains(*tag)) {
        format!(
            "probably because the statement has a condition on {lacks}, or move the condition into the other \
             calls, as in sum(kwh WHERE room = 'attic')"
        )
    } else {
        format!("probably because the statement groups by {lacks}")
    })
}

/// Removes the tag keys of the query's measurement from `names`.
async fn remove_stored_tags(
    names: &mut BTreeSet<&str>,
    query: Query,
    execution: &QueryExecution,
) -> Result<(), Error> {
    let mut keys = execution.reader(&*execution.source).list(query, Listed::TagKeys);
    while let Some(name) = keys.try_next().await? {
        // A listed name is the measurement, a comma, and the tag key.
        let key = name.get(measurement_of(&name).len() + 1..).unwrap_or_default();
        names.remove(text(&unescape_tag(key)).as_str());
    }
    Ok(())
}
