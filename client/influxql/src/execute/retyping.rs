//! Supplies the plan of each measurement, for a statement whose measurements differ in the types of
//! their fields.
//!
//! Invariants: all plans of a statement use the same cluster map and the same lookups. A plan is
//! made when its measurement is read, so memory does not grow with the combinations of types.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::map::ClusterMap;

use super::{lookup, piece::QueryExecution, plan_context};
use crate::{
    Context,
    ast::Select,
    error::Error,
    plan::{OwnTypes, PlannerLookups, Retyping, SelectPlan},
};

/// The plans of a statement's measurements.
pub(super) struct MeasurementPlanner {
    shared: Arc<SelectPlan>,
    /// `None` if the shared plan suits all measurements.
    inputs: Option<Box<PlanningInputs>>,
}

/// What planning the statement again takes.
struct PlanningInputs {
    types: OwnTypes,
    select: Arc<Select>,
    map: Arc<ClusterMap>,
    context: Context,
    lookups: PlannerLookups,
}

impl MeasurementPlanner {
    /// The arguments after `shared` are those with which that plan was made.
    pub(super) fn new(
        shared: &Arc<SelectPlan>,
        select: &Arc<Select>,
        map: &Arc<ClusterMap>,
        context: &Context,
        lookups: PlannerLookups,
    ) -> Self {
        let is_needed = |types: &OwnTypes| {
            shared.measurements().iter().any(|name| shared.needs_retyping(name, *types))
        };
        let inputs = OwnTypes::of(select).filter(is_needed).map(|types| PlanningInputs {
            types,
            select: Arc::clone(select),
            map: Arc::clone(map),
            context: context.clone(),
            lookups,
        });
        Self { shared: Arc::clone(shared), inputs: inputs.map(Box::new) }
    }

    /// A planner that gives every measurement this plan.
    pub(super) const fn fixed(shared: Arc<SelectPlan>) -> Self {
        Self { shared, inputs: None }
    }

    /// Returns the plan that reads a measurement.
    pub(super) async fn plan(
        &mut self,
        execution: &QueryExecution,
        measurement: &Bytes,
    ) -> Result<Arc<SelectPlan>, Error> {
        let shared = &self.shared;
        let inputs = self.inputs.as_deref_mut();
        let Some(PlanningInputs { types, select, map, context, lookups }) =
            inputs.filter(|inputs| shared.needs_retyping(measurement, inputs.types))
        else {
            return Ok(Arc::clone(shared));
        };

        let retyping = Retyping { shared, measurement, types: *types };
        let setting = plan_context(execution, map, context);
        loop {
            let plan = SelectPlan::retyped(select, retyping, setting, lookups);
            let open = lookups.open();
            if open.is_empty() {
                return match plan {
                    // A statement that is valid must not fail for the types of one measurement.
                    Err(Error::Statement(_)) => Ok(Arc::clone(shared)),
                    plan => plan.map(Arc::new),
                };
            }

            drop(plan);
            Box::pin(lookup::answer(execution, map, open)).await?;
            execution.read_ahead.begin(shared.measurements().iter()).await;
        }
    }
}
