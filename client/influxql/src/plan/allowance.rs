//! Limits the work of planning, and accounts for its memory.
//!
//! Wildcards, regular expressions and subqueries multiply each other, so a short statement can
//! expand into a huge plan.
//!
//! Invariant: the planner charges each part of the plan before building it. Planning therefore ends
//! in bounded time and within the memory limit of its query.

use std::cell::{Cell, RefCell};

use super::refuse;
use crate::{
    ast::Pattern,
    error::Error,
    limits::{Budget, Held},
};

/// The maximum cost of one planning step. A field or a tag costs 1.
const MAX_COST: usize = 1 << 20;

/// The cost of a column or a call.
pub(super) const COLUMN_COST: usize = 8;

/// The cost of a source, whether it is a measurement or a subquery.
pub(super) const SOURCE_COST: usize = 1_024;

/// How many steps of a regular expression cost as much as a field.
const REGEX_STEPS_PER_COST: usize = 128;

/// The memory overhead of a name in a set or a map, in bytes.
pub(super) const NAME_BYTES: usize = 96;

/// Tracks the work and the memory that planning has used so far.
#[derive(Debug)]
pub(super) struct PlanningAllowance {
    /// The work so far, in steps of a regular expression, which are the smallest unit of cost.
    steps: Cell<usize>,
    held: RefCell<Held>,
}

impl PlanningAllowance {
    pub(super) fn new(budget: &Budget) -> Self {
        Self { steps: Cell::new(0), held: RefCell::new(budget.hold()) }
    }

    /// Charges work, and fails if the limit is exceeded.
    pub(super) fn spend(&self, cost: usize) -> Result<(), Error> {
        self.step(cost.saturating_mul(REGEX_STEPS_PER_COST))
    }

    /// Charges memory to the query's budget.
    pub(super) fn hold(&self, bytes: usize) -> Result<(), Error> {
        let mut held = self.held.borrow_mut();
        let bytes = held.bytes().saturating_add(bytes);
        held.set(bytes)
    }

    /// Charges the memory for a copy of each name.
    pub(super) fn hold_names<'n>(
        &self,
        names: impl IntoIterator<Item = &'n String>,
    ) -> Result<(), Error> {
        self.hold(names.into_iter().map(|name| NAME_BYTES + name.len()).sum())
    }

    /// Matches a name against a pattern, and charges that work.
    pub(super) fn matches(&self, pattern: &Pattern, name: &[u8]) -> Result<bool, Error> {
        let (is_found, steps) = pattern.search(name);
        self.step(steps).map(|()| is_found)
    }

    /// Returns the guard for the memory that was charged.
    pub(super) fn into_held(self) -> Held {
        self.held.into_inner()
    }

    fn step(&self, steps: usize) -> Result<(), Error> {
        self.steps.set(self.steps.get().saturating_add(steps));
        if self.steps.get() > MAX_COST * REGEX_STEPS_PER_COST {
            refuse!(
                "the statement is too large to plan; use fewer sources, subqueries and columns, or split it"
            );
        }
        Ok(())
    }
}
