//! The statements of InfluxDB by their first words, and what to do instead of those that Quorate does not have.
//!
//! Invariants: the order is that in which InfluxDB lists the words it expects, and no form begins like another.

use std::fmt;

use super::token::Keyword::{self, *};

/// The words that a statement begins with.
pub(super) struct Form {
    pub(super) words: &'static [Keyword],
    pub(super) rest: Rest,
}

/// Which grammar follows the first words.
#[derive(Clone, Copy)]
pub(super) enum Rest {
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
    ShowUsers,
    CreateDatabase,
    DropDatabase,
    CreatePolicy,
    AlterPolicy,
    DropPolicy,
    Delete,
    DropSeries,
    DropMeasurement,
    /// The statement is not supported, and this is the advice.
    Unsupported(&'static str),
}

impl fmt::Display for Form {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words: Vec<&str> = self.words.iter().map(|word| word.text()).collect();
        f.write_str(&words.join(" "))
    }
}

const STATUS: Rest = Rest::Unsupported("'quorate status' shows the state of the cluster");
const SHARDS: Rest = Rest::Unsupported("'quorate rp groups DB' lists shard groups");
const DROP_SHARD: Rest = Rest::Unsupported("'quorate rp delete-group' deletes a shard group");
const USERS: Rest =
    Rest::Unsupported("Quorate has tokens instead of users, and 'quorate token' manages them");
const GRANTS: Rest = Rest::Unsupported(
    "a token has its rights from 'quorate token create', and a client's certificate from 'quorate grant'",
);
const CONTINUOUS: Rest = Rest::Unsupported(
    "Quorate has no continuous queries; to downsample, run SELECT ... INTO on a schedule with 'quorate ql'",
);
const SUBSCRIPTIONS: Rest = Rest::Unsupported("the client library can follow writes instead");
const RUNNING: Rest =
    Rest::Unsupported("a query ends when its client hangs up, or when it reaches its time limit");
const EXPLAIN: Rest = Rest::Unsupported("run the SELECT without it");

const fn form(words: &'static [Keyword], rest: Rest) -> Form {
    Form { words, rest }
}

/// All of them.
pub(super) static FORMS: [Form; 40] = [
    form(&[Select], Rest::Select),
    form(&[Delete], Rest::Delete),
    form(&[Show, Continuous, Queries], CONTINUOUS),
    form(&[Show, Databases], Rest::ShowDatabases),
    form(&[Show, Diagnostics], STATUS),
    form(&[Show, Field, Key], Rest::CountFieldKeys),
    form(&[Show, Field, Keys], Rest::ShowFieldKeys),
    form(&[Show, Grants, For], GRANTS),
    form(&[Show, Measurement], Rest::CountMeasurements),
    form(&[Show, Measurements], Rest::ShowMeasurements),
    form(&[Show, Queries], RUNNING),
    form(&[Show, Retention, Policies], Rest::ShowPolicies),
    form(&[Show, Series], Rest::ShowSeries),
    form(&[Show, Shard, Groups], SHARDS),
    form(&[Show, Shards], SHARDS),
    form(&[Show, Stats], STATUS),
    form(&[Show, Subscriptions], SUBSCRIPTIONS),
    form(&[Show, Tag, Key], Rest::CountTagKeys),
    form(&[Show, Tag, Keys], Rest::ShowTagKeys),
    form(&[Show, Tag, Values], Rest::ShowTagValues),
    form(&[Show, Users], Rest::ShowUsers),
    form(&[Create, Continuous, Query], CONTINUOUS),
    form(&[Create, Database], Rest::CreateDatabase),
    form(&[Create, User], USERS),
    form(&[Create, Retention, Policy], Rest::CreatePolicy),
    form(&[Create, Subscription], SUBSCRIPTIONS),
    form(&[Drop, Continuous, Query], CONTINUOUS),
    form(&[Drop, Database], Rest::DropDatabase),
    form(&[Drop, Measurement], Rest::DropMeasurement),
    form(&[Drop, Retention, Policy], Rest::DropPolicy),
    form(&[Drop, Series], Rest::DropSeries),
    form(&[Drop, Shard], DROP_SHARD),
    form(&[Drop, Subscription], SUBSCRIPTIONS),
    form(&[Drop, User], USERS),
    form(&[Explain], EXPLAIN),
    form(&[Grant], GRANTS),
    form(&[Revoke], GRANTS),
    form(&[Alter, Retention, Policy], Rest::AlterPolicy),
    form(&[Set, Password, For], USERS),
    form(&[Kill, Query], RUNNING),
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
