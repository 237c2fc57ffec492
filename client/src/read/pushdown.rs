//! Has the owners of a shard evaluate a query themselves (query pushdown), so that only the result
//! travels. The part of a query that is evaluated for each shard is called a *selection*.
//!
//! The module `compare` asks the owners and checks that they agree. `versions` fetches the rows of
//! the series on which they disagree. `groups` asks for the aggregates of many series in one table,
//! and uses this module where the owners' tables differ. Nodes cut a long series into pieces, and
//! `second_pieces` fetches the second pieces of many series with one request.
//!
//! Invariant: the result for a series is the same, whether the owners or the client computed it. It
//! equals the result of merging the rows of as many owners as the level requires, and evaluating
//! the selection on them.

mod compare;
pub(super) mod groups;
pub(super) mod kept;
mod second_pieces;
mod versions;

use std::{collections::VecDeque, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    id::{MetaIndex, ShardId},
    message::{Question, Select, Selected},
    select::{
        Condition, Content, EncodedAnswer, Evaluator, Matcher, Output, Selection, SeriesAnswer,
    },
};
use tokio::task::coop::consume_budget;

use self::{
    compare::{ComparingReader, ComparisonContext},
    second_pieces::SecondPieces,
};
use super::{
    gather::MIN_GATHERED_SHARDS,
    outline,
    owners::{
        budget::PageBudget,
        fetch::PageParameters,
        pages::{PagedRequest, piece},
    },
    plan::{ShardReadPlan, plan},
    query::Query,
    series::{PageScheduling, QueryReadPlan, ShardSeriesReader},
};
use crate::{
    core::ClientCore,
    error::{Error, QueryError},
};

/// Plans to read the shards of a query. They are ordered by time, with the newest first if the
/// evaluator reads series newest first.
pub(super) fn reading(
    core: &Arc<ClientCore>,
    query: &Query,
    evaluator: &Evaluator,
    bytes: Option<usize>,
) -> Result<QueryReadPlan<impl FnMut(ShardReadPlan) -> PushdownReader + Send + use<>>, Error> {
    let has_windows = matches!(evaluator.selection().output, Output::Windows(_));
    let budget = |owners| {
        PageBudget::within(bytes, core.config.query_bytes, owners, has_windows)
            .for_limit(query.limit)
    };
    let mut shards = plan(core, query, budget)?;
    if evaluator.reads_newest_first() {
        shards.reverse();
    }
    let comparison = ComparisonContext::new(core, &shards, evaluator.clone());
    let first_pages = (shards.len() >= MIN_GATHERED_SHARDS).then(|| Question::Select {
        selection: evaluator.selection().clone(),
        digest: comparison.request.digest,
    });
    let open = move |shard| PushdownReader::new(shard, comparison.clone(), None);
    Ok(QueryReadPlan { outline: outline::question(query, &shards), shards, first_pages, open })
}

/// Reads the results that a shard's owners have computed for a query, series by series. If a node
/// has returned only the first piece of a long series, this also fetches the remaining pieces.
pub(super) struct PushdownReader {
    answers: ShardAnswerReader,
    /// How to read the remaining times of the last series, if its answer was cut.
    rest: Option<SeriesRemainder>,
    second_pieces: Option<Box<SecondPieces>>,
}

enum SeriesRemainder {
    Alone(Box<ShardAnswerReader>),
    /// The rest of this series, with this key and time range, is fetched by a request that covers
    /// several long series.
    Shared(Bytes, Range<i64>),
}

impl PushdownReader {
    /// Starts to read the shard at the series after `after`, or at the first series.
    fn new(shard: ShardReadPlan, comparison: ComparisonContext, after: Option<Bytes>) -> Self {
        Self {
            answers: ShardAnswerReader::new(shard, comparison, after),
            rest: None,
            second_pieces: None,
        }
    }

    /// Decides how to read the rest of a series after its first piece. Returns `None` if the series
    /// is complete.
    async fn rest_of(
        &mut self,
        first: &SeriesAnswer,
    ) -> Result<Option<SeriesRemainder>, QueryError> {
        self.second_pieces.take_if(|pieces| !pieces.reaches(&first.key));
        let Some(times) = first.rest.clone() else { return Ok(None) };
        if self.second_pieces.is_none() {
            self.second_pieces = Box::pin(SecondPieces::ask(&mut self.answers, first)).await?;
        }
        if self.second_pieces.as_ref().is_some_and(|pieces| pieces.has(&first.key, &times)) {
            return Ok(Some(SeriesRemainder::Shared(first.key.clone(), times)));
        }
        Ok(self.answers.continuation(first)?.map(SeriesRemainder::Alone))
    }
}

impl ShardSeriesReader for PushdownReader {
    type Piece = Content;

    fn paging(&mut self) -> &mut dyn PageScheduling {
        self.answers.paging()
    }

    fn bytes(piece: &Content) -> usize {
        kept::bytes(piece)
    }

    fn keep(&self, key: &Bytes, kept: &mut Vec<Content>, piece: Content) {
        kept::keep(&self.answers.comparison.evaluator.selection().output, key, kept, piece);
    }

    async fn read(&mut self) -> Result<Option<(Bytes, Content)>, Error> {
        loop {
            let mut rest = self.rest.take();
            let answer = match (&mut rest, &mut self.second_pieces) {
                (Some(SeriesRemainder::Shared(key, times)), Some(pieces)) => {
                    Box::pin(pieces.take(key, times.clone())).await?
                }
                (Some(SeriesRemainder::Alone(answers)), _) => Box::pin(answers.next()).await?,
                _ => self.answers.next().await?,
            };
            let Some(answer) = answer else {
                if rest.is_none() {
                    self.second_pieces = None;
                    return Ok(None);
                }
                continue;
            };
            self.rest = match rest {
                Some(SeriesRemainder::Alone(answers)) => {
                    answers.continuation(&answer)?.map(SeriesRemainder::Alone)
                }
                Some(SeriesRemainder::Shared(..)) => {
                    self.answers.continuation(&answer)?.map(SeriesRemainder::Alone)
                }
                None => self.rest_of(&answer).await?,
            };
            return Ok(Some((answer.key, answer.content)));
        }
    }
}

/// Reads a shard's results for a query, with one answer for each matching series.
struct ShardAnswerReader {
    comparison: ComparisonContext,
    compared: Box<ComparingReader>,
}

impl ShardAnswerReader {
    fn new(shard: ShardReadPlan, comparison: ComparisonContext, after: Option<Bytes>) -> Self {
        let after = after.or_else(|| shard.after.clone());
        let compared = Box::new(ComparingReader::new(shard, comparison.clone(), after));
        Self { comparison, compared }
    }

    fn paging(&mut self) -> &mut dyn PageScheduling {
        &mut self.compared.owners
    }

    fn shard(&self) -> ShardReadPlan {
        self.compared.owners.shard().clone()
    }

    async fn next(&mut self) -> Result<Option<SeriesAnswer>, Error> {
        while let Some((key, answer)) = self.compared.next().await? {
            match answer {
                Some(answer) => return Ok(Some(SeriesAnswer { key, ..answer })),
                None => consume_budget().await,
            }
        }
        Ok(None)
    }

    /// Starts to read the rest of a long series, if `answer` covers only a part of the query's time
    /// range. Returns `None` if `answer` is complete.
    fn continuation(&self, answer: &SeriesAnswer) -> Result<Option<Box<Self>>, QueryError> {
        let Some(Range { start: from, end: to }) = answer.rest else { return Ok(None) };
        let series = vec![answer.key.clone()];
        let whole = self.comparison.evaluator.selection();
        // The new request is for one series, whose tags are known. So evaluate the tests on tags
        // here, and leave them out of the request. That also makes space for the series key, as a
        // request has a size limit.
        let condition = match self.comparison.evaluator.matcher().decide(&answer.key) {
            Some(true) => Condition::All(Vec::new()),
            _ => without_tags(&whole.condition, &answer.key)?,
        };
        let mut selection = Selection { series, condition, from, to, ..whole.clone() };
        if let (Output::Rows { limit, .. }, Content::Rows(rows)) =
            (&mut selection.output, &answer.content)
            && *limit > 0
        {
            *limit = limit.saturating_sub(rows.len() as u64).max(1);
        }
        let comparison = self.comparison.with(Evaluator::new(selection)?);
        let shard = self.shard();
        let has_room = shard.budget.is_at_front();
        let budget = shard.budget.at_front();
        let mut rest = Box::new(Self::new(ShardReadPlan { budget, ..shard }, comparison, None));
        // Send the request now only if the memory budget allows it. Otherwise it is sent when the
        // merge of the shards needs this shard's next piece of the series.
        if has_room {
            rest.paging().ask();
        }
        Ok(Some(rest))
    }
}

/// The same condition for the series with this key, with every test of tags replaced by its result.
fn without_tags(condition: &Condition, key: &[u8]) -> Result<Condition, QueryError> {
    let each = |parts: &[Condition]| -> Result<Vec<Condition>, QueryError> {
        parts.iter().map(|part| without_tags(part, key)).collect()
    };
    Ok(match condition {
        Condition::All(parts) => Condition::All(each(parts)?),
        Condition::Any(parts) => Condition::Any(each(parts)?),
        Condition::Not(inner) => !without_tags(inner, key)?,
        test => match Matcher::new(test)?.decide(key) {
            Some(true) => Condition::All(Vec::new()),
            Some(false) => Condition::Any(Vec::new()),
            None => test.clone(),
        },
    })
}

/// Builds the request for a selection. The shard and the map index are placeholders, which are
/// filled in when each page of the answer is requested.
fn request(selection: Selection, digest: Option<u64>) -> Arc<Select> {
    let shard = ShardId(0);
    let meta_index = MetaIndex(0);
    Arc::new(Select { shard, meta_index, selection, digest, after: None, limit: 0 })
}

impl PagedRequest for Select {
    type Entry = EncodedAnswer;

    const HAS_WHOLE_ENTRIES: bool = true;
    const IS_CUT: bool = true;

    fn for_page(&self, page: &PageParameters) -> Self {
        let mut selection = self.selection.clone();
        if let Some(grouping) = &mut selection.grouping {
            grouping.only_digests = page.only_confirms;
        }
        Self {
            shard: page.shard,
            meta_index: page.index,
            selection,
            digest: self.digest.filter(|_| page.is_compared),
            after: page.after.clone(),
            limit: page.bytes,
        }
    }

    fn is_complete(reply: &Selected) -> bool {
        reply.complete
    }

    fn take(
        &self,
        payload: &mut Bytes,
        entries: &mut VecDeque<EncodedAnswer>,
    ) -> Result<(), String> {
        let Selection { from, to, ref output, ref grouping, .. } = self.selection;
        // An answer that covers only a part of a series names the time range that remains. That
        // range must be smaller than the requested one, or the read would never end.
        let shrinks =
            |rest: &Range<i64>| from <= rest.start && rest.end <= to && *rest != (from..to);
        let wants_windows = matches!((output, grouping), (Output::Windows(_), None));
        let matches_request = |answer: &EncodedAnswer| {
            answer.has_windows == wants_windows && answer.rest.as_ref().is_none_or(shrinks)
        };

        while let Some(entry) = piece(payload) {
            let known = entries.len();
            EncodedAnswer::parse_each(&entry, |answer| entries.push_back(answer))
                .map_err(|error| error.to_string())?;
            if !entries.range(known..).all(matches_request) {
                return Err("a response that does not match its request".to_owned());
            }
        }
        Ok(())
    }

    fn surcharge(entry: &EncodedAnswer) -> usize {
        entry.surcharge()
    }

    fn key(entry: &EncodedAnswer) -> &Bytes {
        &entry.key
    }
}
