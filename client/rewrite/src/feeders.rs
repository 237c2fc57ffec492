//! Finds the continuous queries that may have computed results from scaled values.
//!
//! A *scaling* is an earlier `quorate rewrite --scale`. Results that were computed from its values
//! are in the new unit already, so a later command must not scale them again.
//!
//! Invariant: a query counts if the cluster has it now, or had it when the scaling began. The
//! reason is that results outlast a dropped query, and that a database that is restored under
//! another name has results without queries.

use std::sync::Arc;

use quorate_influxql::continuous::Place;

use super::{
    followers::{ClusterQuery, in_feeding_order},
    runs::SavedRun,
};

/// A continuous query that may have computed results from the values of a scaled database.
pub(super) struct FeedingQuery {
    pub(super) defined: Arc<ClusterQuery>,
    /// Whether the query still writes those results.
    pub(super) is_present: bool,
    /// The name of the scaled database in the query's text, and its name now.
    written_name: String,
    present_name: String,
}

fn renamed(place: &Place, from: &str, to: &str) -> Place {
    let (database, policy) = place;
    let database = if database == from { to } else { database };
    (database.to_owned(), policy.clone())
}

impl FeedingQuery {
    /// Returns the queries that may have read the values of `run`, if those values are now in
    /// `database`. Each query comes after the queries that feed it.
    pub(super) fn all(run: &SavedRun, database: &str, present: &[Arc<ClusterQuery>]) -> Vec<Self> {
        let scaled = &run.state.job.database;
        let feeder = |defined, is_present, written_name: &str| Self {
            defined,
            is_present,
            written_name: written_name.to_owned(),
            present_name: database.to_owned(),
        };
        let mut all: Vec<Self> =
            present.iter().map(|defined| feeder(Arc::clone(defined), true, database)).collect();

        // Add the queries that the run has recorded, unless they are listed already.
        for text in &run.state.queries {
            let is_listed = scaled == database && present.iter().any(|own| own.text == *text);
            if !is_listed && let Some(defined) = ClusterQuery::parse(text) {
                all.push(feeder(Arc::new(defined), false, scaled));
            }
        }
        in_feeding_order(all, |feeder| &feeder.defined.query)
    }

    /// Translates a database and policy into the names that the query's text uses.
    pub(super) fn as_written(&self, place: &Place) -> Place {
        renamed(place, &self.present_name, &self.written_name)
    }

    /// The database and policy that hold the results now, unless a run has moved them.
    pub(super) fn target(&self) -> Place {
        renamed(self.defined.query.target(), &self.written_name, &self.present_name)
    }
}
