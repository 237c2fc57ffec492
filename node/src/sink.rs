//! Passes records from the journal to the shard store, which makes the journalled writes visible to
//! reads.
//!
//! Invariant: the store sees records in the order of their sequences, at the start and while
//! running, each before its writer gets the answer. Followers see them after that, once they are
//! synced.

use std::sync::Arc;

use quorate_protocol::{
    batch::EncodedBatch,
    id::{Sequence, Version},
};

use crate::{
    arrivals::ArrivalLedger,
    feed::ChangeFeeds,
    journal::{Committed, Sink},
    losses::Owner,
    shard::ShardStore,
};

pub(crate) struct ShardSink {
    shards: ShardStore,
    feeds: Arc<ChangeFeeds>,
    ledger: Arc<ArrivalLedger>,
}

impl ShardSink {
    pub(crate) const fn new(
        shards: ShardStore,
        feeds: Arc<ChangeFeeds>,
        ledger: Arc<ArrivalLedger>,
    ) -> Self {
        Self { shards, feeds, ledger }
    }

    /// Passes one intact record to the store. Returns the version of its batch, if the batch can be
    /// parsed.
    pub(crate) fn take(&self, record: &Committed) -> Option<Version> {
        // The batch's checksum was verified before it was journaled.
        let batch = match EncodedBatch::parse_verified(record.payload.clone()) {
            Ok(batch) => batch,
            Err(error) => {
                // The record's own checksum was right, so the batch was accepted in this form. That
                // is a bug.
                tracing::error!(
                    sequence = %record.sequence,
                    %error,
                    "cannot decode a batch in the journal"
                );
                metrics::counter!("quorate_journal_unreadable_batches_total").increment(1);
                self.shards.losses().note(Owner::Here, Some(record.shard), None);
                return None;
            }
        };
        let version = batch.header().part.version;
        // The store refuses a record of a dropped shard, which is harmless.
        let _ = self.shards.accept(record.shard, record.sequence, batch.clone());
        self.ledger.note(record.shard, record.sequence, &batch);
        Some(version)
    }
}

impl Sink for ShardSink {
    fn committed(&self, records: &[Committed]) {
        for record in records {
            self.take(record);
            self.feeds.push(record.shard, record.sequence, || {
                EncodedBatch::parse_verified(record.payload.clone()).ok()
            });
        }
    }

    fn synced(&self, through: Sequence) {
        self.feeds.synced(through);
    }
}
