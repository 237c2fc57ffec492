//! Asks the owners of a shard, which are the nodes that hold its replicas, for its time range and
//! digests. A backup compares those digests with its own copy, to find the data that it must fetch.
//! The owners' repair marks tell it whether the shard has lost values.
//!
//! Invariant: every result has answers from at least a quorum of the owners, all in one epoch of
//! the shard.

use std::{ops::Range, time::Duration};

use futures_util::future::join_all;
use quorate_client::{
    Client, Error, Level,
    admin::{BucketDigest, DigestRange},
    error::Code,
    error::Explanation,
};
use quorate_protocol::{
    aggregate::Windows,
    id::{NodeId, ShardId},
    map::Shard,
    rows::digest::Sum,
};
use tokio::sync::watch;

use super::plan::DigestsByBucket;
use crate::{
    format::total,
    transfer::{CALL_TIMEOUT, DIGEST_TIMEOUT},
};

/// The reason of a repair mark for data that was damaged or gone (`docs/spec/segments.md`, "Repair
/// marks").
const DAMAGED_REPAIR_REASON: u32 = 4;
/// How long members have to report their missing data. A member that is down delays every attempt
/// by this much.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(2);

/// The owners of a shard, as the client's map had them at one moment.
pub(super) struct ShardReplicas<'a> {
    client: &'a Client,
    shard: Shard,
    /// The times of the shard's group.
    pub(super) times: Range<i64>,
    /// The level at which the owners are read.
    pub(super) level: Level,
}

impl<'a> ShardReplicas<'a> {
    /// Returns `None` if the shard is gone.
    pub(super) fn of(client: &'a Client, id: ShardId) -> Option<Self> {
        let map = client.map();
        let place = client.admin().find_shard(&map, id)?;
        let times = place.group.start..place.group.end;
        Some(Self { client, shard: place.shard.clone(), times, level: Level::Quorum })
    }

    /// The only owner, to be read at level one, at which it answers although it may lack values.
    /// Returns `None` if the shard has several owners.
    pub(super) fn only_copy(self) -> Option<Self> {
        (self.shard.owners.len() == 1).then_some(Self { level: Level::One, ..self })
    }

    pub(super) fn quorum(&self) -> usize {
        Level::Quorum.required(self.shard.owners.len())
    }

    /// Whether the only owner has lost values. It may answer at quorum all the same, if the read
    /// has not needed its damaged blocks.
    pub(super) async fn answers_despite_loss(&self) -> Result<bool, Error> {
        match self.shard.owners[..] {
            [only] => Ok(self.own_marks(only).await?.contains(&DAMAGED_REPAIR_REASON)),
            _ => Ok(false),
        }
    }

    /// Whether so many owners are known to have lost values that an acknowledged write may be on
    /// none of the others. An owner that is down may still have everything.
    pub(super) async fn are_too_few_sound(&self) -> bool {
        let owners = &self.shard.owners;
        let marks = join_all(owners.iter().map(|node| self.own_marks(*node))).await;
        let up: Vec<_> = owners
            .iter()
            .zip(marks)
            .filter_map(|(node, marks)| Some((*node, marks.ok()?)))
            .collect();
        if up.len() < self.quorum() {
            return false;
        }

        let report = self.client.admin().cluster_status(SURVEY_TIMEOUT).await;
        let members = report.map(|report| report.members).unwrap_or_default();
        // Clients' maps do not say which owners wait for a refill. Such an owner reports one mark
        // more than it has.
        let reported = |node: NodeId| -> u64 {
            let said = members.iter().filter(|(id, _)| *id == node).flat_map(|(_, said)| said);
            let lacking = said.flat_map(|said| &said.lacking);
            lacking
                .filter(|lack| (lack.shard, lack.owner) == (self.shard.id, node))
                .map(|lack| lack.marks)
                .sum()
        };

        let is_unsound = |(node, marks): &&(NodeId, Vec<u32>)| {
            marks.contains(&DAMAGED_REPAIR_REASON) || reported(*node) > marks.len() as u64
        };
        up.iter().filter(is_unsound).count() >= self.quorum()
    }

    /// The reasons of the repair marks that an owner has about its own copy.
    async fn own_marks(&self, node: NodeId) -> Result<Vec<u32>, Error> {
        let marks = self.client.admin().repair_marks(node, CALL_TIMEOUT).await?;
        let own = marks.iter().filter(|mark| (mark.shard, mark.owner) == (self.shard.id, node));
        Ok(own.map(|mark| mark.reason).collect())
    }

    /// The time range in which the owners have rows.
    pub(super) async fn span(&self) -> Result<Range<i64>, Error> {
        let spans = self
            .ask_replicas(|node| self.client.admin().shard_span(self.shard.id, node, CALL_TIMEOUT))
            .await?;
        let from = spans.iter().map(|(_, span)| span.from).fold(i64::MAX, i64::min);
        let to = spans.iter().map(|(_, span)| span.to).fold(i64::MIN, i64::max);
        Ok(from.max(self.times.start)..to.min(self.times.end))
    }

    /// The digests of each owner whose copy counts for the level.
    pub(super) async fn digests(
        &self,
        grid: Windows,
    ) -> Result<Vec<(NodeId, DigestsByBucket)>, Error> {
        let admin = self.client.admin();
        let range = DigestRange::default().bucket(grid.every());
        let digest = |node| async move {
            if self.level == Level::One {
                admin.shard_digest(self.shard.id, node, range, DIGEST_TIMEOUT).await
            } else {
                admin.quorum_digest(self.shard.id, node, range, DIGEST_TIMEOUT).await
            }
        };
        let answers = self.ask_replicas(digest).await?;
        let bucket = |bucket: BucketDigest| {
            (bucket.start, Sum { values: bucket.values, digest: bucket.digest })
        };
        Ok(answers
            .into_iter()
            .map(|(node, all)| (node, all.into_iter().map(bucket).collect()))
            .collect())
    }

    /// The digest of the whole shard on which a quorum agrees, and those owners. Each has every
    /// acknowledged value.
    pub(super) async fn agreed_digest(&self) -> Result<Option<(Sum, Vec<NodeId>)>, Error> {
        let answers = self.digests(Windows::new(0)).await?;
        let sums: Vec<_> =
            answers.into_iter().map(|(node, all)| (node, total(all.into_values()))).collect();
        let holders = |wanted: Sum| {
            let matching = sums.iter().filter(|(_, sum)| *sum == wanted);
            matching.map(|(node, _)| *node).collect::<Vec<_>>()
        };
        Ok(sums
            .iter()
            .map(|(_, sum)| (*sum, holders(*sum)))
            .find(|(_, nodes)| nodes.len() >= self.quorum()))
    }

    /// Asks all owners at once, and returns the answers of those that do not fail. Once a quorum
    /// has answered, it waits for no owner that has stalled.
    async fn ask_replicas<T, F>(
        &self,
        call: impl Fn(NodeId) -> F,
    ) -> Result<Vec<(NodeId, T)>, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let Shard { id, epoch, owners } = &self.shard;

        // `answered` counts the successful answers, so that each call can see when a quorum is
        // reached.
        let answered = &watch::Sender::new(0);
        let calls: Vec<_> = owners.iter().copied().map(|node| {
            let answer = call(node);
            let stalled = async move {
                let _ = answered.subscribe().wait_for(|count| *count >= self.quorum()).await;
                self.client.admin().stalled(node).await
            };
            async move {
                tokio::select! {
                    biased;
                    answer = answer => answer.inspect(|_| answered.send_modify(|count| *count += 1)),
                    error = stalled => Err(error),
                }
            }
        }).collect();

        let mut answers = Vec::new();
        let mut errors = Vec::new();
        for (answer, node) in join_all(calls).await.into_iter().zip(owners) {
            match answer {
                Ok(answer) => answers.push((*node, answer)),
                Err(error) => errors.push(error),
            }
        }

        if Self::of(self.client, *id).is_none_or(|now| now.shard.epoch != *epoch) {
            let detail = format!("the replicas of shard {id} have changed");
            return Err(Error::refused(Code::StaleEpoch, detail));
        }
        if answers.len() >= self.quorum() {
            return Ok(answers);
        }

        // The error gets a final code only if too many owners refuse for good to leave a quorum.
        // Otherwise it is `Unavailable`, so that the caller retries.
        let is_final = |code: &Code| matches!(code, Code::Unsupported | Code::Unauthorised);
        let lasting = errors.iter().map(Error::code).filter(is_final).collect::<Vec<_>>();
        let is_hopeless = owners.len() - lasting.len() < self.quorum();
        let facts = format!("quorum needs {} ({})", self.quorum(), join_errors(&errors));
        let why = Explanation::new(facts).advise(errors.iter().flat_map(Error::advice));
        let code = lasting.first().copied().filter(|_| is_hopeless).unwrap_or(Code::Unavailable);
        Err(Error::read_level(*id, answers.len(), self.quorum(), code, why))
    }
}

/// Joins the errors of several owners. An error that they share appears once.
fn join_errors(errors: &[Error]) -> String {
    let mut texts = Vec::new();
    for text in errors.iter().map(Error::to_string) {
        if !texts.contains(&text) {
            texts.push(text);
        }
    }
    texts.join(", ")
}
