//! Looks up, adds and removes the deletion records that a cluster map holds for each database.
//!
//! Invariant: a database has a set of deletions only while that set is not empty. Only nodes hold
//! the deletion records.

use std::sync::Arc;

use super::{ClusterMap, find};
use crate::{
    deletion::{Deletion, DeletionError, Deletions},
    id::{DatabaseId, DeletionId, Version},
};

#[doc(hidden)]
impl ClusterMap {
    /// The deletions of a database, if it has any. Maps share the set until one of its records
    /// changes.
    #[must_use]
    pub fn deletions_of(&self, database: DatabaseId) -> Option<&Arc<Deletions>> {
        find(&self.deletions, |set| set.database(), database)
    }

    /// The deletion records of a database, ascending by id.
    pub fn deletions_in(&self, database: DatabaseId) -> impl DoubleEndedIterator<Item = &Deletion> {
        self.deletions_of(database).into_iter().flat_map(|set| set.iter())
    }

    /// The highest version of any deletion.
    #[must_use]
    pub fn deleted_version(&self) -> Version {
        self.deletions.iter().map(|set| set.version()).max().unwrap_or_default()
    }

    /// Adds a deletion record to the set of its database.
    ///
    /// # Errors
    /// Fails if the deletion's predicate is invalid. The map is then unchanged.
    pub fn insert_deletion(&mut self, deletion: Deletion) -> Result<(), DeletionError> {
        let database = deletion.request.database;
        match self.deletions.binary_search_by_key(&database, |set| set.database()) {
            Ok(at) => Arc::make_mut(&mut self.deletions[at]).insert(deletion),
            Err(at) => {
                let mut set = Deletions::new(database);
                set.insert(deletion)?;
                self.deletions.insert(at, Arc::new(set));
                Ok(())
            }
        }
    }

    /// Removes deletion records from the set of a database.
    pub fn remove_deletions(&mut self, database: DatabaseId, ids: &[DeletionId]) {
        let found = self.deletions.binary_search_by_key(&database, |set| set.database());
        if let Some(at) = found.ok().filter(|_| !ids.is_empty()) {
            Arc::make_mut(&mut self.deletions[at]).remove(ids);
            if self.deletions[at].is_empty() {
                self.deletions.remove(at);
            }
        }
    }
}
