//! A cluster as a [`Source`]: the reads and writes of a [`Client`].
//!
//! Invariant: the options of a source apply to each of its reads, and to those of the sources that
//! are derived from it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryFutureExt, TryStreamExt};
use quorate_client::{
    Batch, Client, Level, Query, WriteOptions,
    admin::ClusterMap,
    read::{Listed, ReadOptions, Reduced, WAIT_FOR_CONNECTION, WAIT_FOR_MAJORITY},
};

use super::{CompletionFuture, Items, Pushdown, Source, forward, rows_item, windows_item};
use crate::{error::Error, source};

/// How long the nodes get to confirm that a map is current.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(5);

/// A client, and the options of its reads.
#[derive(Clone)]
pub(crate) struct ClusterSource {
    pub(crate) client: Client,
    pub(crate) options: ReadOptions,
}

impl ClusterSource {
    fn of(client: &Client) -> Self {
        Self { client: client.clone(), options: ReadOptions::default() }
    }

    fn with(&self, options: ReadOptions) -> Arc<dyn Source> {
        Arc::new(Self { client: self.client.clone(), options })
    }
}

impl Source for ClusterSource {
    forward!(|cluster| &cluster.client => map, write);

    fn confirm(&self, level: Level) -> CompletionFuture<'_> {
        Box::pin(async move {
            let needs_majority = matches!(level, Level::Quorum | Level::All);
            let what = if needs_majority { WAIT_FOR_MAJORITY } else { WAIT_FOR_CONNECTION };
            let _wait =
                self.options.deadline.as_ref().map(|deadline| deadline.wait(what.to_owned()));
            self.client.confirm(level).await
        })
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        let Self { client, options } = self.clone();
        match pushdown {
            Pushdown::Rows => {
                items(async move { Ok(client.query_with(query, options).await?.map_ok(rows_item)) })
            }
            Pushdown::Windows(grid) => items(async move {
                Ok(client.aggregate_with(query, grid, options).await?.map_ok(windows_item))
            }),
            Pushdown::Groups(grouping) => {
                items(async move { client.reduce_with(query, grouping, options).await })
            }
        }
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        let Self { client, options } = self.clone();
        items(async move { client.list_with(query, listed, options).await })
    }

    fn within(&self, query: &Query, bytes: usize) -> Option<(Arc<dyn Source>, usize)> {
        let useful = self.client.read_bytes(query);
        let bytes = bytes.min(*useful.end()).max(*useful.start());
        Some((self.with(ReadOptions { bytes: Some(bytes), ..self.options.clone() }), bytes))
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        Some(self.with(ReadOptions { after: Some(name), ..self.options.clone() }))
    }
}

impl Source for Client {
    fn map(&self) -> Arc<ClusterMap> {
        Self::map(self)
    }

    fn confirm(&self, level: Level) -> CompletionFuture<'_> {
        Box::pin(async move {
            match level {
                Level::Any | Level::One => Ok(self.connected(CONFIRM_TIMEOUT).await?),
                _ => Ok(self.current_map(CONFIRM_TIMEOUT).await.map(drop)?),
            }
        })
    }

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        ClusterSource::of(self).read(query, pushdown)
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        ClusterSource::of(self).list(query, listed)
    }

    fn within(&self, query: &Query, bytes: usize) -> Option<(Arc<dyn Source>, usize)> {
        ClusterSource::of(self).within(query, bytes)
    }

    fn listing_after(&self, name: Bytes) -> Option<Arc<dyn Source>> {
        ClusterSource::of(self).listing_after(name)
    }

    fn write<'a>(
        &'a self,
        database: &'a str,
        policy: &'a str,
        level: Level,
        batch: &'a Batch,
    ) -> CompletionFuture<'a> {
        let retention_policy = Some(policy.to_owned());
        let options =
            WriteOptions { consistency: level, retention_policy, ..self.options().clone() };
        Box::pin(async move {
            let dropped = Self::write(self, database, batch, &options).await?.dropped;
            dropped.map_or(Ok(()), |dropped| Err(Error::BeyondRetention(dropped.points)))
        })
    }
}

fn items<T, S>(
    started: impl Future<Output = Result<S, quorate_client::Error>> + Send + 'static,
) -> Items<T>
where
    S: Stream<Item = Result<T, quorate_client::Error>> + Send + 'static,
{
    started.try_flatten_stream().map_err(Error::from).boxed()
}
