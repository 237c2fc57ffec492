//! The table of InfluxDB's statements: the keywords with which each one begins, and the grammar
//! that follows them.
//!
//! Invariants: the table has the order in which InfluxDB's error messages list the expected words.
//! The keywords of one form are never a prefix of another form's.

use std::fmt;

use super::{
    admin::List,
    token::Keyword::{self, *},
};

/// The words that a statement begins with.
pub(super) struct StatementForm {
    pub(super) words: &'static [Keyword],
    pub(super) rest: StatementGrammar,
}

/// Which grammar follows the first words.
#[derive(Clone, Copy)]
pub(super) enum StatementGrammar {
    Select,
    ShowDatabases,
    ShowPolicies,
    ShowMeasurements,
    CountMeasurements,
    ShowFieldKeys,
    CountFieldKeys,
    ShowTagKeys,
    CountTagKeys,
    ShowTagValues,
    ShowSeries,
    CreateDatabase,
    DropDatabase,
    CreatePolicy,
    AlterPolicy,
    DropPolicy,
    Delete,
    DropSeries,
    DropMeasurement,
    Admin(AdminRest),
    Explain,
}

/// Which grammar follows the first words of a statement about the cluster.
#[derive(Clone, Copy)]
pub(super) enum AdminRest {
    CreateQuery,
    DropQuery,
    CreateSubscription,
    DropSubscription,
    CreateUser,
    SetPassword,
    Grant,
    Revoke,
    DropUser,
    KillQuery,
    DropShard,
    ShowGrants,
    ShowStats,
    ShowDiagnostics,
    /// Nothing follows.
    Show(&'static List),
}

impl fmt::Display for StatementForm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<&str> = self.words.iter().map(|word| word.text()).collect();
        f.write_str(&words.join(" "))
    }
}

const fn form(words: &'static [Keyword], rest: StatementGrammar) -> StatementForm {
    StatementForm { words, rest }
}

const fn admin(words: &'static [Keyword], rest: AdminRest) -> StatementForm {
    form(words, StatementGrammar::Admin(rest))
}

/// The forms of all statements.
pub(super) static FORMS: [StatementForm; 40] = [
    form(&[Select], StatementGrammar::Select),
    form(&[Delete], StatementGrammar::Delete),
    admin(&[Show, Continuous, Queries], AdminRest::Show(&List::ContinuousQueries)),
    form(&[Show, Databases], StatementGrammar::ShowDatabases),
    admin(&[Show, Diagnostics], AdminRest::ShowDiagnostics),
    form(&[Show, Field, Key], StatementGrammar::CountFieldKeys),
    form(&[Show, Field, Keys], StatementGrammar::ShowFieldKeys),
    admin(&[Show, Grants, For], AdminRest::ShowGrants),
    form(&[Show, Measurement], StatementGrammar::CountMeasurements),
    form(&[Show, Measurements], StatementGrammar::ShowMeasurements),
    admin(&[Show, Queries], AdminRest::Show(&List::Queries)),
    form(&[Show, Retention, Policies], StatementGrammar::ShowPolicies),
    form(&[Show, Series], StatementGrammar::ShowSeries),
    admin(&[Show, Shard, Groups], AdminRest::Show(&List::ShardGroups)),
    admin(&[Show, Shards], AdminRest::Show(&List::Shards)),
    admin(&[Show, Stats], AdminRest::ShowStats),
    admin(&[Show, Subscriptions], AdminRest::Show(&List::Subscriptions)),
    form(&[Show, Tag, Key], StatementGrammar::CountTagKeys),
    form(&[Show, Tag, Keys], StatementGrammar::ShowTagKeys),
    form(&[Show, Tag, Values], StatementGrammar::ShowTagValues),
    admin(&[Show, Users], AdminRest::Show(&List::Users)),
    admin(&[Create, Continuous, Query], AdminRest::CreateQuery),
    form(&[Create, Database], StatementGrammar::CreateDatabase),
    admin(&[Create, User], AdminRest::CreateUser),
    form(&[Create, Retention, Policy], StatementGrammar::CreatePolicy),
    admin(&[Create, Subscription], AdminRest::CreateSubscription),
    admin(&[Drop, Continuous, Query], AdminRest::DropQuery),
    form(&[Drop, Database], StatementGrammar::DropDatabase),
    form(&[Drop, Measurement], StatementGrammar::DropMeasurement),
    form(&[Drop, Retention, Policy], StatementGrammar::DropPolicy),
    form(&[Drop, Series], StatementGrammar::DropSeries),
    admin(&[Drop, Shard], AdminRest::DropShard),
    admin(&[Drop, Subscription], AdminRest::DropSubscription),
    admin(&[Drop, User], AdminRest::DropUser),
    form(&[Explain], StatementGrammar::Explain),
    admin(&[Grant], AdminRest::Grant),
    admin(&[Revoke], AdminRest::Revoke),
    form(&[Alter, Retention, Policy], StatementGrammar::AlterPolicy),
    admin(&[Set, Password, For], AdminRest::SetPassword),
    admin(&[Kill, Query], AdminRest::KillQuery),
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_form_begins_like_another() {
        for form in &FORMS {
            let same = FORMS.iter().filter(|other| other.words.starts_with(form.words));
            assert_eq!(same.count(), 1, "{form}");
        }
    }
}
