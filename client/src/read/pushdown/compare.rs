//! Has the owners of a shard evaluate a selection, and compares their answers by digest.
//!
//! Invariant: an owner's answer for a series is used only if every asked owner has computed it from the same values.
//! Rows travel for the other series alone.

use std::sync::Arc;

use bytes::Bytes;
use metrics::{Counter, counter};
use quorate_protocol::{
    message::Select,
    rows::BlockError,
    select::{EncodedAnswer, Evaluator, SeriesAnswer},
};

use super::{request, versions::Batch};
use crate::{
    core::Core,
    error::Error,
    read::{owners::Owners, plan::Shard},
};

/// What the shards of a query share when they compare answers.
#[derive(Clone)]
pub(super) struct Comparison {
    pub(super) evaluator: Evaluator,
    /// It has a seed for digests if any shard is read from several owners.
    pub(super) request: Arc<Select>,
    pub(super) agreed: Counter,
    pub(super) differed: Counter,
}

impl Comparison {
    pub(super) fn new(core: &Core, shards: &[Shard], evaluator: Evaluator) -> Self {
        let compares = shards.iter().any(|shard| shard.required() > 1);
        let seed = compares.then(|| core.digest_seed.current(&core.env));
        let count = |owners: &'static str| match seed {
            Some(_) => counter!("quorate_client_query_compared_series_total", "owners" => owners),
            None => Counter::noop(),
        };
        let request = request(evaluator.selection().clone(), seed);
        Self { evaluator, request, agreed: count("agreed"), differed: count("differed") }
    }

    /// The same comparison for another selection.
    pub(super) fn with(&self, evaluator: Evaluator) -> Self {
        let request = request(evaluator.selection().clone(), self.request.digest);
        Self { evaluator, request, ..self.clone() }
    }
}

/// The answers of a shard's owners, checked against each other.
pub(super) struct Compared {
    pub(super) owners: Owners<Select>,
    comparison: Comparison,
    /// The rows of the next series that differ.
    batch: Option<Box<Batch>>,
}

impl Compared {
    pub(super) fn new(shard: Shard, comparison: Comparison, after: Option<Bytes>) -> Self {
        let owners = Owners::new(shard, Arc::clone(&comparison.request), after);
        Self { owners, comparison, batch: None }
    }

    /// Returns the next series key, or `None` at the end. It has no answer if the merged rows give none.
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

    /// Asks for the rows of a series, and of the later ones that are known to differ. While a fleet writes, most series
    /// differ in their newest points, and a request for each would take as many round trips.
    fn batch_from(&self, key: &Bytes) -> Batch {
        let ahead = self.owners.ahead().filter(|(_, answers)| agreed(answers).is_none());
        let keys = std::iter::once(key).chain(ahead.map(|(key, _)| key));
        Batch::new(self.owners.shard().clone(), self.comparison.evaluator.clone(), keys)
    }
}

/// The first owner's answer, if all owners have the same digest and the same cut.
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
