//! Inlines a subquery of raw rows into the aggregates around it, which is also known as subquery
//! flattening.
//!
//! Aggregates need their rows in no order, so the scan of the subquery reduces them as they arrive,
//! and reads only the fields that they use. If the subquery only passes fields on, the nodes
//! aggregate as they would without it.
//!
//! Invariant: the aggregates get the same values as from the subquery's own stage. Only the order
//! of their arrival differs.

use quorate_protocol::schema::FieldType;

use super::{
    build::RowDemand,
    input::BranchInput,
    outputs::NumberedVariables,
    resolve::SelectPlan,
    scope::{NameRole, ResolvedVariable, RowOrigin},
    time::intersect,
    tree::{ColumnSlot, PerGroupWork, PlanNode, RowShape, SubqueryProjection},
};
use crate::{
    ast::{Fill, Page},
    error::Error,
    operator::{AggregateFunction, ColumnExpression},
};

impl BranchInput<'_> {
    /// Returns a node that does the work of this branch directly on the stored rows of its
    /// subquery, if the subquery can be inlined.
    pub(super) fn inlined(&self, plan: &SelectPlan) -> Result<Option<PlanNode>, Error> {
        let [RowOrigin::Subquery(inner)] = &plan.scope.origins[..] else { return Ok(None) };
        // A scan counts the groups of `SLIMIT` in the index, whereas a stage counts those that have
        // rows.
        if !self.takes_any_order() || !inner.passes_rows_on() || plan.series != Page::default() {
            return Ok(None);
        }

        let Some((shape, mut demand)) = self.demand_on(inner, plan)? else { return Ok(None) };
        demand.times = intersect(&demand.times, &inner.times);
        let demand = inner.demand_of(None, &demand);

        if let Some(arguments) = inner.fields_of(&shape) {
            let work = self.work.clone();
            let input = BranchInput { demand, arguments: &arguments, variables: &[], work };
            return input.node(inner).map(Some);
        }
        self.projected(inner, shape, demand)
    }

    /// Whether the result is independent of the order of the rows. If a selector has other columns,
    /// the order decides among equal rows.
    fn takes_any_order(&self) -> bool {
        let PerGroupWork::Reduce { reductions, beside, .. } = &self.work else { return false };
        let samples = reductions
            .iter()
            .any(|reduction| matches!(reduction.aggregate, AggregateFunction::Sample(_)));
        beside.is_empty() && !samples && !self.work.merges_areas()
    }

    /// Returns a scan that computes the subquery's columns that `shape` reads, and reduces them.
    fn projected(
        &self,
        inner: &SelectPlan,
        mut shape: RowShape,
        demand: RowDemand<'_>,
    ) -> Result<Option<PlanNode>, Error> {
        let all = &inner.outputs.variables.list;
        let expression = |slot: &ColumnSlot| match slot {
            ColumnSlot::Column(number, _) => inner.outputs.expressions.get(*number),
            _ => None,
        };

        // An unused field still makes a row exist. So read all fields if some argument, such as a
        // tag, has a value without any field.
        let mut variables = NumberedVariables::default();
        let mut arguments = shape.slots.iter().take(shape.kept).filter_map(expression);
        if !arguments.all(|argument| needs_field(argument, all)) {
            for variable in all {
                variables.number(variable.clone());
            }
        }

        let mut columns = Vec::new();
        for slot in &mut shape.slots {
            // The scan has the groups of the outer statement, and not the dimensions of the
            // subquery. Nor does it read the fields that only make a row with a tag's value.
            if matches!(slot, ColumnSlot::Dimension(_) | ColumnSlot::TagOfColumn(_)) {
                return Ok(None);
            }
            if let (Some(mut column), ColumnSlot::Column(number, _)) =
                (expression(slot).cloned(), slot)
            {
                demand.allowance.hold(column.bytes())?;
                column.renumber(&mut |input| variables.number(all[input].clone()));
                *number = columns.len();
                columns.push(column);
            }
        }

        let work = PerGroupWork::Sort { keep: None };
        let input = BranchInput { demand, arguments: &[], variables: &variables.list, work };
        let PlanNode::Scan(mut scan) = input.node(inner)? else { return Ok(None) };
        scan.projection = Some(Box::new(SubqueryProjection { columns, shape }));
        scan.work = self.work.clone();
        Ok(Some(PlanNode::Scan(scan)))
    }
}

impl SelectPlan {
    /// Whether the statement reads one stored source, and turns each row into one row,
    /// independently of the others.
    fn passes_rows_on(&self) -> bool {
        matches!(self.scope.origins[..], [RowOrigin::Stored(..)])
            && self.outputs.calls.is_empty()
            && [self.rows, self.series] == [Page::default(); 2]
            && matches!(self.fill, Fill::Null | Fill::None)
    }

    /// Returns the stored field behind each slot of a shape, if the shape has no filter and all its
    /// columns are unchanged fields.
    fn fields_of(&self, shape: &RowShape) -> Option<Vec<ResolvedVariable>> {
        if shape.filter.is_some() {
            return None;
        }

        let field = |slot: &ColumnSlot| {
            let ColumnSlot::Column(number, Some(kind)) = slot else { return None };
            let ColumnExpression::Column(input) = self.outputs.expressions.get(*number)? else {
                return None;
            };
            let variable = self.outputs.variables.list.get(*input)?;
            let is_plain = variable.role == NameRole::Field(*kind)
                && is_null_without_field(variable, &self.outputs.variables.list);
            is_plain.then(|| variable.clone())
        };
        shape.slots.iter().map(field).collect()
    }
}

/// Whether a variable is a field, and gives an aggregate no tag's value in the rows that the others
/// bring. An aggregate of numbers or booleans takes none.
const fn is_null_without_field(variable: &ResolvedVariable, all: &[ResolvedVariable]) -> bool {
    match variable.role {
        NameRole::Field(FieldType::String) => !variable.falls_back_to_tag || all.len() == 1,
        role => matches!(role, NameRole::Field(_)),
    }
}

/// Whether an expression is null in each row that has none of the fields which it reads.
fn needs_field(expression: &ColumnExpression, variables: &[ResolvedVariable]) -> bool {
    match expression {
        ColumnExpression::Column(input) => is_null_without_field(&variables[*input], variables),
        ColumnExpression::Binary(operator, left, right) if !operator.compares() => {
            needs_field(left, variables) || needs_field(right, variables)
        }
        ColumnExpression::Math(_, arguments) => {
            arguments.first().is_some_and(|first| needs_field(first, variables))
        }
        _ => false,
    }
}
