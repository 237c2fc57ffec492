//! Adaptive read-ahead that lets the scans of many small measurements share their reads.
//!
//! A statement is answered one measurement after another, and most measurements need the same read,
//! called a *question* here. When a question comes up a second time, it is also read for the
//! following measurements, by the series keys that `directory` lists. Their answers are buffered
//! here. The more often a question has come up, the further it is read ahead, so little of the
//! reading is wasted.
//!
//! Invariant: read-ahead never changes a result. A measurement gets a buffered answer only if that
//! answer is complete and is for exactly the same question. If a shared read fails, the measurement
//! is read alone, and reports any error of that read.

mod directory;

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
    ops::RangeBounds,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate_client::{
    Query,
    admin::ClusterMap,
    read::{Grid, Listed, Partial, Reduced, Rows, SeriesWindows},
};
use quorate_protocol::{
    aggregate::FieldWindows, map::Schema, point::Value, schema::FieldType, select::Grouping,
};
use tokio::sync::Mutex;

use self::directory::SeriesKeyDirectory;
use crate::{
    error::Error,
    limits::{Budget, Held},
    source::{self, Items, Keys, Source, forward},
};

/// Reads are shared only if a statement has at least this many measurements.
const MIN_MEASUREMENTS: usize = 16;
/// A question is read ahead for this many measurements for each time that it was asked.
const READ_AHEAD_FACTOR: usize = 16;
/// The maximum size of the series keys in a request.
const KEY_BYTES: usize = 48 << 10;
/// The maximum length of a shared question's text.
const MAX_QUESTION_BYTES: usize = 4 << 10;
/// The number of questions that are remembered.
const MAX_QUESTIONS: usize = 32;
/// Buffered answers take at most the query's memory divided by this, and so does the directory.
const MEMORY_DIVISOR: usize = 16;
/// The memory overhead of a small, separately allocated value, in bytes.
const ALLOCATION_OVERHEAD: usize = 128;

/// The [`Source`] of one statement, which shares reads between its measurements.
#[derive(Clone)]
pub(super) struct ReadAheadSource(Arc<SharedReadAhead>);

struct SharedReadAhead {
    source: Arc<dyn Source>,
    budget: Budget,
    descending: bool,
    /// Whether reads are shared. A failure turns sharing off.
    is_on: AtomicBool,
    state: Mutex<ReadAheadState>,
}

struct ReadAheadState {
    directory: SeriesKeyDirectory,
    /// The questions so far, with the latest one last.
    questions: Vec<RepeatedQuestion>,
    /// The fields that any question has named.
    fields: BTreeSet<Bytes>,
    held: Held,
}

/// A read without its measurement. Measurements ask the same question if their queries are equal,
/// and they have the same named fields with the same types.
struct RepeatedQuestion {
    /// The debug form of the query and of the field types, which identifies the question.
    text: String,
    /// The windows of the read. They are not part of `text`, which many months would make too long.
    grid: Option<Grid>,
    /// How often the question was asked.
    times_asked: usize,
    /// The step of the last measurement that has asked the question, or for which it was read
    /// ahead. A *step* is the position of a measurement in the order of the statement's answer.
    last_step: usize,
    /// The buffered answers, by step.
    answers: BTreeMap<usize, PrefetchedAnswer>,
    /// The memory of the text and the buffered answers.
    held: Held,
}

/// The buffered answer of one measurement to one question.
#[derive(Default)]
struct PrefetchedAnswer {
    items: Vec<Reduced>,
    bytes: usize,
}

impl RepeatedQuestion {
    /// Removes the answers of these steps, and returns the last of them.
    fn take(&mut self, steps: impl RangeBounds<usize> + Clone) -> Option<PrefetchedAnswer> {
        let mut last = None;
        while let Some(step) = self.answers.range(steps.clone()).next().map(|(step, _)| *step) {
            last = self.answers.remove(&step);
            self.held.force(self.held.bytes() - last.as_ref()?.bytes);
        }
        last
    }

    /// Adds an item to the answer of a step. Without an item, it only records that the step has an
    /// answer.
    fn add(&mut self, step: usize, item: Option<Reduced>, bytes: usize) -> Result<(), Error> {
        self.held.set(self.held.bytes() + bytes)?;
        let answer = self.answers.entry(step).or_default();
        answer.items.extend(item);
        answer.bytes += bytes;
        Ok(())
    }
}

/// The memory of the answer for one series, in buffers that may have doubled.
fn bytes_of(item: &Reduced) -> usize {
    let text = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
    let window = |(_, partial): &(i64, Partial)| {
        size_of::<(i64, Partial)>() + text(&partial.first.1) + text(&partial.last.1)
    };
    let field = |field: &FieldWindows| {
        ALLOCATION_OVERHEAD + field.windows.iter().map(window).sum::<usize>()
    };
    let contents = match item {
        Reduced::Rows(_, rows) => rows.approximate_bytes(),
        Reduced::Windows(series) => series.fields.iter().map(field).sum(),
        Reduced::Groups(table) => table.bytes(),
    };
    2 * (size_of::<Reduced>() + contents)
}

/// A string that refuses to grow beyond [`MAX_QUESTION_BYTES`].
struct BoundedText(String);

impl Write for BoundedText {
    fn write_str(&mut self, more: &str) -> fmt::Result {
        if self.0.len() + more.len() > MAX_QUESTION_BYTES {
            return Err(fmt::Error);
        }
        self.0.write_str(more)
    }
}

impl ReadAheadSource {
    pub(super) fn new(source: Arc<dyn Source>, budget: Budget, descending: bool) -> Self {
        let directory = SeriesKeyDirectory::new(&budget);
        let held = budget.hold();
        let state =
            ReadAheadState { directory, questions: Vec::new(), fields: BTreeSet::new(), held };
        let is_on = AtomicBool::new(false);
        let state = Mutex::new(state);
        Self(Arc::new(SharedReadAhead { source, budget, descending, is_on, state }))
    }

    /// Announces that some of these measurements will now be read one after another, and discards
    /// the buffered answers. The names must ascend.
    pub(super) async fn begin(&self, names: impl ExactSizeIterator<Item = &Bytes> + Clone) {
        let SharedReadAhead { source, is_on, state, .. } = &*self.0;
        // Sharing needs many measurements, and a source that can read a list of series keys.
        let pays =
            names.len() >= MIN_MEASUREMENTS && source.narrowed(Keys::Series(Vec::new())).is_some();
        let mut state = state.lock().await;
        state.questions.clear();
        let is_ready = state.directory.begin(names.take(if pays { usize::MAX } else { 0 })).is_ok();
        is_on.store(pays && is_ready, Relaxed);
    }

    /// Whether the measurement of a query may share its reads. Small measurements gain more from
    /// sharing than from aggregated tables.
    pub(super) async fn shares(&self, query: &Query) -> bool {
        self.0.is_on.load(Relaxed) && !self.0.state.lock().await.directory.is_large(query)
    }

    /// Returns the underlying source, without sharing. It never returns data that was read before
    /// the request.
    pub(super) fn alone(&self) -> &dyn Source {
        &*self.0.source
    }

    /// Returns the buffered answer to a read if there is one, and otherwise calls `alone` to read
    /// it without sharing.
    fn read<T: Send + 'static>(
        &self,
        query: Query,
        grid: Option<Grid>,
        alone: fn(&dyn Source, Query, Grid) -> Items<T>,
        open: fn(Reduced) -> Option<T>,
    ) -> Items<T> {
        if !self.0.is_on.load(Relaxed) {
            return alone(&*self.0.source, query, grid.unwrap_or(Grid::WHOLE));
        }
        let shared = Arc::clone(&self.0);
        let started = async move {
            let answer =
                shared.answer(&mut *shared.state.lock().await, &query, grid.as_ref()).await;
            match shared.unless_failed(answer).await {
                Some(PrefetchedAnswer { items, bytes }) => {
                    let mut held = shared.budget.hold();
                    held.force(bytes);
                    charged_stream(items.into_iter().filter_map(open), held)
                }
                None => alone(&*shared.source, query, grid.unwrap_or(Grid::WHOLE)),
            }
        };
        started.flatten_stream().boxed()
    }
}

impl SharedReadAhead {
    /// Unwraps `outcome`. After a failure, it turns sharing off and frees the buffers.
    async fn unless_failed<T>(&self, outcome: Result<Option<T>, Error>) -> Option<T> {
        if outcome.is_err() {
            self.is_on.store(false, Relaxed);
            let mut state = self.state.lock().await;
            state.questions.clear();
            state.directory = SeriesKeyDirectory::new(&self.budget);
        }
        outcome.ok()?
    }

    /// Returns the buffered answer to a query, after reading ahead if that is due. Returns `None`
    /// if the measurement must be read alone.
    async fn answer(
        &self,
        state: &mut ReadAheadState,
        query: &Query,
        grid: Option<&Grid>,
    ) -> Result<Option<PrefetchedAnswer>, Error> {
        let Some(at) = state.directory.position(query) else { return Ok(None) };
        let step = self.step_of_position(state, at);

        for field in &query.fields {
            if !state.fields.contains(field) {
                state.held.set(state.held.bytes() + 2 * size_of::<Bytes>())?;
                state.fields.insert(field.clone());
            }
        }
        let map = self.source.map();
        let name = &state.directory.names()[at];
        let own = fields_among(schema_of(&map, query)?, name, &state.fields);

        // The debug form serves as the key, because it has every field of a query, including future
        // ones, and its size can be bounded.
        let wide = Query { measurement: None, ..query.clone() };
        let mut text = BoundedText(String::new());
        if query.limit.is_some() || write!(text, "{wide:?}{own:?}").is_err() {
            return Ok(None);
        }

        // The statement has passed the earlier measurements, so their answers are not needed.
        state.questions.iter_mut().for_each(|question| _ = question.take(..step));
        let is_same =
            |question: &RepeatedQuestion| question.text == text.0 && question.grid.as_ref() == grid;
        let Some(known) = state.questions.iter().rposition(is_same) else {
            return self.record_question(state, text.0, grid.cloned(), step).map(|()| None);
        };

        let mut question = state.questions.remove(known);
        question.times_asked += 1;
        if step > question.last_step {
            question.last_step = step;
            Box::pin(self.read_ahead(state, &mut question, wide, grid)).await?;
        }

        let answer = question.take(step..=step);
        state.questions.push(question);
        Ok(answer)
    }

    /// Converts a measurement's position among the ascending names to its step, or a step to its
    /// position.
    fn step_of_position(&self, state: &ReadAheadState, at: usize) -> usize {
        if self.descending { state.directory.names().len() - 1 - at } else { at }
    }

    /// Remembers a new question.
    fn record_question(
        &self,
        state: &mut ReadAheadState,
        text: String,
        grid: Option<Grid>,
        step: usize,
    ) -> Result<(), Error> {
        if state.questions.len() == MAX_QUESTIONS {
            state.questions.remove(0);
        }
        let mut held = self.budget.hold();
        let changes = grid.as_ref().map_or(0, |grid| size_of_val(grid.changes(i64::MIN..i64::MAX)));
        held.set(ALLOCATION_OVERHEAD + text.capacity() + changes)?;
        let answers = BTreeMap::new();
        state.questions.push(RepeatedQuestion {
            text,
            grid,
            times_asked: 1,
            last_step: step,
            answers,
            held,
        });
        Ok(())
    }

    /// Reads the answers to a question for the current measurement, and for the following ones that
    /// are likely to ask it.
    async fn read_ahead(
        &self,
        state: &mut ReadAheadState,
        question: &mut RepeatedQuestion,
        query: Query,
        grid: Option<&Grid>,
    ) -> Result<(), Error> {
        let (series, steps) = self.choose_read_ahead(state, question, &query).await?;
        let mut items = if series.is_empty() {
            // These shards have none of the measurements, so their answers are empty without a
            // read.
            stream::empty().boxed()
        } else {
            let keys = Keys::Series(series.keys().cloned().collect());
            let Some(source) = self.source.narrowed(keys) else { return Ok(()) };
            source::by_series(&*source, query, grid.cloned())
        };

        steps.into_iter().try_for_each(|step| question.add(step, None, ALLOCATION_OVERHEAD))?;
        let others: usize = state.questions.iter().map(|question| question.held.bytes()).sum();
        let capacity = (self.budget.most_bytes() / MEMORY_DIVISOR).saturating_sub(others);

        while let Some((key, item)) = items.try_next().await? {
            let bytes = key.len() + bytes_of(&item);
            if question.held.bytes() + bytes > capacity {
                // The answers are larger than expected. Discard the incomplete ones, which will be
                // read again, at first without sharing.
                series.range(key..).for_each(|(_, step)| _ = question.take(*step..=*step));
                question.times_asked = question.answers.len() / READ_AHEAD_FACTOR;
                let whole = question.answers.keys().next_back().copied();
                let count = series.len().min(READ_AHEAD_FACTOR);
                question.last_step = whole.unwrap_or(question.last_step + count);
                return Ok(());
            }
            if let Some(step) = series.get(&key) {
                question.add(*step, Some(item), bytes)?;
            }
            self.budget.pause().await;
        }

        question.last_step =
            question.answers.keys().next_back().copied().unwrap_or(question.last_step);
        Ok(())
    }

    /// Chooses the series to read ahead. Returns each with the step of its measurement, and also
    /// the steps of all chosen measurements.
    async fn choose_read_ahead(
        &self,
        state: &mut ReadAheadState,
        question: &RepeatedQuestion,
        query: &Query,
    ) -> Result<(BTreeMap<Bytes, usize>, Vec<usize>), Error> {
        let map = self.source.map();
        let first = question.last_step;
        let schema = schema_of(&map, query)?;
        let at = self.step_of_position(state, first);
        state.directory.load(&*self.source, query, at).await?;

        let mut series = BTreeMap::new();
        let mut steps = Vec::new();
        let mut bytes = 0;
        let ReadAheadState { directory, fields, .. } = &*state;
        if directory.keys(query, at).is_none() {
            return Ok((series, steps));
        }
        let own = fields_among(schema, &directory.names()[at], fields);

        // Bound the search, so that a question that few measurements ask does not scan all the
        // others each time.
        let most = question.times_asked.saturating_mul(READ_AHEAD_FACTOR);
        for step in (first..directory.names().len()).take(most.saturating_mul(READ_AHEAD_FACTOR)) {
            let at = self.step_of_position(state, step);
            let Some(keys) = directory.keys(query, at) else { continue };
            if fields_among(schema, &directory.names()[at], fields) != own {
                continue;
            }

            bytes += keys.iter().map(|key| key.len() + 3).sum::<usize>();
            if bytes > KEY_BYTES || steps.len() == most {
                break;
            }
            series.extend(keys.iter().map(|key| (key.clone(), step)));
            steps.push(step);
        }

        Ok((series, steps))
    }

    /// Answers a list without a condition from the directory, if that has the keys of the query's
    /// measurement.
    async fn names(&self, query: &Query, listed: &Listed) -> Result<Option<Items<Bytes>>, Error> {
        let directory = &mut self.state.lock().await.directory;
        let Some(at) = directory.position(query) else { return Ok(None) };
        directory.load(&*self.source, query, at).await?;
        let Some(keys) = directory.keys(query, at) else { return Ok(None) };
        let mut names = BTreeSet::new();
        let mut held = self.budget.hold();
        for key in keys {
            listed.names(key, |name| _ = names.insert(Bytes::copy_from_slice(name)));
        }
        held.set(names.iter().map(|name| ALLOCATION_OVERHEAD + name.len()).sum())?;
        Ok(Some(charged_stream(names.into_iter(), held)))
    }
}

pub(super) fn schema_of<'m>(map: &'m ClusterMap, query: &Query) -> Result<Schema<'m>, Error> {
    let database = source::database(map, Some(&query.database))?;
    Ok(map.schema(database, source::policy(database, query.policy.as_deref())?.id))
}

/// Returns the fields in `among` that a measurement has, with their types. Measurements that agree
/// in these get the same questions.
fn fields_among<'a>(
    schema: Schema<'a>,
    measurement: &[u8],
    among: &BTreeSet<Bytes>,
) -> Vec<(&'a Bytes, FieldType)> {
    let Some(known) = schema.measurement(measurement) else { return Vec::new() };
    // Iterate over the shorter list. Both ascend, so the order of the result is the same.
    if among.len() < known.fields.len() {
        let found = among.iter().filter_map(|name| known.field(name));
        return found.map(|field| (&field.name, field.kind)).collect();
    }
    let found = known.fields.iter().filter(|field| among.contains(&field.name));
    found.map(|field| (&field.name, field.kind)).collect()
}

/// Returns a stream of `items` whose memory stays charged until the stream is dropped.
fn charged_stream<T: Send + 'static>(
    items: impl Iterator<Item = T> + Send + 'static,
    held: Held,
) -> Items<T> {
    let items = stream::iter(items).map(move |item| {
        let _counted = &held;
        Ok(item)
    });
    items.boxed()
}

impl Source for ReadAheadSource {
    forward!(|wrapper| &*wrapper.0.source => map, confirm, narrowed, write, look_back_floor, copies, skip_failed);

    fn rows(&self, query: Query) -> Items<(Bytes, Rows)> {
        let open =
            |item| if let Reduced::Rows(key, rows) = item { Some((key, rows)) } else { None };
        self.read(query, None, |source, query, _| source.rows(query), open)
    }

    fn windows(&self, query: Query, grid: Grid) -> Items<SeriesWindows> {
        let open = |item| if let Reduced::Windows(series) = item { Some(series) } else { None };
        self.read(query, Some(grid), |source, query, grid| source.windows(query, grid), open)
    }

    fn groups(&self, query: Query, grouping: Grouping) -> Items<(Bytes, Reduced)> {
        if !self.0.is_on.load(Relaxed) {
            return self.0.source.groups(query, grouping);
        }
        let read_ahead = self.clone();
        let started = async move {
            if read_ahead.shares(&query).await {
                source::by_series(&read_ahead, query, Some(grouping.grid))
            } else {
                read_ahead.0.source.groups(query, grouping)
            }
        };
        started.flatten_stream().boxed()
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        let is_plain = query.condition.is_none() && query.tags.is_empty() && query.limit.is_none();
        if !is_plain || !self.0.is_on.load(Relaxed) {
            return self.0.source.list(query, listed);
        }
        let shared = Arc::clone(&self.0);
        let started = async move {
            let names = shared.names(&query, &listed).await;
            shared.unless_failed(names).await.unwrap_or_else(|| shared.source.list(query, listed))
        };
        started.flatten_stream().boxed()
    }
}
