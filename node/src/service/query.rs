//! Answers reads of a shard: scans, selections, lists, digests and verifications. This file has
//! the checks that they share, and each kind of read has its own submodule.
//!
//! Invariants: an answer that ends without a failure is complete. Every answer comes from an owner,
//! by a map that is at least as new as the reader's. If stored data is damaged, the answer is `Io`,
//! so that the reader turns to another owner. The same applies while this owner may lack rows. If
//! all read transactions are in use, the answer is `Busy`. A read at quorum is refused if the
//! reader's map is older than a deletion that affects the read's measurement and time range.
//!
//! A shard's *epoch* grows when its owners change. A *seat* is a read's admission to the node's
//! memory for reads; see `query/stream.rs`.

mod compare;
mod digest;
mod gather;
mod list;
mod list_union;
mod page;
mod pull;
mod scan;
pub(crate) mod select_op;
mod stream;
pub(crate) mod usage;
mod verify;

pub use self::verify::verified;
use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    deletion::Predicate,
    encoding,
    id::{Epoch, MetaIndex, ShardId},
    message::{Failure, TagMatch},
    pattern::{PatternError, compile},
    select::Condition,
};

use super::NodeServices;
use crate::{
    disk_watch::Call,
    meta::unfinished_restore,
    shard::{Access, TagFilter, TagTest, condition_bytes},
};

/// The unescaped measurement of a read, if it names one, and the start and the exclusive end of its
/// time range.
type ReadScope<'a> = (Option<&'a [u8]>, i64, i64);

impl NodeServices {
    /// Refuses a read unless this node owns the shard, and its copy is not known to lack points.
    async fn readable(&self, shard: ShardId, index: MetaIndex) -> Result<(), Failure> {
        let _waiting = self.cx.disk.begin(Call::Admission);
        self.readable_at(shard, index, None).await
    }

    /// Like [`Self::readable`]. A reader at quorum or all names the shard's epoch, and a new owner
    /// may answer such a reader before it has all rows.
    async fn readable_at(
        &self,
        shard: ShardId,
        index: MetaIndex,
        epoch: Option<Epoch>,
    ) -> Result<(), Failure> {
        if let Some(why) = self.membership.replaced() {
            return Err(self.cx.failure(Code::Io, why));
        }
        if let Err(failure) = self.cx.owned(shard, index).await {
            // Clients look up the current owners only after a `StaleEpoch`.
            self.in_epoch(shard, epoch.filter(|_| failure.code == Code::NotOwner))?;
            return Err(failure);
        }

        self.membership.await_freshness().await;
        let newest = self.cx.routing.current();
        let is_quorum = epoch.is_some() && newest.map.answers_quorums(shard, self.cx.node);
        if newest.map.is_lacking(shard, self.cx.node) && !is_quorum {
            let detail = format!(
                "shard {shard}: this node is rebuilding its replica, which is new or has lost its \
                 files"
            );
            return Err(self.cx.failure(Code::Io, detail));
        }

        let Some(place) = newest.shard(shard) else { return Ok(()) };
        if let Some(why) = unfinished_restore(&newest.map, place.database) {
            return Err(self.cx.failure(Code::Invalid, why));
        }
        self.repairs.check_readable(shard, &place.owners)?;
        // Level one takes what is left of an only copy.
        if place.owners.len() < 2 && epoch.is_none() {
            return Ok(());
        }
        self.membership.is_whole(shard)
    }

    /// Like [`Self::readable`], for a read of a time range that may count towards a quorum.
    async fn readable_in(
        &self,
        shard: ShardId,
        index: MetaIndex,
        scope: ReadScope<'_>,
        epoch: Option<Epoch>,
    ) -> Result<(), Failure> {
        let (_, from, to) = scope;
        let _waiting = self.cx.disk.begin(Call::Admission);
        self.readable_at(shard, index, epoch).await?;
        // A reader at quorum or all names the epoch.
        if epoch.is_some() {
            self.anti_entropy.counts_for_quorum(shard, (from, to)).await?;
            self.has_same_deletions(shard, index, scope).await?;
        }
        self.in_epoch(shard, epoch)
    }

    /// Waits for the map of a reader of many shards.
    async fn await_map(&self, index: MetaIndex) -> Result<(), Failure> {
        let _waiting = self.cx.disk.begin(Call::Admission);
        self.cx.map_at(index).await.map(drop)
    }

    /// Refuses a reader whose map is older than a deletion of the data that it reads, because
    /// another owner may answer it without knowing of that deletion. With a newer map, every owner
    /// waits until it knows.
    async fn has_same_deletions(
        &self,
        shard: ShardId,
        index: MetaIndex,
        scope: ReadScope<'_>,
    ) -> Result<(), Failure> {
        let (measurement, from, to) = scope;
        // A directory that was restored from a copy may have forgotten a deletion that it had
        // confirmed.
        let newest = self.cx.snapshot_for(self.membership.forgotten_index()).await;
        let newest =
            newest.map_err(|code| self.cx.failure(code, "this node's metadata is an old copy"))?;

        let Some(place) = newest.shard(shard) else { return Ok(()) };
        let from = from.max(place.start);
        let to = to.min(place.end);
        let mut later = newest
            .map
            .deletions_in(place.database)
            .rev()
            .take_while(|deletion| deletion.index > index);

        let is_wanted = |predicate: &Predicate| {
            let names = predicate.measurement.as_deref().zip(measurement);
            predicate.overlaps(place.policy, from, to)
                && names.is_none_or(|(one, other)| one == other)
        };
        if later.any(|deletion| is_wanted(deletion.predicate())) {
            let detail = format!(
                "shard {shard}: values were deleted after this read began; help: read again"
            );
            return Err(self.cx.failure(Code::StaleEpoch, detail));
        }
        Ok(())
    }

    /// Refuses a reader whose epoch is not the shard's, because it would merge the answers of a
    /// different set of owners.
    fn in_epoch(&self, shard: ShardId, epoch: Option<Epoch>) -> Result<(), Failure> {
        let newest = self.cx.routing.current();
        match (epoch, newest.shard(shard)) {
            (Some(epoch), Some(place)) if place.epoch != epoch => {
                let detail = format!(
                    "the replicas of shard {shard} have changed: its epoch is {}, and the request \
                     has {epoch}",
                    place.epoch
                );
                Err(self.cx.failure(Code::StaleEpoch, detail))
            }
            _ => Ok(()),
        }
    }

    /// Admits a read. This must follow the checks at once, because the read may wait for a seat
    /// while the shard changes.
    fn access(&self, shard: ShardId) -> Result<Access, Failure> {
        self.shards.access(shard).map_err(|error| self.replicas.shard_failure(&error))
    }
}

/// A condition in the compact form that a read keeps while it waits for a seat. The bytes also
/// identify the condition.
struct EncodedCondition {
    bytes: Bytes,
    /// The memory of the condition once it is compiled.
    compiled_bytes: usize,
}

impl EncodedCondition {
    fn new(condition: &Condition) -> Self {
        // Encoding cannot fail for a condition that was just decoded. If it did, decoding the empty
        // bytes would report an error.
        let bytes = encoding::to_vec(condition).unwrap_or_default().into();
        Self { bytes, compiled_bytes: condition_bytes(condition) }
    }

    /// The condition that is equivalent to the tag tests of a scan.
    fn of_tags(tags: &[TagMatch]) -> Self {
        Self::new(&Condition::All(tags.iter().cloned().map(Condition::from).collect()))
    }

    fn decode(&self) -> Result<Condition, String> {
        encoding::from_bytes(&self.bytes).map_err(|error| error.to_string())
    }
}

fn tag_filters(tags: &[TagMatch]) -> Result<Vec<TagFilter>, String> {
    let tags = tags.iter().cloned().map(tag_filter).collect::<Result<_, _>>();
    tags.map_err(|error: PatternError| error.to_string())
}

fn tag_filter(tag: TagMatch) -> Result<TagFilter, PatternError> {
    let test = match tag.pattern {
        Some(pattern) => TagTest::Matches(compile(&pattern)?),
        None => TagTest::In(tag.values),
    };
    Ok(TagFilter { key: tag.key, test })
}
