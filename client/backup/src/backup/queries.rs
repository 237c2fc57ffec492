//! Gives the continuous queries of a snapshot the progress that they had when its backup began.
//!
//! A source and its target are copied at different times, so either may lack what was written during the backup.
//!
//! Invariant: a restored query repeats every run of that time, and replaces no result of it.

use std::sync::Arc;

use quorate_protocol::{
    definition::{ContinuousQuery, Definition},
    id::Version,
    restore::Metadata,
};

/// Takes the queries back to the `earlier` metadata. They keep the losses that they have noted since.
pub(super) fn keep_earlier_progress(metadata: &mut Metadata, earlier: &Metadata) {
    for definition in &mut metadata.definitions {
        let Some(query) = definition.as_query() else { continue };
        let mut known = earlier.definitions.iter().filter_map(|it| it.as_query());
        let due = known.find(|it| it.id == query.id).map_or(query.from, |it| it.due).min(query.due);
        *definition = Arc::new(Definition::Query(ContinuousQuery { due, ..query.clone() }));
    }
    for state in &mut metadata.query_states {
        let Some(before) = earlier.query_states.iter().find(|it| it.id == state.id) else {
            // This query was created during the backup.
            state.history.back_up(Version(0));
            continue;
        };
        state.history.add_restores_of(&before.history);
        state.candidates.clone_from(&before.candidates);
        state.failed.clone_from(&before.failed);
    }
}
