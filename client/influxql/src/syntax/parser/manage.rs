//! Parses the statements that change databases and retention policies.
//!
//! Invariant: a setting that a statement does not mention is `None`.

use std::time::Duration;

use quorate_client::admin::PolicyOptions;

use super::{MinuteRetentions, ParseResult, StatementParser};
use crate::syntax::{
    ast::{Action, Manage, PolicyChange, Statement},
    duration::{self, DurationError},
    minutes,
    token::{Keyword, TokenKind},
};

impl StatementParser<'_, '_> {
    /// `database`, and the rest of the statement.
    pub(super) fn on_database(
        &mut self,
        rest: fn(&mut Self) -> ParseResult<Action>,
    ) -> ParseResult<Statement> {
        Ok(Statement::Manage(Manage { database: self.name()?, action: rest(self)? }))
    }

    /// `policy ON database`, and the rest of the statement. Early versions of InfluxDB named a
    /// policy `default`.
    pub(super) fn on_policy(
        &mut self,
        rest: fn(&mut Self, String) -> ParseResult<Action>,
    ) -> ParseResult<Statement> {
        let policy =
            if self.accept(Keyword::Default) { "default".to_owned() } else { self.name()? };
        self.expect(Keyword::On)?;
        Ok(Statement::Manage(Manage { database: self.name()?, action: rest(self, policy)? }))
    }

    /// `[WITH [DURATION d] [REPLICATION n] [SHARD DURATION d] [NAME name]]`, with at least one of
    /// them.
    pub(super) fn create_database(&mut self) -> ParseResult<Action> {
        if !self.accept(Keyword::With) {
            return Ok(Action::CreateDatabase { policy: None, options: PolicyOptions::default() });
        }
        self.refuse_write_limit()?;
        let clauses = [Keyword::Duration, Keyword::Name, Keyword::Replication, Keyword::Shard];
        if !clauses.iter().any(|clause| self.next.kind == TokenKind::Keyword(*clause)) {
            return Err(self.unexpected_word(&clauses));
        }
        let options = PolicyOptions {
            retention: self.after_keyword(Keyword::Duration, Self::retention)?,
            replication: self.after_keyword(Keyword::Replication, Self::replication)?,
            shard_duration: self.first_shard_duration()?,
        };
        let policy = self.after_keyword(Keyword::Name, Self::name)?;
        self.refuse_write_limit()?;
        Ok(Action::CreateDatabase { policy, options })
    }

    /// `DURATION d REPLICATION n [SHARD DURATION d] [DEFAULT]`.
    pub(super) fn create_policy(&mut self, name: String) -> ParseResult<Action> {
        self.expect(Keyword::Duration)?;
        let retention = Some(self.retention()?);
        self.expect(Keyword::Replication)?;
        let replication = Some(self.replication()?);
        let shard_duration = self.first_shard_duration()?;
        let options = PolicyOptions { retention, shard_duration, replication };
        let default = self.accept(Keyword::Default);
        self.refuse_write_limit()?;
        Ok(Action::CreatePolicy(PolicyChange { name, options, default }))
    }

    /// At least one of `DURATION d`, `REPLICATION n`, `SHARD DURATION d` and `DEFAULT`, in any
    /// order.
    pub(super) fn alter_policy(&mut self, name: String) -> ParseResult<Action> {
        let clauses = [Keyword::Duration, Keyword::Replication, Keyword::Shard, Keyword::Default];
        let mut options = PolicyOptions::default();
        let mut given = Vec::new();
        while let Some(word) =
            clauses.into_iter().find(|keyword| self.next.kind == TokenKind::Keyword(*keyword))
        {
            if given.contains(&word) {
                return Err(
                    self.error_at_next_token(&format!("found duplicate {} option", word.text()))
                );
            }
            given.push(word);
            self.take();
            match word {
                Keyword::Duration => options.retention = Some(self.retention()?),
                Keyword::Replication => options.replication = Some(self.replication()?),
                Keyword::Shard => options.shard_duration = Some(self.shard_duration()?),
                _ => {}
            }
        }
        self.refuse_write_limit()?;
        if given.is_empty() {
            return Err(self.unexpected_word(&clauses));
        }
        let default = given.contains(&Keyword::Default);
        Ok(Action::AlterPolicy(PolicyChange { name, options, default }))
    }

    /// Refuses `FUTURE LIMIT` or `PAST LIMIT`, if one of them comes next.
    fn refuse_write_limit(&self) -> ParseResult<()> {
        match ["FUTURE", "PAST"].into_iter().find(|word| self.is_at_word(word)) {
            Some(word) => Err(self.error_at_next_token(&format!(
                "{word} LIMIT is not supported, because a policy has no write limits; leave out the clause"
            ))),
            None => Ok(()),
        }
    }

    /// `[SHARD DURATION d]` of a new policy, where 0 is the same as none.
    fn first_shard_duration(&mut self) -> ParseResult<Option<Duration>> {
        let given = self.after_keyword(Keyword::Shard, Self::shard_duration)?;
        Ok(given.filter(|duration| !duration.is_zero()))
    }

    /// Parses `DURATION d` after `SHARD`.
    fn shard_duration(&mut self) -> ParseResult<Duration> {
        self.expect(Keyword::Duration)?;
        if self.next.kind == TokenKind::Keyword(Keyword::Inf) {
            return Err(self.error_at_next_token("invalid duration INF for shard duration"));
        }
        self.duration()
    }

    /// How long a policy keeps its points. No other duration may be `INF`.
    fn retention(&mut self) -> ParseResult<Duration> {
        let too_long = DurationError::TooLong;
        if self.next.kind == TokenKind::Duration
            && duration::parse(&self.next.text).as_ref() == Err(&too_long)
        {
            return Err(self.error_at_next_token(&format!("{too_long} or INF")));
        }

        let is_in_minutes = minutes::is_in_minutes(&self.next.text);
        let retention = self.duration()?;
        if self.minutes == MinuteRetentions::Refused
            && is_in_minutes
            && minutes::may_mean_months(retention)
        {
            return Err(self.refuse(minutes::refusal(retention)));
        }
        Ok(retention)
    }

    /// A duration. `INF` is 0, which stands for ever.
    pub(super) fn duration(&mut self) -> ParseResult<Duration> {
        let duration = match self.next.kind {
            TokenKind::Keyword(Keyword::Inf) => Duration::ZERO,
            TokenKind::Duration => duration::parse(&self.next.text)
                .map_err(|error| self.error_at_next_token(&error.to_string()))?,
            _ => return Err(self.unexpected("duration")),
        };
        self.take();
        Ok(duration)
    }

    /// Parses a replication factor.
    fn replication(&mut self) -> ParseResult<u32> {
        if self.next.kind != TokenKind::Integer {
            return Err(self.unexpected("integer"));
        }
        let most = i32::MAX.unsigned_abs();
        let copies = self.next.text.parse().ok().filter(|copies| (1..=most).contains(copies));
        let found = || format!("invalid value {}: must be 1 <= n <= {most}", self.found());
        let copies = copies.ok_or_else(|| self.error_at_next_token(&found()))?;
        self.take();
        Ok(copies)
    }
}
