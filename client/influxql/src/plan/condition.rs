//! Predicate pushdown: turns the conjuncts of a `WHERE` clause into conditions that the nodes
//! evaluate.
//!
//! Invariant: a pushed condition holds for exactly the rows for which its expression holds. The
//! engine evaluates any conjunct that the nodes cannot, such as a comparison of two fields, and any
//! conjunct that does not fit into a request.

use std::{
    fmt,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use quorate_protocol::{
    point::Value,
    select::{Comparison, Condition},
};

use super::{
    lower::{constant, date_part, is_scalar},
    refuse,
    scope::NameRole,
    tags::SeriesKeyTest,
    time::mirrored,
};
use crate::{
    SeriesFilter,
    ast::{Cast, Expr, Operator, Pattern},
    error::Error,
    syntax::SyntaxTreeSize,
    syntax::additions::INSTEAD_OF_NOT,
};

const ALWAYS: Condition = Condition::All(Vec::new());
const NEVER: Condition = Condition::Any(Vec::new());

/// One of the conditions of a `WHERE` that must all hold. All measurements and subqueries share it.
pub(super) struct WhereConjunct {
    pub(super) expr: Expr,
    /// The memory of one copy of the expression.
    pub(super) bytes: usize,
    /// The memory of the expression as a condition for nodes.
    pub(super) pushed_bytes: usize,
    /// The conjunct as a test of series keys. It is built on first use, and is `None` if the
    /// conjunct cannot be such a test.
    on_tags: OnceLock<Option<Arc<SeriesKeyTest>>>,
}

impl WhereConjunct {
    pub(super) fn new(expr: Expr) -> Result<Arc<Self>, Error> {
        check(&expr)?;
        let SyntaxTreeSize { tree: bytes, values, .. } = SyntaxTreeSize::of_expr(&expr);
        let pushed_bytes = bytes + values * size_of::<Bytes>();
        Ok(Arc::new(Self { expr, bytes, pushed_bytes, on_tags: OnceLock::new() }))
    }

    /// Returns an upper bound on the memory of a condition's conjuncts, including their tests of
    /// tags.
    pub(super) fn most_bytes(condition: &Expr) -> usize {
        let size = SyntaxTreeSize::of_expr(condition);
        size.tree * 5 / 2 + size.values * 2 * size_of::<(Bytes, usize)>()
    }

    fn on_tags(&self) -> Option<Arc<SeriesKeyTest>> {
        self.on_tags.get_or_init(|| SeriesKeyTest::new(&self.expr).map(Arc::new)).clone()
    }
}

impl fmt::Debug for WhereConjunct {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.expr, f)
    }
}

/// Checks that an expression is a boolean that can be computed from a single row.
fn check(expr: &Expr) -> Result<(), Error> {
    let is_foreign =
        |operand: &Expr| matches!(operand, Expr::Call { name, .. } if !is_scalar(name));
    match expr {
        Expr::And(operands) | Expr::Or(operands) => operands.iter().try_for_each(check),
        Expr::Binary { op, .. } if op.compares() => match expr.find(&is_foreign) {
            Some(Expr::Call { name, .. }) if name == "now" => {
                refuse!("now() can only be compared with time, but got {expr}")
            }
            Some(call) => refuse!(
                "invalid function call in condition: {call}; compute it in a subquery, and filter the result"
            ),
            None => check_dates(expr),
        },
        _ => check_form(expr),
    }
}

/// Checks the calls of `date_part()` early. Lowering checks them too, but happens only for sources
/// that exist.
fn check_dates(expr: &Expr) -> Result<(), Error> {
    match expr {
        Expr::Call { arguments, .. } if expr.is_date_part() => date_part(arguments, None).map(drop),
        _ => expr.children().try_for_each(check_dates),
    }
}

/// Checks that an expression is true or false.
pub(super) fn check_form(expr: &Expr) -> Result<(), Error> {
    match expr {
        Expr::And(operands) | Expr::Or(operands) => operands.iter().try_for_each(check_form),
        Expr::Boolean(_) => Ok(()),
        Expr::Binary { op, .. } if op.compares() => Ok(()),
        Expr::Call { name, .. } if name == "not" => {
            refuse!("invalid condition expression: {expr}; {INSTEAD_OF_NOT}")
        }
        _ => refuse!("invalid condition expression: {expr}; compare it with a value"),
    }
}

/// Converts an expression to a condition for the nodes, if they can evaluate it. `role` returns the
/// role of a name, or `None` if the nodes cannot test it.
pub(super) fn pushed(
    expr: &Expr,
    role: &impl Fn(&str, Option<Cast>) -> Option<NameRole>,
) -> Option<Condition> {
    let all = |operands: &[Expr]| {
        operands.iter().map(|operand| pushed(operand, role)).collect::<Option<Vec<_>>>()
    };
    let subject = |side: &Expr| match side {
        Expr::Name { name, cast } => Some((Bytes::from(name.clone()), role(name, *cast)?)),
        _ => None,
    };
    let is_no_field = |part: &Expr| matches!(part, Expr::Name { name, cast } if !matches!(role(name, *cast), Some(NameRole::Field(_))));

    match expr {
        Expr::And(operands) => all(operands).map(Condition::All),
        Expr::Or(operands) => all(operands).map(any),
        // In this form, `shared_names` tests that a row lacks a field.
        Expr::Binary { op: Operator::Equal, left, right }
            if matches!((&**left, &**right), (Expr::Or(_), Expr::Boolean(false)))
                && left.find(&is_no_field).is_none() =>
        {
            Some(!pushed(left, role)?)
        }
        Expr::Binary { op, left, right } => match (subject(left), subject(right)) {
            // The nodes can compare two names only if both are tags.
            (Some((_, NameRole::Field(_))), Some(_)) | (Some(_), Some((_, NameRole::Field(_)))) => {
                None
            }
            (Some((one, _)), Some((other, _))) => {
                Some(equality(*op, Condition::TagsEqual(one, other)))
            }
            (Some((name, role)), None) => test(name, role, *op, right),
            (None, Some((name, role))) => test(name, role, mirrored(*op), left),
            (None, None) => constant_condition(expr),
        },
        _ => constant_condition(expr),
    }
}

/// Divides the conjuncts of a condition between the nodes and the engine.
pub(super) struct PushdownSplit<'p> {
    /// The condition for the nodes, which fits into a request.
    pub(super) pushed: Option<Condition>,
    /// A filter for the remaining conjuncts that compare only tags.
    pub(super) filter: Option<SeriesFilter>,
    /// The conjuncts that the engine must evaluate as expressions.
    pub(super) rest: Vec<&'p WhereConjunct>,
}

impl<'p> PushdownSplit<'p> {
    /// `headroom` is the maximum size of the pushed condition in a request, and `role` is as for
    /// [`pushed`].
    pub(super) fn new(
        conjuncts: &'p [Arc<WhereConjunct>],
        mut headroom: usize,
        role: &impl Fn(&str, Option<Cast>) -> Option<NameRole>,
    ) -> Self {
        let is_no_tag = |expr: &Expr| matches!(expr, Expr::Name { name, cast } if !matches!(role(name, *cast), Some(NameRole::Tag | NameRole::Unknown)));
        let mut conditions = Vec::new();
        let mut tests = Vec::new();
        let mut rest = Vec::new();
        for conjunct in conjuncts {
            if let Some(left) = headroom_after(&conjunct.expr, headroom, role)
                && let Some(condition) = pushed(&conjunct.expr, role)
            {
                headroom = left;
                conditions.push(condition);
            } else if conjunct.expr.find(&is_no_tag).is_none()
                && let Some(test) = conjunct.on_tags()
            {
                tests.push(test);
            } else {
                rest.push(&**conjunct);
            }
        }
        let pushed = conditions.into_iter().reduce(Condition::and);
        Self { pushed, filter: SeriesKeyTest::filter(tests, headroom), rest }
    }
}

/// Returns the bytes that remain of `headroom` after an expression. Returns `None` if it does not
/// fit, or if the nodes would refuse one of its patterns.
fn headroom_after(
    expr: &Expr,
    headroom: usize,
    role: &impl Fn(&str, Option<Cast>) -> Option<NameRole>,
) -> Option<usize> {
    /// The overhead of a name, a constant or an operator in a request.
    const TERM_BYTES: usize = 6;
    /// The extra size that is charged for a pattern. Nodes compile each pattern for each request,
    /// so they get only a few.
    const PATTERN_PENALTY_BYTES: usize = 2 << 10;
    let headroom = headroom.checked_sub(TERM_BYTES)?;
    match expr {
        Expr::Name { name: text, .. } | Expr::Text(text) => headroom.checked_sub(text.len()),
        Expr::Binary { left, right, .. } if matches!(**right, Expr::Regex(_)) => {
            let Expr::Name { name, cast } = &**left else { return Some(headroom) };
            let Expr::Regex(pattern) = &**right else { return Some(headroom) };
            let bytes = match (role(name, *cast)?, pattern.list()) {
                (NameRole::Field(_), _) | (_, None) => {
                    PATTERN_PENALTY_BYTES + pattern.for_nodes()?.len()
                }
                (_, Some(list)) => list.text_bytes() + 2 * list.len(),
            };
            headroom.checked_sub(name.len() + bytes + TERM_BYTES)
        }
        _ => expr
            .children()
            .try_fold(headroom, |headroom, operand| headroom_after(operand, headroom, role)),
    }
}

/// Returns the condition that always or never holds, if the expression is a constant boolean.
fn constant_condition(expr: &Expr) -> Option<Condition> {
    Some(if constant(expr)?.as_bool()? { ALWAYS } else { NEVER })
}

/// Joins alternatives. Values of one tag become one list, which nodes look up in their index.
fn any(operands: Vec<Condition>) -> Condition {
    let mut joined: Vec<Condition> = Vec::new();
    for operand in operands {
        match (joined.last_mut(), operand) {
            (
                Some(Condition::TagIn { key, values }),
                Condition::TagIn { key: same, values: more },
            ) if *key == same => {
                values.extend(more);
            }
            (_, operand) => joined.push(operand),
        }
    }
    <[Condition; 1]>::try_from(joined).map_or_else(Condition::Any, |[only]| only)
}

/// Applies an operator to a test of equality. Texts and booleans have no order in InfluxQL.
fn equality(op: Operator, equal: Condition) -> Condition {
    match op {
        Operator::Equal | Operator::Matches => equal,
        Operator::NotEqual | Operator::MatchesNot => !equal,
        _ => NEVER,
    }
}

/// Compares a field or a tag with a constant or a regular expression.
fn test(name: Bytes, role: NameRole, op: Operator, other: &Expr) -> Option<Condition> {
    if let Expr::Regex(regex) = other {
        let pattern = || Pattern::translate(regex.text()).ok();
        return Some(match (role, regex.values()) {
            (NameRole::Field(_), _) => Condition::FieldMatches {
                name,
                pattern: pattern()?,
                negated: op == Operator::MatchesNot,
            },
            (_, Some(values)) => {
                equality(op, Condition::TagIn { key: name, values: values.collect() })
            }
            (_, None) => equality(op, Condition::TagMatches { key: name, pattern: pattern()? }),
        });
    }
    Some(match (role, constant(other)?) {
        (NameRole::Field(_), value) => match comparison(op, value.as_f64().is_some()) {
            Some(comparison) => Condition::Field { name, comparison, value },
            None => NEVER,
        },
        (_, Value::String(text)) => {
            equality(op, Condition::TagIn { key: name, values: vec![text] })
        }
        _ => NEVER,
    })
}

const fn comparison(op: Operator, is_number: bool) -> Option<Comparison> {
    Some(match op {
        Operator::Equal => Comparison::Equal,
        Operator::NotEqual => Comparison::NotEqual,
        Operator::Less if is_number => Comparison::Less,
        Operator::AtMost if is_number => Comparison::LessOrEqual,
        Operator::Greater if is_number => Comparison::Greater,
        Operator::AtLeast if is_number => Comparison::GreaterOrEqual,
        _ => return None,
    })
}
