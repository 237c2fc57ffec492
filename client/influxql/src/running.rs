//! The queries that an engine is running, for `SHOW QUERIES` and `KILL QUERY`.
//!
//! Invariants: a query is listed until its answer is dropped. The answer of a killed query ends
//! with an error.

use std::{
    collections::BTreeMap,
    future::ready,
    sync::{Arc, Mutex},
    time::Duration,
};

use futures_util::{
    StreamExt,
    stream::{self, AbortHandle},
};
use quorate_memory::MutexExt;
use tokio::time::Instant;

use crate::{error::Error, result::Chunks};

/// A query that is running.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RunningQuery {
    /// The id that `KILL QUERY` takes.
    pub id: u64,
    /// The text of the query. A long text is shortened in the middle.
    pub text: String,
    /// The database of its request, which may be empty.
    pub database: String,
    /// How long it has been running.
    pub duration: Duration,
}

#[derive(Clone, Default)]
pub(crate) struct QueryRegistry(Arc<Mutex<QueryRegistryState>>);

#[derive(Default)]
struct QueryRegistryState {
    /// How many queries have ever begun. It is also the id of the latest one.
    begun: u64,
    queries: BTreeMap<u64, (RunningQuery, Instant, AbortHandle)>,
}

/// Takes a query off the list when it is dropped.
struct QueryRegistration {
    running: QueryRegistry,
    id: u64,
}

impl Drop for QueryRegistration {
    fn drop(&mut self) {
        self.running.0.locked().queries.remove(&self.id);
    }
}

impl QueryRegistry {
    /// Registers a query, and wraps its answer so that it can be killed.
    pub(crate) fn track(&self, text: String, database: Option<&str>, chunks: Chunks) -> Chunks {
        let (chunks, handle) = stream::abortable(chunks);
        let mut state = self.0.locked();
        state.begun += 1;
        // Truncate the name, because a request can name a database of any length.
        let database =
            database.unwrap_or_default().chars().take(quorate_protocol::name::MAX_BYTES).collect();
        let query = RunningQuery { id: state.begun, text, database, duration: Duration::ZERO };
        let registration = QueryRegistration { running: self.clone(), id: query.id };
        state.queries.insert(query.id, (query, Instant::now(), handle.clone()));
        // An aborted stream just ends, so append an error that tells the reader about the kill.
        let end = stream::once(async move {
            drop(registration);
            handle.is_aborted().then(|| Err(Error::statement("query interrupted")))
        });
        chunks.chain(end.filter_map(ready)).boxed()
    }

    pub(crate) fn list(&self) -> Vec<RunningQuery> {
        let aged = |(query, begun, _): &(RunningQuery, Instant, _)| RunningQuery {
            duration: begun.elapsed(),
            ..query.clone()
        };
        self.0.locked().queries.values().map(aged).collect()
    }

    /// The number of queries that are running, and of those that have ever begun.
    pub(crate) fn counts(&self) -> (u64, u64) {
        let state = self.0.locked();
        (state.queries.len() as u64, state.begun)
    }

    pub(crate) fn kill(&self, id: u64) -> Result<(), Error> {
        let handle = self.0.locked().queries.get(&id).map(|(.., handle)| handle.clone());
        handle
            .map(|handle| handle.abort())
            .ok_or_else(|| Error::statement(format!("no such query id: {id}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_killed_query_ends_with_an_error_and_leaves_the_list() {
        let running = QueryRegistry::default();
        let mut answer = running.track("SELECT".to_owned(), Some("db"), stream::pending().boxed());
        drop(running.track("abandoned".to_owned(), None, stream::pending().boxed()));
        assert_eq!(running.list().into_iter().map(|query| query.id).collect::<Vec<_>>(), [1]);
        assert!(running.kill(2).is_err() && running.kill(1).is_ok());
        assert_eq!(answer.next().await.unwrap().unwrap_err().to_string(), "query interrupted");
        assert_eq!(running.counts(), (0, 2));
    }
}
