//! Parses the statements that delete points.
//!
//! Invariants: a statement must have `FROM` or `WHERE`, so that it cannot delete everything by
//! accident. It names no database and no policy, because it applies to all policies of the
//! request's database, as in InfluxDB.

use super::{ParseResult, StatementParser};
use crate::syntax::{
    ast::{Delete, DeleteKind, Matcher, Measurement, Statement},
    token::Keyword,
};

impl StatementParser<'_, '_> {
    /// `[FROM measurements] [WHERE condition]`, with at least one of them.
    pub(super) fn delete(&mut self, kind: DeleteKind) -> ParseResult<Statement> {
        let from =
            self.after_keyword(Keyword::From, |parser| parser.list(Self::plain_measurement))?;
        let condition = self.condition_on_series()?;
        if from.is_none() && condition.is_none() {
            return Err(self.unexpected_word(&[Keyword::From, Keyword::Where]));
        }
        Ok(Statement::Delete(Delete { kind, from: from.unwrap_or_default(), condition }))
    }

    pub(super) fn drop_measurement(&mut self) -> ParseResult<Statement> {
        let kind = DeleteKind::Measurement;
        let from = vec![Matcher::Name(self.name()?)];
        Ok(Statement::Delete(Delete { kind, from, condition: None }))
    }

    fn plain_measurement(&mut self) -> ParseResult<Matcher> {
        match self.measurement()? {
            Measurement { policy: Some(_), .. } => Err(self.error_at_next_token(
                "retention policy not supported ('quorate delete --rp' deletes in one policy)",
            )),
            Measurement { database: Some(_), .. } => {
                Err(self.error_at_next_token("database not supported"))
            }
            Measurement { name, .. } => Ok(name),
        }
    }
}
