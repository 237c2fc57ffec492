//! Plans `ORDER BY` a value, which orders whole series.
//!
//! Invariant: the key is a column of the answer, so ranking reads nothing that the statement would
//! not read without it.

use quorate_protocol::schema::FieldType;

use super::{call::PlannedCall, outputs::SelectOutputs, refuse, scope::NameRole};
use crate::{
    ast::{self, Expr, Field, Page, Select},
    error::Error,
    operator::AggregateFunction,
    syntax::Name,
};

/// The functions that can reduce a column to the value by which its series is ranked.
const FUNCTIONS: [(&str, AggregateFunction); 6] = [
    ("mean", AggregateFunction::Mean),
    ("sum", AggregateFunction::Sum),
    ("min", AggregateFunction::Min),
    ("max", AggregateFunction::Max),
    ("first", AggregateFunction::First),
    ("last", AggregateFunction::Last),
];

/// The order of the series of an answer, and which of them it keeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SeriesRanking {
    pub(crate) column: usize,
    /// One of [`FUNCTIONS`].
    pub(crate) function: AggregateFunction,
    pub(crate) descending: bool,
    /// `SLIMIT` and `SOFFSET`.
    pub(crate) series: Page,
}

/// The columns by which a statement can be ranked.
pub(super) struct RankingCandidates<'a> {
    pub(super) fields: &'a [Field],
    pub(super) names: &'a [String],
    pub(super) outputs: &'a SelectOutputs,
    pub(super) has_windows: bool,
}

impl SeriesRanking {
    pub(super) fn new(
        ranking: &ast::Ranking,
        select: &Select,
        candidates: &RankingCandidates<'_>,
    ) -> Result<Self, Error> {
        let (column, function) = candidates.find(&ranking.key)?;

        let role = candidates.outputs.roles.get(column).copied();
        if let Some(kind @ (FieldType::String | FieldType::Boolean)) = role.and_then(NameRole::kind)
        {
            refuse!(
                "ORDER BY {} needs numbers, but the column has the type {}; order by a column such as count(field)",
                ranking.key,
                kind.name()
            );
        }
        if candidates.has_one_row() && select.rows != Page::default() {
            refuse!(
                "LIMIT and OFFSET count the rows of each series, and each series has only one \
                 row; count series with SLIMIT and \
                 SOFFSET, as in ORDER BY {} DESC SLIMIT {}",
                ranking.key,
                select.rows.limit.unwrap_or(5)
            );
        }
        Ok(Self { column, function, descending: ranking.descending, series: select.series })
    }
}

impl RankingCandidates<'_> {
    /// Whether each series has one row.
    fn has_one_row(&self) -> bool {
        let calls = &self.outputs.calls;
        !self.has_windows && !calls.is_empty() && calls.iter().all(PlannedCall::gives_one_row)
    }

    /// The column and the function that a key stands for.
    fn find(&self, key: &Expr) -> Result<(usize, AggregateFunction), Error> {
        let named = |expr: &Expr| match expr {
            Expr::Name { name, cast: None } => self.names.iter().position(|known| known == name),
            _ => None,
        };
        let itself = named(key).or_else(|| self.fields.iter().position(|field| field.expr == *key));
        // If each series has one row, the key may be a column itself, and its first value is the
        // only one.
        if let Some(column) = itself.filter(|_| self.has_one_row()) {
            return Ok((column, AggregateFunction::First));
        }

        if let Expr::Call { name, arguments } = key
            && let Some((_, function)) = FUNCTIONS.iter().find(|(known, _)| known == name)
            && let [argument] = &arguments[..]
            && let Some(column) = named(argument)
        {
            return Ok((column, *function));
        }

        let example = Name(self.names.get(itself.unwrap_or(0)).map_or("column", String::as_str));
        if self.has_one_row() {
            refuse!(
                "ORDER BY {key} names no column of the answer; name one, as in ORDER BY {example} DESC SLIMIT 5"
            );
        }
        refuse!(
            "ORDER BY {key} does not give one value for each series; apply mean, sum, min, max, first or last to a \
             column of the answer, as in ORDER BY mean({example}) DESC SLIMIT 5"
        )
    }
}
