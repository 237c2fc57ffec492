//! Answers the scans of many measurements with one read.
//!
//! A statement is answered one measurement after another, and most measurements need the same read,
//! called a *question* here. The statement's first question, and any that comes up a second time,
//! is read for a set of the following measurements too. Their answers are buffered until their
//! turn. The sets grow while their answers fit into the buffer.
//!
//! Invariant: reading ahead never changes a result. A measurement gets a buffered answer only if
//! that answer is complete and is for exactly the same question. If a shared read fails, the
//! measurement is read alone, and reports any error of that read.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::{self, Write},
    ops::RangeBounds,
    sync::{Arc, Mutex},
};

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use quorate_client::{
    Query,
    admin::ClusterMap,
    read::{Condition, Grid, Listed, Partial, Reduced, SeriesWindows},
};
use quorate_memory::MutexExt;
use quorate_protocol::{
    aggregate::FieldWindows,
    map::Schema,
    point::{
        Value,
        key::{escape_measurement, measurement_of},
    },
    schema::FieldType,
};

use crate::{
    error::Error,
    limits::{Budget, Held},
    source::{self, Items, Pushdown, Source, forward},
};

/// Reads are shared only if a statement has at least this many measurements.
const MIN_MEASUREMENTS: usize = 8;
/// The number of measurements for which the statement's first question is read, and any other.
const FIRST_SET_SIZES: [usize; 2] = [256, 16];
/// The most by which a set is larger than the one before it.
const SET_GROWTH: usize = 16;
/// The maximum size of the measurements' names in a request.
const NAME_BYTES: usize = 24 << 10;
/// The maximum length of a shared question's text.
const MAX_QUESTION_BYTES: usize = 4 << 10;
/// The number of questions that are remembered.
const MAX_QUESTIONS: usize = 32;
/// Buffered answers take at most the query's memory divided by this.
const MEMORY_DIVISOR: usize = 8;
/// The memory overhead of a small, separately allocated value, in bytes.
const ALLOCATION_OVERHEAD: usize = 128;

/// The [`Source`] of one statement, which shares reads between its measurements.
#[derive(Clone)]
pub(super) struct ReadAheadSource(Arc<SharedReadAhead>);

struct SharedReadAhead {
    source: Arc<dyn Source>,
    budget: Budget,
    descending: bool,
    order: Mutex<MeasurementOrder>,
    /// This is locked for the whole of a shared read.
    questions: tokio::sync::Mutex<Questions>,
}

/// The measurements that share reads. A *step* is the position of a measurement in the order of the
/// statement's answer.
struct MeasurementOrder {
    /// The unescaped names, ascending. The list is empty while no reads are shared.
    names: Arc<[Bytes]>,
    /// The steps before this one are read alone, because a recent answer was too large.
    resume_at: usize,
    /// For how many steps the next such answer suspends sharing. This doubles each time, so that
    /// little is read in vain.
    pause: usize,
    held: Held,
}

struct Questions {
    /// The questions so far, with the latest one last.
    asked: Vec<RepeatedQuestion>,
    /// The fields that any question has named.
    fields: BTreeSet<Bytes>,
    held: Held,
}

/// The kind of a read, with what it needs beside its query.
#[derive(Clone, PartialEq)]
enum Form {
    Values(Pushdown),
    Names(Listed),
}

/// A part of an answer in any form.
enum AnswerItem {
    Data(Reduced),
    Name(Bytes),
}

/// A read without its measurement. Measurements ask the same question if their queries are equal,
/// and they have the same named fields with the same types.
struct RepeatedQuestion {
    /// The debug form of the query and of the field types, which identifies the question.
    text: String,
    /// This is not part of `text`, which the windows of many months would make too long.
    form: Form,
    /// The number of measurements for which the question is read next.
    set_size: usize,
    /// The first step that has not asked the question yet, and for which it was not read.
    next_step: usize,
    /// The buffered answers, by step.
    answers: BTreeMap<usize, BufferedAnswer>,
    /// The memory of the text and the buffered answers.
    held: Held,
}

/// The answer of one measurement to one question.
#[derive(Default)]
struct BufferedAnswer {
    items: Vec<AnswerItem>,
    bytes: usize,
}

impl Form {
    /// Reads a query. Each item comes with a key before which all series or names are complete.
    fn read(&self, source: &dyn Source, query: Query) -> Items<(Bytes, AnswerItem)> {
        match self {
            Self::Values(pushdown) => {
                let items = source.read(query, pushdown.clone());
                items.map_ok(|(key, item)| (key, AnswerItem::Data(item))).boxed()
            }
            Self::Names(listed) => {
                let names = source.list(query, listed.clone());
                names.map_ok(|name| (name.clone(), AnswerItem::Name(name))).boxed()
            }
        }
    }

    fn bytes(&self) -> usize {
        let of_grid = |grid: &Grid| size_of_val(grid.changes(i64::MIN..i64::MAX));
        match self {
            Self::Values(Pushdown::Rows) | Self::Names(_) => 0,
            Self::Values(Pushdown::Windows(grid)) => of_grid(grid),
            Self::Values(Pushdown::Groups(grouping)) => {
                of_grid(&grouping.grid) + size_of_val(&grouping.tags[..])
            }
        }
    }
}

impl AnswerItem {
    /// The escaped name of the measurement that the item belongs to.
    fn measurement(&self) -> &[u8] {
        measurement_of(match self {
            Self::Name(key)
            | Self::Data(Reduced::Rows(key, _) | Reduced::Windows(SeriesWindows { key, .. })) => {
                key
            }
            Self::Data(Reduced::Groups(table)) => &table.last,
        })
    }

    /// The memory of the item, in buffers that may have doubled.
    fn bytes(&self) -> usize {
        let text = |value: &Value| if let Value::String(text) = value { text.len() } else { 0 };
        let window = |(_, partial): &(i64, Partial)| {
            size_of::<(i64, Partial)>() + text(&partial.first.1) + text(&partial.last.1)
        };
        let field = |field: &FieldWindows| {
            ALLOCATION_OVERHEAD + field.windows.iter().map(window).sum::<usize>()
        };
        let contents = match self {
            Self::Name(name) => name.len(),
            Self::Data(Reduced::Rows(key, rows)) => key.len() + rows.approximate_bytes(),
            Self::Data(Reduced::Windows(series)) => {
                series.key.len() + series.fields.iter().map(field).sum::<usize>()
            }
            Self::Data(Reduced::Groups(table)) => {
                ALLOCATION_OVERHEAD * table.fields().len() + table.bytes()
            }
        };
        2 * (size_of::<Self>() + contents)
    }
}

impl RepeatedQuestion {
    /// Removes the answers of these steps, and returns the last of them.
    fn take(&mut self, steps: impl RangeBounds<usize>) -> Option<BufferedAnswer> {
        let mut last = None;
        for (_, answer) in self.answers.extract_if(steps, |_, _| true) {
            self.held.force(self.held.bytes() - answer.bytes);
            last = Some(answer);
        }
        last
    }

    /// Adds an item to the answer of a step. Without an item, it only records that the step has an
    /// answer.
    fn add(&mut self, step: usize, item: Option<AnswerItem>, bytes: usize) -> Result<(), Error> {
        self.held.set(self.held.bytes() + bytes)?;
        let answer = self.answers.entry(step).or_default();
        answer.items.extend(item);
        answer.bytes += bytes;
        Ok(())
    }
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
        let order =
            MeasurementOrder { names: Arc::default(), resume_at: 0, pause: 1, held: budget.hold() };
        let questions =
            Questions { asked: Vec::new(), fields: BTreeSet::new(), held: budget.hold() };
        Self(Arc::new(SharedReadAhead {
            source,
            budget,
            descending,
            order: Mutex::new(order),
            questions: tokio::sync::Mutex::new(questions),
        }))
    }

    /// Announces that some of these measurements will now be read one after another, and discards
    /// the buffered answers. The names must ascend.
    pub(super) async fn begin(&self, names: impl ExactSizeIterator<Item = &Bytes>) {
        self.0.stop_sharing().await;
        if names.len() < MIN_MEASUREMENTS {
            return;
        }

        let mut order = self.0.order.locked();
        if order.held.set(names.len() * size_of::<Bytes>()).is_ok() {
            order.names = names.cloned().collect();
            order.resume_at = 0;
            order.pause = 1;
        }
    }

    /// Whether the measurement of a query may share its reads.
    pub(super) fn shares(&self, query: &Query) -> bool {
        self.0.step_of(query).is_some()
    }

    /// Returns the underlying source, without sharing. It never returns data that was read before
    /// the request.
    pub(super) fn alone(&self) -> &dyn Source {
        &*self.0.source
    }

    /// Returns the buffered answer to a read if there is one, and otherwise reads it alone. The
    /// keys that come with buffered items are empty.
    fn read_shared<T: Send + 'static>(
        &self,
        query: Query,
        form: Form,
        open: impl Fn(Bytes, AnswerItem) -> Option<T> + Send + 'static,
    ) -> Items<T> {
        let shared = Arc::clone(&self.0);
        let started = async move {
            let answer = shared.answer(&query, &form).await;
            if answer.is_err() {
                shared.stop_sharing().await;
            }
            let Ok(Some(BufferedAnswer { items, bytes })) = answer else {
                return form.read(&*shared.source, query);
            };

            let mut held = shared.budget.hold();
            held.force(bytes);
            let charged = stream::iter(items).map(move |item| {
                let _counted = &held;
                Ok((Bytes::new(), item))
            });
            charged.boxed()
        };
        let items = started.flatten_stream();
        items.try_filter_map(move |(key, item)| std::future::ready(Ok(open(key, item)))).boxed()
    }
}

impl SharedReadAhead {
    async fn stop_sharing(&self) {
        self.questions.lock().await.asked.clear();
        let mut order = self.order.locked();
        order.names = Arc::default();
        order.held.force(0);
    }

    /// The step of a query's measurement and the names of all, if it may share its reads.
    fn step_of(&self, query: &Query) -> Option<(usize, Arc<[Bytes]>)> {
        let order = self.order.locked();
        let position = order.names.binary_search(query.measurement.as_ref()?).ok()?;
        let step = self.mirrored(&order.names, position);
        (step >= order.resume_at).then(|| (step, Arc::clone(&order.names)))
    }

    /// Converts a measurement's position among the ascending names to its step, or a step to its
    /// position.
    const fn mirrored(&self, names: &[Bytes], at: usize) -> usize {
        if self.descending { names.len() - 1 - at } else { at }
    }

    /// Returns the buffered answer to a query, after reading ahead if that is due. Returns `None`
    /// if the measurement must be read alone.
    async fn answer(&self, query: &Query, form: &Form) -> Result<Option<BufferedAnswer>, Error> {
        let questions = &mut *self.questions.lock().await;
        let Some((step, names)) = self.step_of(query) else { return Ok(None) };

        for field in &query.fields {
            if !questions.fields.contains(field) {
                questions.held.set(questions.held.bytes() + 2 * size_of::<Bytes>())?;
                questions.fields.insert(field.clone());
            }
        }
        let map = self.source.map();
        let schema = schema_of(&map, query)?;
        let fields_of =
            |step| fields_among(schema, &names[self.mirrored(&names, step)], &questions.fields);
        let own = fields_of(step);

        // The debug form serves as the key, because it has every field of a query, including future
        // ones, and its size can be bounded.
        let wide = Query { measurement: None, ..query.clone() };
        let mut text = BoundedText(String::new());
        if query.limit.is_some() || write!(text, "{wide:?}{own:?}").is_err() {
            return Ok(None);
        }

        // The statement has passed the earlier measurements, so their answers are not needed.
        let asked = &mut questions.asked;
        for question in asked.iter_mut() {
            question.take(..step);
        }
        let known =
            asked.iter().rposition(|question| question.text == text.0 && question.form == *form);
        let mut question = match known {
            Some(known) => asked.remove(known),
            None => self.new_question(text.0, form, step, asked.is_empty())?,
        };

        while step >= question.next_step && self.step_of(query).is_some() {
            // Bound the search, so that a question that few measurements ask does not scan all the
            // others each time.
            let following = (step..names.len()).take(question.set_size.saturating_mul(SET_GROWTH));
            let set = following.filter(|other| fields_of(*other) == own).take(question.set_size);
            let set = set.map(|step| (step, &names[self.mirrored(&names, step)]));
            let set = fitting_request(set);

            let others: usize = asked.iter().map(|question| question.held.bytes()).sum();
            let capacity = (self.budget.most_bytes() / MEMORY_DIVISOR).saturating_sub(others);
            Box::pin(self.read_ahead(&mut question, &wide, &set, capacity)).await?;
        }

        let answer = question.take(step..=step);
        if asked.len() == MAX_QUESTIONS {
            asked.remove(0);
        }
        asked.push(question);
        Ok(answer)
    }

    /// The statement's first question is likely to be that of all measurements. Any other may be
    /// peculiar to this one, and is read ahead only when a later measurement asks it too.
    fn new_question(
        &self,
        text: String,
        form: &Form,
        step: usize,
        is_first: bool,
    ) -> Result<RepeatedQuestion, Error> {
        let mut held = self.budget.hold();
        held.set(ALLOCATION_OVERHEAD + text.capacity() + form.bytes())?;
        Ok(RepeatedQuestion {
            text,
            form: form.clone(),
            set_size: FIRST_SET_SIZES[usize::from(!is_first)],
            next_step: step + usize::from(!is_first),
            answers: BTreeMap::new(),
            held,
        })
    }

    /// Reads the answers to a question for a set of steps with their measurements. The first is the
    /// current one. If the answers exceed `capacity`, it keeps the complete ones, and makes the
    /// next set smaller.
    async fn read_ahead(
        &self,
        question: &mut RepeatedQuestion,
        wide: &Query,
        set: &[(usize, &Bytes)],
        capacity: usize,
    ) -> Result<(), Error> {
        let [(current, _), .., (last, _)] = *set else {
            question.next_step = set.first().map_or(usize::MAX, |(step, _)| step + 1);
            return Ok(());
        };

        let mut steps = BTreeMap::new();
        for (step, name) in set {
            let mut escaped = Vec::new();
            escape_measurement(&mut escaped, name);
            question.take(*step..=*step);
            question.add(*step, None, ALLOCATION_OVERHEAD + escaped.len())?;
            steps.insert(escaped, *step);
        }

        let names =
            Condition::MeasurementIn(set.iter().map(|(_, name)| Bytes::clone(name)).collect());
        let condition = Some(wide.condition.clone().unwrap_or_default().and(names));
        let mut items = question.form.read(&*self.source, Query { condition, ..wide.clone() });

        while let Some((complete_before, item)) = items.try_next().await? {
            let bytes = item.bytes();
            if question.held.bytes() + bytes > capacity {
                self.keep_complete(question, steps, &complete_before, current);
                return Ok(());
            }
            if let Some(step) = steps.get(item.measurement()) {
                question.add(*step, Some(item), bytes)?;
            }
            self.budget.pause().await;
        }

        // The next answers should fill half of the buffer.
        let fitting = set.len().saturating_mul(capacity / 2) / question.held.bytes().max(1);
        question.set_size = fitting.clamp(2, question.set_size.saturating_mul(SET_GROWTH));
        question.next_step = last + 1;
        Ok(())
    }

    /// Ends a read that has outgrown the buffer. `steps` has its escaped measurements, and all keys
    /// before `complete_before` have arrived.
    fn keep_complete(
        &self,
        question: &mut RepeatedQuestion,
        steps: BTreeMap<Vec<u8>, usize>,
        complete_before: &[u8],
        current: usize,
    ) {
        let set_size = steps.len();
        let mut first_incomplete = usize::MAX;
        for (mut name, step) in steps {
            // All keys of a measurement sort before its name with the byte after the comma.
            name.push(b',' + 1);
            if name[..] > *complete_before {
                first_incomplete = first_incomplete.min(step);
            }
        }
        question.take(first_incomplete..);
        question.next_step = first_incomplete;

        if first_incomplete > current {
            question.set_size = (question.answers.len() / 2).max(2);
        } else if set_size > 2 {
            question.set_size = (set_size / SET_GROWTH).max(2);
        } else {
            let mut order = self.order.locked();
            order.resume_at = current + 1 + order.pause;
            order.pause *= 2;
        }
    }
}

/// The first steps and names that fit into a request.
fn fitting_request<'a>(set: impl Iterator<Item = (usize, &'a Bytes)>) -> Vec<(usize, &'a Bytes)> {
    let mut bytes = 0;
    let fits = |(_, name): &(usize, &Bytes)| {
        let is_first = bytes == 0;
        bytes += name.len() + 3;
        is_first || bytes <= NAME_BYTES
    };
    set.take_while(fits).collect()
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

impl Source for ReadAheadSource {
    forward!(|wrapper| &*wrapper.0.source => map, confirm, listing_after, write, look_back_floor, copies, skip_failed);

    fn read(&self, query: Query, pushdown: Pushdown) -> Items<(Bytes, Reduced)> {
        if !self.shares(&query) {
            return self.0.source.read(query, pushdown);
        }

        // Buffered items come without keys, which only a read of groups may lack.
        let is_by_series = !matches!(pushdown, Pushdown::Groups(_));
        self.read_shared(query, Form::Values(pushdown), move |key, item| match item {
            AnswerItem::Data(Reduced::Rows(key, rows)) if is_by_series => {
                Some(source::rows_item((key, rows)))
            }
            AnswerItem::Data(Reduced::Windows(series)) if is_by_series => {
                Some(source::windows_item(series))
            }
            AnswerItem::Data(item) => Some((key, item)),
            AnswerItem::Name(_) => None,
        })
    }

    fn list(&self, query: Query, listed: Listed) -> Items<Bytes> {
        if !self.shares(&query) {
            return self.0.source.list(query, listed);
        }
        self.read_shared(query, Form::Names(listed), |_, item| match item {
            AnswerItem::Name(name) => Some(name),
            AnswerItem::Data(_) => None,
        })
    }
}
