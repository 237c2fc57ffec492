//! The tree of reads and operators that answers a statement for one measurement.
//!
//! A `SelectStage` is one `SELECT`. Its inputs are *branches*, and each branch is a `PlanNode` that
//! reads a measurement or other stages. A *reduction* is one aggregate or selector, and a *grid* is
//! a set of `GROUP BY time()` windows.
//!
//! Invariants: every node yields its groups in order, and the rows of each group in order of time.
//! A *group* is a combination of values of the node's *dimensions*, the tag keys that it groups by.
//! The dimensions of a subquery begin with those of the statement around it, so that the subquery's
//! groups already come in the outer order.

use std::{collections::BTreeSet, ops::Range, sync::Arc};

use bytes::Bytes;
use quorate_client::Query;
use quorate_protocol::{
    id::FieldId,
    point::Value,
    schema::FieldType,
    select::{Grid, Grouping},
};

use super::{MonthWindows, ShiftStep};
use crate::{
    SeriesFilter,
    ast::Page,
    limits::Budget,
    operator::{
        ColumnExpression, ColumnReduction, FillStrategy, ForecastArguments, SeriesTransform,
    },
    source::Source,
    zone::Tz,
};

/// One `SELECT`. It runs the output of its branches through its pipelines, joins the pipelines by
/// time, and computes its columns.
#[derive(Debug)]
pub(crate) struct SelectStage {
    /// Calls that need different rows, or the same rows in another way, have different branches.
    pub(crate) branches: Vec<PlanNode>,
    /// For each branch, the clauses by which its calls choose their own rows. The list is empty if
    /// no call does.
    pub(crate) clauses: Vec<Option<BranchClauses>>,
    /// The tag keys by which the rows are grouped.
    pub(crate) dimensions: Vec<String>,
    /// A message that says why the statement can have no rows, or fewer series than expected.
    pub(crate) message: Option<String>,
    /// One pipeline for each call, or a single one for raw rows.
    pub(crate) pipelines: Vec<CallPipeline>,
    /// The fill for the nulls that remain after the join.
    pub(crate) fill: FillStrategy,
    pub(crate) columns: Arc<[ColumnExpression]>,
    /// `LIMIT` and `OFFSET`.
    pub(crate) rows: Page,
    /// `SLIMIT` and `SOFFSET`, unless the scans apply them.
    pub(crate) series: Page,
}

/// The clauses that the calls of one branch have.
#[derive(Debug)]
pub(crate) struct BranchClauses {
    /// The printed form of the clauses.
    pub(crate) text: Arc<str>,
    /// With `IGNORING`, the positions of the stage's dimensions by which the branch is grouped. The
    /// stage repeats its rows in each group that has the same values there.
    pub(crate) kept_dimensions: Option<Vec<usize>>,
}

/// What a message needs to know of a call with clauses, in case the call has no value, meets no
/// other, or may mislead.
#[derive(Debug)]
pub(crate) struct CallFacts {
    /// The printed form of the call.
    pub(crate) text: Arc<str>,
    /// The measurement in the call's `FROM`, which all calls of its branch share.
    pub(crate) source: Option<Arc<CallSource>>,
    /// The call's argument, if that measurement has no such field.
    pub(crate) missing_field: Option<String>,
    /// Why the call's values may mislead, as the end of a sentence that begins with the call.
    pub(crate) doubt: Option<&'static str>,
}

/// The measurement in the `FROM` of a call, and the tags that the statement expects it to have.
#[derive(Debug)]
pub(crate) struct CallSource {
    pub(crate) measurement: Bytes,
    /// The query for all its series, or `None` if it does not exist.
    pub(crate) query: Option<Query>,
    /// The names that the call's conditions test, and that are no fields of the measurement.
    pub(crate) tested: BTreeSet<String>,
    /// Those of the names that are fields of the statement's own measurement.
    pub(crate) foreign_fields: BTreeSet<String>,
    /// Those of the names that the call's own `WHERE` tests, which `IGNORING` would not drop.
    pub(crate) tested_by_call: BTreeSet<String>,
    /// The tags by which the call is grouped.
    pub(crate) grouped: Vec<String>,
}

/// The steps that one call's values pass between its branch and the join.
#[derive(Debug)]
pub(crate) struct CallPipeline {
    pub(crate) branch: usize,
    pub(crate) output: BranchOutput,
    pub(crate) steps: Vec<PipelineStep>,
    /// The types of the columns that the pipeline delivers, as far as they are known.
    pub(crate) kinds: Vec<Option<FieldType>>,
    /// Whether the first column is the result of a call.
    pub(crate) is_call: bool,
    /// The filling that the join applies in place of a step. It fills only the windows in which
    /// another pipeline has a row, and so makes no empty window.
    pub(crate) gaps: Option<Box<FillStep>>,
    /// Set if the call has its own clauses, and the answer may get a message about it.
    pub(crate) facts: Option<Arc<CallFacts>>,
}

/// The output of a branch that a pipeline consumes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum BranchOutput {
    /// A whole frame: the rows, or the result of one reduction.
    Frame(usize),
    /// One column of the rows.
    Column(usize),
    /// One column of the rows, and the column with the times of its points.
    Timed(usize, usize),
    /// The points of one column, for an integral. If the nodes have computed areas, the rows are
    /// empty, and the frames after them have the points of each column.
    Points(usize),
}

/// An operator that needs its rows in order of time.
#[derive(Debug)]
pub(crate) enum PipelineStep {
    /// Aggregates ordered rows by the windows of the grid, as `integral` needs.
    Reduce(ColumnReduction, Option<Arc<Grid>>),
    /// Moves the results of a call with `OFFSET` to the times of its statement.
    Shift(ShiftStep),
    Fill(FillStep),
    Transform(SeriesTransform),
    /// Moves selected points to the starts of their calendar windows, and records their own times
    /// for the derivative that follows.
    NotePoints {
        windows: LocalMonths,
        /// Set if the points are themselves windows of a subquery. A second column then has the
        /// times of their points.
        inner: Option<LocalMonths>,
    },
    /// Returns the recorded times instead of the values.
    GivePoints,
    /// A derivative over calendar windows. They differ in length, so the distance of their starts
    /// is not that of their values.
    CalendarDerivative(SeriesTransform, LocalMonths),
    /// A forecast, with a grid that also has the windows that it adds.
    Forecast(ForecastArguments, Arc<Grid>),
}

/// Calendar windows in a zone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LocalMonths(pub(crate) MonthWindows, pub(crate) Option<Tz>);

impl LocalMonths {
    pub(crate) fn window(self, time: i64) -> Range<i64> {
        self.0.window(self.1, time)
    }
}

/// Adds a row for each empty window.
#[derive(Clone, Debug)]
pub(crate) struct FillStep {
    pub(crate) fill: FillStrategy,
    /// The fill of the windows before a group's first row, or `None` if they get no rows. It
    /// differs from `fill` only for a call with its own `fill(previous)`, in an ascending answer.
    pub(crate) leading: Option<FillStrategy>,
    pub(crate) grid: Arc<Grid>,
    /// The start of the earliest window. Without one, each group begins with its earliest row.
    pub(crate) earliest: Option<i64>,
    /// The start of the latest window.
    pub(crate) latest: i64,
    /// Whether a group gets no rows at all unless its earliest window has a value or a seed.
    pub(crate) needs_earliest: bool,
    /// The length of a window in ns, if neither a start nor a `LIMIT` bounds the windows of a
    /// group. Their number then follows from its oldest row.
    pub(crate) unbounded_length: Option<u64>,
}

/// Where the rows of a branch come from.
#[derive(Debug)]
pub(crate) enum PlanNode {
    Scan(Box<ScanNode>),
    Regroup(RegroupNode),
    Seeded(Box<SeededNode>),
}

/// A branch whose groups begin with a *seed*: the result of their last window with points before
/// the range.
#[derive(Debug)]
pub(crate) struct SeededNode {
    /// The branch itself, which reads the range.
    pub(crate) range: PlanNode,
    /// Reads the times before the range. Its last rows in each group are the seeds, unless there is
    /// a `window`.
    pub(crate) earlier: PlanNode,
    /// If this is set, `earlier` only finds the time of the last point. This scan then reduces the
    /// window of the grid that contains that point. It may have one more reduction than the branch,
    /// which counts the points that it reads.
    pub(crate) window: Option<(Box<ScanNode>, Arc<Grid>)>,
    /// Whether the empty windows of each reduction are filled. The others get no seed.
    pub(crate) filled: Vec<bool>,
}

impl SeededNode {
    /// The time of the row that holds a seed. It lies before all windows, and filling leaves it out
    /// of the answer.
    pub(crate) const TIME: i64 = i64::MIN;
}

/// A read of one measurement.
#[derive(Clone, Debug)]
pub(crate) struct ScanNode {
    /// The query, with everything that is pushed down. It names no fields if their names do not fit
    /// into a request.
    pub(crate) query: Query,
    /// The windows for which nodes send partial aggregates instead of rows.
    pub(crate) partials: Option<Grid>,
    /// Set if the nodes may merge those aggregates, or the rows that a selector picks, by group.
    /// They then send *tables*, with one row for each group and window.
    pub(crate) grouping: Option<Box<Grouping>>,
    /// The tag keys by which the series are grouped.
    pub(crate) dimensions: Vec<String>,
    /// The tag keys to which wildcards were expanded. A series with another key is newer than the
    /// statement, and must be left out, because it would lose that tag and merge with others.
    pub(crate) known_tags: Option<Arc<BTreeSet<String>>>,
    /// The comparisons of tags that do not fit into a request.
    pub(crate) filter: Option<SeriesFilter>,
    /// The other conditions on tags that could not be pushed down. They are evaluated once for each
    /// series.
    pub(crate) selector: RowShape,
    pub(crate) shape: RowShape,
    /// The columns that an inlined subquery computes from the shaped rows, before they are reduced.
    pub(crate) projection: Option<Box<SubqueryProjection>>,
    pub(crate) work: PerGroupWork,
    /// The field whose times show how far a read under a `LIMIT` must reach, if the rows are wide
    /// enough for that to pay.
    pub(crate) probed_field: Option<Bytes>,
    /// The `SLIMIT` and `SOFFSET` that select the groups to read.
    pub(crate) series: Page,
}

/// The columns of a subquery of raw rows, and the shape in which the statement around it reads
/// them.
#[derive(Clone, Debug)]
pub(crate) struct SubqueryProjection {
    pub(crate) columns: Vec<ColumnExpression>,
    pub(crate) shape: RowShape,
}

impl ScanNode {
    /// The most columns that are made of a row.
    pub(crate) fn width(&self) -> usize {
        let projected = self.projection.as_ref().map(|projection| projection.shape.slots.len());
        self.shape.slots.len().max(projected.unwrap_or(0))
    }

    /// Returns the fields that the scan expects, if its query names none and so reads all. Its
    /// pushdown is valid only as long as the nodes return no other field.
    pub(crate) fn expected_fields(&self) -> Option<BTreeSet<FieldId>> {
        let id = |slot: &ColumnSlot| slot.field().map(|(id, _)| id);
        let assumes_no_others = self.query.fields.is_empty() && self.shape.filter.is_none();
        assumes_no_others.then(|| self.shape.slots.iter().filter_map(id).collect())
    }

    /// Undoes that pushdown, after another field has appeared. The nodes then send all rows, and
    /// the engine drops the rows that have only other fields.
    pub(crate) fn filter_rows(&mut self) {
        self.shape.filter = Some(ColumnExpression::All(Vec::new()));
        self.read_all_rows();
    }

    /// Undoes all pushdown but that of conditions.
    pub(crate) fn read_all_rows(&mut self) {
        self.work = self.work.clone().on_rows();
        self.partials = None;
        self.grouping = None;
        self.query.pick = None;
        self.query.limit_per_series = None;
        self.query.newest_first = false;
    }

    /// The source that the scan must read, given that of its statement.
    pub(crate) fn source(&self, source: Arc<dyn Source>, budget: &Budget) -> Arc<dyn Source> {
        self.filter.iter().fold(source, |source, filter| filter.over(source, budget.clone()))
    }
}

/// The rows of subqueries or of several sources, in new groups. Without feeds, it has no rows.
#[derive(Debug)]
pub(crate) struct RegroupNode {
    pub(crate) feeds: Vec<RegroupFeed>,
    /// How many dimensions the new groups have.
    pub(crate) dimensions: usize,
    /// Whether the groups of all feeds are already the new ones.
    pub(crate) keeps_groups: bool,
    pub(crate) work: PerGroupWork,
}

/// One source of a [`RegroupNode`].
#[derive(Debug)]
pub(crate) enum RegroupFeed {
    Scan(Box<ScanNode>),
    Subquery(Box<SelectStage>, RowShape),
}

/// Turns the rows of a source into the columns that a branch works on.
#[derive(Clone, Debug, Default)]
pub(crate) struct RowShape {
    pub(crate) slots: Vec<ColumnSlot>,
    /// How many slots are kept. The others are read only by the filter.
    pub(crate) kept: usize,
    /// The part of `WHERE` that could not be pushed down.
    pub(crate) filter: Option<ColumnExpression>,
}

/// Where one column comes from.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum ColumnSlot {
    /// A stored field, in this type.
    Field(FieldId, FieldType),
    /// The same, if the measurement has the field. A row without it gets the series' tag with this
    /// escaped key, which makes a column of numbers or booleans [mixed](crate::column::mixed).
    FieldOrTag(Option<FieldId>, FieldType, Bytes),
    /// A tag of the series, by its escaped key, and the default value for a series that lacks it.
    Tag(Bytes, Option<Value>),
    /// A column of a subquery, in this type if it has to have one.
    Column(usize, Option<FieldType>),
    /// A subquery's column of numbers or booleans, in this type unless it is mixed.
    ColumnOrTag(usize, FieldType),
    /// The tag's values in such a column.
    TagOfColumn(usize),
    /// One of the dimensions of a subquery.
    Dimension(usize),
    /// The same text in every row.
    Text(Bytes),
    Null,
}

impl ColumnSlot {
    /// The stored field that the slot reads, and the type in which it does.
    pub(crate) const fn field(&self) -> Option<(FieldId, FieldType)> {
        match self {
            Self::Field(id, kind) | Self::FieldOrTag(Some(id), kind, _) => Some((*id, *kind)),
            _ => None,
        }
    }
}

/// The work that is done on the rows of a group.
#[derive(Clone, Debug)]
pub(crate) enum PerGroupWork {
    /// The rows are put in order of time, as one frame. At most the first `keep` of them are
    /// needed.
    Sort { keep: Option<usize> },
    /// The rows are reduced, to one frame for each reduction. The columns `beside` stay with the
    /// rows that are selected.
    Reduce { reductions: Vec<ColumnReduction>, grid: Option<Arc<Grid>>, beside: Range<usize> },
}

impl PerGroupWork {
    /// Whether the work merges the areas of integrals, which only a scan of tables can do.
    pub(crate) fn merges_areas(&self) -> bool {
        let Self::Reduce { reductions, .. } = self else { return false };
        reductions.iter().any(|reduction| reduction.aggregate.needs_order())
    }

    /// The work to do if the input is rows. An integral then needs them in order.
    pub(crate) fn on_rows(self) -> Self {
        if self.merges_areas() { Self::Sort { keep: None } } else { self }
    }

    /// The windows between which the times of a group may be cut.
    pub(crate) fn windows(&self) -> Grid {
        match self {
            Self::Sort { .. } => Grid::new(1, 0),
            Self::Reduce { grid, .. } => grid.as_deref().cloned().unwrap_or(Grid::WHOLE),
        }
    }
}
