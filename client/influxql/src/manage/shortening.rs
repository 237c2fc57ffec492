//! Guards against a retention that deletes points by accident. Quorate accepts three forms that
//! InfluxDB refuses: a retention under an hour, a retention that is shorter than the shard groups,
//! and `autogen` as an alias of the default policy. This file refuses them where they would delete
//! points, the second one only if it is written in minutes. It always refuses the first one in the
//! unit `m`, which may be meant as months.
//!
//! Invariant: a statement that leaves a retention as it is is never refused here.

use std::time::Duration;

use quorate_client::{
    Client,
    admin::{Policy, PolicyOptions},
};

use super::{INFLUXDB_MIN_DURATION, fresh_map, settings, spec};
use crate::{
    Name,
    ast::{Manage, PolicyChange},
    error::Error,
    syntax::{duration::short, minutes},
};

/// Whether a statement may shorten a retention to a few minutes, although the policy has older
/// groups.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ShortRetentions {
    Allowed,
    /// For callers that cannot be asked to confirm, and that may write `12m` for twelve months.
    Refused,
}

/// The retention that these settings give a policy, in ns, if it is shorter than the present one.
pub(super) fn shorter_retention(policy: &Policy, options: &PolicyOptions) -> Option<u64> {
    // A duration of 0 keeps points forever.
    let duration = spec(&policy.name, options).duration;
    let is_shorter = duration > 0 && (policy.duration == 0 || duration < policy.duration);
    is_shorter.then_some(duration)
}

/// Checks a change of `policy`, which the statement may have named by its alias. `in_minutes` has
/// the retentions that the request writes with the unit `m`.
pub(super) async fn check(
    client: &Client,
    database: &str,
    policy: &Policy,
    change: &PolicyChange,
    short_retentions: ShortRetentions,
    in_minutes: &[Duration],
) -> Result<(), Error> {
    let Some(retention_ns) = shorter_retention(policy, &change.options) else { return Ok(()) };
    let name = Name(&policy.name);
    let database = Name(database);

    if policy.name != change.name {
        return Err(Error::statement(format!(
            "retention policy not found: {}; the default policy of {database} is {name}, and a \
             statement must use that name to shorten its retention, which deletes older points",
            change.name
        )));
    }

    let retention = Duration::from_nanos(retention_ns);
    let new_groups = change.options.shard_duration.filter(|length| !length.is_zero());
    let groups = new_groups.unwrap_or(Duration::from_nanos(policy.group_duration));
    let limit = if short_retentions == ShortRetentions::Allowed {
        return Ok(());
    } else if retention < INFLUXDB_MIN_DURATION {
        "at least 1h0m0s"
    } else if retention < groups && in_minutes.contains(&retention) {
        "greater than the shard duration"
    } else {
        return Ok(());
    };

    // Use the later of both clocks, because either may be behind, and the later one finds more
    // groups.
    let trusted_ns = client.admin().trusted_time(client.options().timeout).await;
    let now_ns = client.env().clock.wall_ns().max(trusted_ns.unwrap_or(0));
    let horizon = i128::from(now_ns) - i128::from(retention_ns);
    if policy.groups.iter().any(|group| i128::from(group.start) < horizon) {
        return Err(Error::statement(format!(
            "retention policy duration must be {limit}, because {} would delete the older points \
             of {name} ON {database}. The unit m means minutes, so write months as days, such as \
             365d. If you mean to delete them, use 'quorate rp alter' with --retention",
            short(retention)
        )));
    }
    Ok(())
}

/// Refuses a statement that gives a policy a retention under an hour in the unit `m`.
pub(super) async fn check_minutes(
    client: &Client,
    statement: &Manage,
    in_minutes: &[Duration],
) -> Result<(), Error> {
    let Some((name, options)) = settings(&statement.action) else { return Ok(()) };
    let is_doubtful = |retention: &Duration| {
        minutes::may_mean_months(*retention) && in_minutes.contains(retention)
    };
    let Some(retention) = options.retention.filter(is_doubtful) else { return Ok(()) };

    // An application repeats its statements at each start.
    let map = fresh_map(client).await?;
    let present = map.database_named(&statement.database).and_then(|own| own.policy_named(name));
    if present.is_some_and(|policy| Duration::from_nanos(policy.duration) == retention) {
        return Ok(());
    }

    let refusal = minutes::refusal(retention);
    let other_way = if present.is_some() { ", or use 'quorate rp alter' with --yes" } else { "" };
    Err(Error::statement(format!("{refusal}{other_way}")))
}
