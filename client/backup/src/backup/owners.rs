//! Asks the owners of a shard what they have.
//!
//! Invariant: every result has answers from at least a quorum of the owners, all in one epoch of the shard.

use std::ops::Range;

use futures_util::future::join_all;
use quorate_client::{
    Client, Error, Level,
    admin::{BucketDigest, DigestRange},
    error::Code,
};
use quorate_protocol::{
    aggregate::Windows,
    id::{NodeId, ShardId},
    map::Shard,
    rows::digest::Sum,
};

use super::plan::Buckets;
use crate::{
    format::total,
    transfer::{CALL_TIMEOUT, DIGEST_TIMEOUT},
};

/// The owners of a shard, as the client's map had them at one moment.
pub(super) struct Owners<'a> {
    client: &'a Client,
    shard: Shard,
    /// The times of the shard's group.
    pub(super) times: Range<i64>,
}

impl<'a> Owners<'a> {
    /// Returns `None` if the shard is gone.
    pub(super) fn of(client: &'a Client, id: ShardId) -> Option<Self> {
        let map = client.map();
        let place = map.shard(id)?;
        Some(Self { client, shard: place.shard.clone(), times: place.group.start..place.group.end })
    }

    pub(super) fn quorum(&self) -> usize {
        Level::Quorum.required(self.shard.owners.len())
    }

    /// The times between which the owners have rows.
    pub(super) async fn span(&self) -> Result<Range<i64>, Error> {
        let spans = self
            .ask(|node| self.client.admin().shard_span(self.shard.id, node, CALL_TIMEOUT))
            .await?;
        let from = spans.iter().map(|(_, span)| span.from).fold(i64::MAX, i64::min);
        let to = spans.iter().map(|(_, span)| span.to).fold(i64::MIN, i64::max);
        Ok(from.max(self.times.start)..to.min(self.times.end))
    }

    /// The digests of each owner whose copy counts for a quorum.
    pub(super) async fn digests(&self, grid: Windows) -> Result<Vec<(NodeId, Buckets)>, Error> {
        let (admin, range) = (self.client.admin(), DigestRange::default().bucket(grid.every()));
        let answers = self
            .ask(|node| admin.quorum_digest(self.shard.id, node, range, DIGEST_TIMEOUT))
            .await?;
        let bucket = |it: BucketDigest| (it.start, Sum { values: it.values, digest: it.digest });
        Ok(answers
            .into_iter()
            .map(|(node, all)| (node, all.into_iter().map(bucket).collect()))
            .collect())
    }

    /// The digest of the whole shard on which a quorum agrees, and those owners. Each has every acknowledged value.
    pub(super) async fn agreed(&self) -> Result<Option<(Sum, Vec<NodeId>)>, Error> {
        let answers = self.digests(Windows::new(0)).await?;
        let sums =
            Vec::from_iter(answers.into_iter().map(|(node, all)| (node, total(all.into_values()))));
        let holders =
            |sum: Sum| Vec::from_iter(sums.iter().filter(|it| it.1 == sum).map(|it| it.0));
        Ok(sums
            .iter()
            .map(|(_, sum)| (*sum, holders(*sum)))
            .find(|(_, nodes)| nodes.len() >= self.quorum()))
    }

    /// Asks all owners at once, and returns the answers of those that do not fail.
    async fn ask<T, F>(&self, call: impl Fn(NodeId) -> F) -> Result<Vec<(NodeId, T)>, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Shard { id, epoch, owners } = &self.shard;
        let calls: Vec<F> = owners.iter().copied().map(call).collect();
        let (mut answers, mut errors) = (Vec::new(), Vec::new());
        for (answer, node) in join_all(calls).await.into_iter().zip(owners) {
            match answer {
                Ok(answer) => answers.push((*node, answer)),
                Err(error) => errors.push(error),
            }
        }
        if self.client.map().shard(*id).is_none_or(|place| place.shard.epoch != *epoch) {
            let detail = format!("the owners of shard {id} have changed");
            return Err(Error::Refused { code: Code::StaleEpoch, detail });
        }
        if answers.len() >= self.quorum() {
            return Ok(answers);
        }
        let is_final = |code: &Code| matches!(code, Code::Unsupported | Code::Unauthorised);
        let lasting = errors.iter().map(Error::code).filter(is_final).collect::<Vec<_>>();
        let is_hopeless = owners.len() - lasting.len() < self.quorum();
        Err(Error::ReadLevel {
            shard: *id,
            answered: answers.len(),
            required: self.quorum(),
            code: lasting.first().copied().filter(|_| is_hopeless).unwrap_or(Code::Unavailable),
            reason: errors.iter().map(Error::to_string).collect::<Vec<_>>().join("; "),
        })
    }
}
