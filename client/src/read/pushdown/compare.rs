//! Has several owners of a shard evaluate the same query, and checks that they agree. Each owner
//! sends its result for a series with a digest of the values behind it, and the client compares the
//! digests.
//!
//! Invariant: an owner's answer for a series is used only if every asked owner has computed it from
//! the same values, and has cut it off at the same point. Raw rows are fetched only for the series
//! in which the owners differ.

use std::sync::Arc;

use bytes::Bytes;
use metrics::{Counter, counter};
use quorate_protocol::{
    message::Select,
    rows::BlockError,
    select::{EncodedAnswer, Evaluator, SeriesAnswer},
};

use super::{request, versions::DisputedSeriesFetch};
use crate::{
    core::ClientCore,
    error::Error,
    read::{owners::QuorumReader, plan::ShardReadPlan},
};

/// The state that all shards of a query share to compare the owners' answers.
#[derive(Clone)]
pub(super) struct ComparisonContext {
    pub(super) evaluator: Evaluator,
    /// The request to the owners. It has a seed for digests if any shard is read from several
    /// owners.
    pub(super) request: Arc<Select>,
    pub(super) agreed: Counter,
    pub(super) differed: Counter,
}

impl ComparisonContext {
    pub(super) fn new(core: &ClientCore, shards: &[ShardReadPlan], evaluator: Evaluator) -> Self {
        let compares = shards.iter().any(|shard| shard.required() > 1);
        let seed = compares.then(|| core.digest_seed.current(&core.env));
        let count = |owners: &'static str| match seed {
            Some(_) => counter!("quorate_client_query_compared_series_total", "owners" => owners),
            None => Counter::noop(),
        };
        let request = request(evaluator.selection().clone(), seed);
        Self { evaluator, request, agreed: count("agreed"), differed: count("differed") }
    }

    /// Returns the same comparison for another selection.
    pub(super) fn with(&self, evaluator: Evaluator) -> Self {
        let request = request(evaluator.selection().clone(), self.request.digest);
        Self { evaluator, request, ..self.clone() }
    }
}

/// The answers of a shard's owners, checked against each other.
pub(super) struct ComparingReader {
    pub(super) owners: QuorumReader<Select>,
    comparison: ComparisonContext,
    /// The request that prefetches the stored rows of several upcoming series on which the owners
    /// disagree.
    batch: Option<Box<DisputedSeriesFetch>>,
}

impl ComparingReader {
    pub(super) fn new(
        shard: ShardReadPlan,
        comparison: ComparisonContext,
        after: Option<Bytes>,
    ) -> Self {
        let owners = QuorumReader::new(shard, Arc::clone(&comparison.request), after);
        Self { owners, comparison, batch: None }
    }

    /// Returns the next series key with its answer, or `None` at the end. The answer is `None` if
    /// the selection matches none of the merged rows.
    pub(super) async fn next(&mut self) -> Result<Option<(Bytes, Option<SeriesAnswer>)>, Error> {
        let Some((key, answer)) = self.owners.next(decode_agreed).await? else { return Ok(None) };
        if answer.is_some() {
            self.comparison.agreed.increment(1);
            return Ok(Some((key, answer)));
        }
        self.comparison.differed.increment(1);
        let mut batch = match self.batch.take() {
            Some(batch) if batch.has(&key) => batch,
            _ => {
                self.owners.complete_pages().await;
                Box::new(self.batch_from(&key))
            }
        };
        let answer = Box::pin(batch.evaluate(&key)).await?;
        self.batch = batch.continues_after(&key).then_some(batch);
        Ok(Some((key, answer)))
    }

    /// Requests the rows of a series together with those of the later series that are known to
    /// differ. During heavy writing, most series differ in their newest points, and one request
    /// each would cost too many round trips.
    fn batch_from(&self, key: &Bytes) -> DisputedSeriesFetch {
        let ahead = self.owners.ahead().filter(|(_, answers)| agreed(answers).is_none());
        let keys = std::iter::once(key).chain(ahead.map(|(key, _)| key));
        DisputedSeriesFetch::new(
            self.owners.shard().clone(),
            self.comparison.evaluator.clone(),
            keys,
        )
    }
}

/// Returns the first owner's answer for a series, if all owners agree. They agree if their answers
/// have the same digest. An answer may cover only part of a long series, so the time range that
/// remains to be read must be the same too.
fn agreed<'a>(answers: &[Option<&'a EncodedAnswer>]) -> Option<&'a EncodedAnswer> {
    let (first, others) = answers.split_first()?;
    let first = (*first)?;
    let confirms = |other: &EncodedAnswer| {
        first.digest.is_some() && other.digest == first.digest && other.rest == first.rest
    };
    others.iter().all(|other| other.is_some_and(confirms)).then_some(first)
}

fn decode_agreed(
    answers: &[Option<&EncodedAnswer>],
) -> Result<Option<SeriesAnswer>, (usize, BlockError)> {
    agreed(answers).map(EncodedAnswer::decode).transpose().map_err(|error| (0, error))
}
