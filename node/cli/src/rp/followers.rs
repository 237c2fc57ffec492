//! Names the continuous queries and subscriptions that a change of the default policy, or a drop,
//! leaves behind.
//!
//! Invariants: everything goes to standard error, and nothing here makes a command fail. No
//! password is printed.

use std::convert::Infallible;

use quorate_client::{Client, admin::Definitions};
use quorate_influxql::{
    Owner,
    admin::{Admin, ContinuousQuery, SubscriptionName, without_login},
    continuous::Query,
};
use quorate_protocol::{
    definition::Subscription,
    map::{Database, Policy},
    shell,
};

use crate::{delete::connection, tell};

/// What has happened to a policy.
#[derive(Clone, Copy)]
enum PolicyEvent {
    /// Another policy has become the default in its place.
    Replaced,
    Dropped,
}

/// The warnings of a command. They are found before its change, because a drop takes the
/// subscriptions with it.
#[must_use]
#[derive(Default)]
pub(super) struct LeftBehindWarnings(Vec<String>);

impl LeftBehindWarnings {
    /// The followers of the present default policy, if the policy `new` is another one.
    pub(super) async fn of_default(client: &Client, database: &Database, new: &str) -> Self {
        match database.policy_named(None).filter(|old| old.name != new) {
            Some(old) => {
                Self::of(client, PolicySwitch { database, old, new, event: PolicyEvent::Replaced })
                    .await
            }
            None => Self::default(),
        }
    }

    /// The followers of a policy that is to be dropped.
    pub(super) async fn of_dropped(client: &Client, database: &Database, old: &Policy) -> Self {
        let Some(default) = database.policy_named(None) else { return Self::default() };
        Self::of(
            client,
            PolicySwitch { database, old, new: &default.name, event: PolicyEvent::Dropped },
        )
        .await
    }

    async fn of(client: &Client, change: PolicySwitch<'_>) -> Self {
        let known = match client.admin().definitions().await {
            Ok(known) => known,
            Err(error) => {
                let old = &change.old.name;
                return Self(vec![format!(
                    "it is not known which continuous queries and subscriptions use '{old}': {error:#}"
                )]);
            }
        };
        let queries = known.queries().filter_map(|query| change.query(&query.text));
        let subscriptions =
            known.subscriptions().filter(|subscription| subscription.policy == change.old.id);
        Self(
            queries
                .chain(subscriptions.map(|subscription| change.subscription(subscription, &known)))
                .collect(),
        )
    }

    pub(super) fn print(self) {
        for text in &self.0 {
            tell(&format!("warning: {text}"));
        }
    }
}

/// A policy that is left, and the default policy afterwards.
struct PolicySwitch<'a> {
    database: &'a Database,
    old: &'a Policy,
    new: &'a str,
    event: PolicyEvent,
}

impl PolicySwitch<'_> {
    fn command(&self, statements: &str) -> String {
        format!("\n  quorate ql {}", shell::arguments(&[&self.database.name, statements], ""))
    }

    /// The warning for a stored query, if that reads or writes the old policy.
    fn query(&self, text: &str) -> Option<String> {
        let old = &self.old.name;
        let new = self.new;
        let stored = ContinuousQuery::parse(text).ok()?;
        let mut moved = stored.clone();
        let Ok(()) = moved.change_places(|database, policy| {
            if database.as_ref() == Some(&self.database.name) && policy.as_ref() == Some(old) {
                *policy = Some(new.to_owned());
            }
            Ok::<_, Infallible>(())
        });
        if moved == stored {
            return None;
        }

        let name = &stored.name;
        let database = &stored.database;
        let state = match self.event {
            PolicyEvent::Replaced => format!("still uses '{old}'"),
            PolicyEvent::Dropped => format!("cannot work without '{old}'"),
        };
        let subject = format!("the continuous query '{name}' of '{database}' {state}");
        let drop = Admin::DropQuery { name: name.clone(), database: database.clone() };

        let reads_itself = |text: &str| Query::parse(text).is_ok_and(|query| query.feeds(&query));
        if reads_itself(&moved.to_string()) && !reads_itself(text) {
            let advice = match self.event {
                PolicyEvent::Replaced => {
                    format!("so senders that it should follow must name '{old}'")
                }
                PolicyEvent::Dropped => format!("so drop it:{}", self.command(&drop.to_string())),
            };
            return Some(format!("{subject}; in '{new}' it would read its own results, {advice}"));
        }

        let owner = Owner::split(text).0.map(|owner| {
            format!(", where it has your rights instead of those of user '{}'", owner.name())
        });
        let command = self.command(&format!("{drop}; {moved}"));
        let times = "--from TIME --to TIME";
        let connection = connection();
        let backfill =
            shell::arguments(&[database, name], &format!("--overwrite {times}{connection}"));

        Some(format!(
            "{subject}; to move it to '{new}'{}:{command}\n\
             That makes a new query, and late points change none of the old one's results. \
             To take those over, for times whose source still has all points, compute them again, which can be undone:\n  \
             quorate cq backfill {backfill}",
            owner.unwrap_or_default()
        ))
    }

    fn subscription(&self, subscription: &Subscription, known: &Definitions) -> String {
        let old = &self.old.name;
        let new = self.new;
        let Subscription { name, to_all, destinations, .. } = subscription;
        let subject = match self.event {
            PolicyEvent::Replaced => {
                format!("the subscription '{name}' forwards the writes of '{old}'")
            }
            PolicyEvent::Dropped => format!("the subscription '{name}' is removed with '{old}'"),
        };

        let policy = self.database.policy_named(Some(new)).map(|policy| policy.id);
        if known
            .subscriptions()
            .any(|subscription| Some(subscription.policy) == policy && subscription.name == *name)
        {
            return format!("{subject}; '{new}' has its own subscription of that name");
        }

        let place = SubscriptionName {
            name: name.clone(),
            database: self.database.name.clone(),
            policy: new.to_owned(),
        };
        let hides = destinations.iter().any(|url| without_login(url) != *url);
        let secrets = if hides { ", put the secrets of its URLs into this command" } else { "" };
        let create = Admin::CreateSubscription {
            place,
            to_all: *to_all,
            destinations: destinations.clone(),
        };
        let command = self.command(&create.to_string());
        format!("{subject}; to forward the writes of '{new}'{secrets}:{command}")
    }
}
