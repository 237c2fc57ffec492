//! Parses the statements about continuous queries, users and subscriptions, and the lists for
//! operators.
//!
//! Invariant: the grammar is InfluxDB's. The meaning of a continuous query is checked later, when
//! it is created.

use std::time::Duration;

use quorate_protocol::grant::Access;

use super::{ParseResult, StatementParser};
use crate::syntax::{
    admin::{Admin, ContinuousQuery, List, Password, SubscriptionName, UserAction},
    forms::AdminRest,
    token::{Keyword, Symbol, TokenKind},
};

impl StatementParser<'_, '_> {
    /// Parses the rest of a statement, after its first words.
    pub(super) fn admin(&mut self, rest: AdminRest) -> ParseResult<Admin> {
        Ok(match rest {
            AdminRest::CreateQuery => Admin::CreateQuery(Box::new(self.continuous_query()?)),
            AdminRest::DropQuery => Admin::DropQuery { name: self.name()?, database: self.on()? },
            AdminRest::CreateSubscription => self.create_subscription()?,
            AdminRest::DropSubscription => Admin::DropSubscription(self.subscription_name()?),
            AdminRest::CreateUser => self.create_user()?,
            AdminRest::SetPassword => {
                let name = self.name()?;
                self.expect_symbol(Symbol::Equal)?;
                Admin::User(name, UserAction::SetPassword(Password(self.text()?)))
            }
            AdminRest::Grant => self.rights(Keyword::To, UserAction::Grant)?,
            AdminRest::Revoke => self.rights(Keyword::From, UserAction::Revoke)?,
            AdminRest::DropUser => Admin::User(self.name()?, UserAction::Drop),
            AdminRest::KillQuery => {
                let id = self.id()?;

                // InfluxDB's clusters name a host here, which is ignored.
                self.after_keyword(Keyword::On, Self::name)?;
                Admin::KillQuery(id)
            }
            AdminRest::DropShard => Admin::DropShard(self.id()?),
            AdminRest::ShowGrants => Admin::Show(List::Grants(self.name()?)),
            AdminRest::ShowStats => {
                Admin::Show(List::Stats(self.after_keyword(Keyword::For, Self::text)?))
            }
            AdminRest::ShowDiagnostics => {
                Admin::Show(List::Diagnostics(self.after_keyword(Keyword::For, Self::text)?))
            }
            AdminRest::Show(list) => Admin::Show(list.clone()),
        })
    }

    /// `name ON database [RESAMPLE [EVERY d] [FOR d]] BEGIN SELECT ... END`.
    fn continuous_query(&mut self) -> ParseResult<ContinuousQuery> {
        let name = self.name()?;
        let database = self.on()?;
        let mut every = None;
        let mut span = None;
        if self.accept(Keyword::Resample) {
            every = self.after_keyword(Keyword::Every, Self::length)?;
            span = self.after_keyword(Keyword::For, Self::length)?;
            if every.or(span).is_none() {
                return Err(self.unexpected_word(&[Keyword::Every, Keyword::For]));
            }
        }
        self.expect(Keyword::Begin)?;
        self.expect(Keyword::Select)?;
        let select = self.select(0)?;
        if select.into.is_none() {
            return Err(self.error_at_next_token("a continuous query needs INTO"));
        }
        self.expect(Keyword::End)?;
        // As in InfluxDB, a duration of 0 is the same as none.
        let given = |duration: Option<Duration>| duration.filter(|duration| !duration.is_zero());
        Ok(ContinuousQuery { name, database, every: given(every), span: given(span), select })
    }

    fn length(&mut self) -> ParseResult<Duration> {
        if self.next.kind == TokenKind::Duration {
            self.duration()
        } else {
            Err(self.unexpected("duration"))
        }
    }

    fn create_subscription(&mut self) -> ParseResult<Admin> {
        let place = self.subscription_name()?;
        // A URL may contain a password.
        self.secret = true;
        self.expect(Keyword::Destinations)?;
        let to_all = self.accept(Keyword::All);
        if !to_all && !self.accept(Keyword::Any) {
            return Err(self.unexpected_word(&[Keyword::All, Keyword::Any]));
        }
        Ok(Admin::CreateSubscription { place, to_all, destinations: self.list(Self::text)? })
    }

    fn subscription_name(&mut self) -> ParseResult<SubscriptionName> {
        let name = self.name()?;
        let database = self.on()?;
        self.expect_symbol(Symbol::Dot)?;
        Ok(SubscriptionName { name, database, policy: self.name()? })
    }

    /// `name WITH PASSWORD 'text' [WITH ALL PRIVILEGES]`.
    fn create_user(&mut self) -> ParseResult<Admin> {
        let name = self.name()?;
        // Quote nothing from here on, because if the user leaves out a word, the password takes its
        // place.
        self.secret = true;
        self.expect(Keyword::With)?;
        self.expect(Keyword::Password)?;
        let password = Password(self.text()?);
        let admin = self.accept(Keyword::With);
        if admin {
            self.expect(Keyword::All)?;
            self.expect(Keyword::Privileges)?;
        }
        Ok(Admin::User(name, UserAction::Create { password, admin }))
    }

    /// Parses `READ|WRITE|ALL [PRIVILEGES] [ON database]`, then the keyword `before`, and then the
    /// user's name. Only `ALL` needs no database.
    fn rights(
        &mut self,
        before: Keyword,
        action: fn(Access, Option<String>) -> UserAction,
    ) -> ParseResult<Admin> {
        let words = [
            (Keyword::Read, Access::READ),
            (Keyword::Write, Access::WRITE),
            (Keyword::All, Access::ALL),
        ];
        let access =
            words.into_iter().find(|(word, _)| self.accept(*word)).map(|(_, access)| access);
        let access = access.ok_or_else(|| self.unexpected("READ, WRITE, ALL [PRIVILEGES]"))?;
        let database = if access == Access::ALL {
            self.accept(Keyword::Privileges);
            self.after_keyword(Keyword::On, Self::name)?
        } else {
            Some(self.on()?)
        };
        self.expect(before)?;
        Ok(Admin::User(self.name()?, action(access, database)))
    }

    fn on(&mut self) -> ParseResult<String> {
        self.expect(Keyword::On)?;
        self.name()
    }

    fn text(&mut self) -> ParseResult<String> {
        match self.next.kind {
            TokenKind::Text => Ok(self.take().text.into_owned()),
            _ => Err(self.unexpected("string")),
        }
    }

    fn id(&mut self) -> ParseResult<u64> {
        let id = self.next.text.parse().ok().filter(|_| self.next.kind == TokenKind::Integer);
        let id = id.ok_or_else(|| self.unexpected("integer"))?;
        self.take();
        Ok(id)
    }
}
