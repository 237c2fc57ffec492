//! Joins the small *portions* of one set of shards into *bundles*, which share their requests to
//! the cluster. A portion is the values of one measurement in a range of time.
//!
//! A request reads either one measurement or all of them. So a read of a bundle also gets the
//! values of other measurements, and ends early if those outweigh the requests that it saves.
//!
//! Invariant: a bundle only saves requests. Each of its portions keeps its own counts and its own
//! keys in the state file, and is handled alone wherever a shared request cannot decide.

use std::{collections::HashMap, sync::Arc};

use quorate_client::Query;
use quorate_protocol::point::key::{measurement_of, unescape_measurement};

use crate::{
    files::SourceFiles,
    portions::{PORTION_VALUES, PortionSource, TablePortion},
    span::TimeSpan,
};

/// The requests for a portion cost about as much as this many values do.
const REQUEST_VALUES: u64 = 10_000;

/// Portions of one policy, each of another measurement. There is at least one.
#[derive(Clone, Debug)]
pub(crate) struct PortionBundle {
    portions: Vec<TablePortion>,
}

/// Finds the portion of each series that a read of a whole bundle returns.
pub(crate) struct SeriesRouter<'a> {
    /// The position of each measurement's portion.
    positions: HashMap<&'a [u8], usize>,
    /// How many more values of other measurements and times the read may get.
    extra_value_budget: u64,
}

/// Bundles portions that are ordered by policy and time, and keeps that order of their sets.
pub(crate) fn bundle(portions: Vec<TablePortion>) -> Vec<PortionBundle> {
    let mut bundles = Vec::new();
    let mut portions = portions.into_iter().peekable();

    while let Some(first) = portions.next() {
        let mut of_set = vec![first];
        while let Some(next) = portions.next_if(|next| share_set(&of_set[0], next)) {
            of_set.push(next);
        }
        bundle_set(of_set, &mut bundles);
    }
    bundles
}

fn share_set(one: &TablePortion, other: &TablePortion) -> bool {
    let (PortionSource::Files(left), PortionSource::Files(right)) =
        (&one.selection, &other.selection)
    else {
        return false;
    };
    let own = &one.table.target;
    let theirs = &other.table.target;
    own.database == theirs.database
        && own.policy == theirs.policy
        && left.set.times() == right.set.times()
}

fn bundle_set(portions: Vec<TablePortion>, bundles: &mut Vec<PortionBundle>) {
    let is_small = |portion: &TablePortion| portion.values <= REQUEST_VALUES;
    let small = portions.iter().filter(|portion| is_small(portion)).count() as u64;
    let large = portions.iter().filter(|portion| !is_small(portion));
    let large_values: u64 = large.map(|portion| portion.values).sum();
    let is_worthwhile = large_values < small * REQUEST_VALUES;

    // A measurement with results of continuous queries may have several portions in one set. The
    // open bundles are keyed by that position, and by the kind of version that they write with.
    let mut earlier = HashMap::<_, usize>::new();
    let mut open = HashMap::<(usize, bool), (usize, u64)>::new();
    for portion in portions {
        if !is_worthwhile || !is_small(&portion) {
            bundles.push(PortionBundle::of(portion));
            continue;
        }

        let turn = earlier.entry(portion.table.measurement.clone()).or_default();
        let kind = (*turn, portion.supersedes());
        *turn += 1;

        match open.get_mut(&kind).filter(|(_, values)| *values < PORTION_VALUES) {
            Some((position, values)) => {
                *values += portion.values;
                bundles[*position].portions.push(portion);
            }
            None => {
                open.insert(kind, (bundles.len(), portion.values));
                bundles.push(PortionBundle::of(portion));
            }
        }
    }
}

impl PortionBundle {
    pub(crate) fn of(portion: TablePortion) -> Self {
        Self { portions: vec![portion] }
    }

    pub(crate) fn portions(&self) -> &[TablePortion] {
        &self.portions
    }

    /// Keeps only some portions. Returns `None` if none is left.
    pub(crate) fn filter(mut self, keep: impl FnMut(&TablePortion) -> bool) -> Option<Self> {
        self.portions.retain(keep);
        (!self.portions.is_empty()).then_some(self)
    }

    /// The files of the portions, if there are several, which can share requests.
    pub(crate) fn shared_files(&self) -> Option<&Arc<SourceFiles>> {
        match &self.portions[..] {
            [TablePortion { selection: PortionSource::Files(extent), .. }, _, ..] => {
                Some(&extent.files)
            }
            _ => None,
        }
    }

    /// The query for all measurements within the times of the portions.
    pub(crate) fn query(&self) -> Query {
        let mut span = TimeSpan { first: i64::MAX, last: i64::MIN };
        for portion in &self.portions {
            span.first = span.first.min(portion.span.first);
            span.last = span.last.max(portion.span.last);
        }

        let target = &self.portions[0].table.target;
        Query {
            policy: Some(target.policy.clone()),
            from: span.first,
            to: span.last.saturating_add(1),
            ..Query::all(&target.database)
        }
    }

    pub(crate) fn router(&self) -> SeriesRouter<'_> {
        let names = self.portions.iter().map(|portion| &portion.table.measurement[..]);
        let allowance = 2 * REQUEST_VALUES * self.portions.len() as u64;
        SeriesRouter { positions: names.zip(0..).collect(), extra_value_budget: allowance }
    }
}

impl SeriesRouter<'_> {
    /// The position of the portion whose measurement has the series with this key.
    pub(crate) fn position_of(&self, key: &[u8]) -> Option<usize> {
        self.positions.get(&unescape_measurement(measurement_of(key))[..]).copied()
    }

    /// Counts values that belong to no portion. Returns false once they make the read more
    /// expensive than a request for each portion.
    pub(crate) const fn allows(&mut self, values: u64) -> bool {
        self.extra_value_budget = self.extra_value_budget.saturating_sub(values);
        self.extra_value_budget > 0
    }
}
