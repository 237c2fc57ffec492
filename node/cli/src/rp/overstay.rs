//! Tells by how much the points of long groups outlive a retention.
//!
//! Invariant: a date allows for the points that a group holds. If those are not known, it is that
//! of the group's present end.

use std::{ops::Range, sync::Arc, time::Duration};

use quorate_client::{Client, Error, Query, read::Condition};
use quorate_protocol::{
    future_points::{Finder, FuturePoints},
    growth::{WEEK, allowed_end, most_weeks},
    map::Policy,
    point::key::SeriesName,
    shell,
};

use crate::{table::counted, tell_with_help, time::format_time};

/// How long the nodes may take to find the points after the wanted end of a group.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
const SECOND_NS: i64 = 1_000_000_000;

/// Says so if the groups of a policy may grow, and then keep points for longer than InfluxDB would.
pub(crate) async fn tell_of_growth(client: &Client, database: &str, name: &str) {
    let map = client.map();
    let Ok(policy) = super::policy(&map, database, Some(name)) else { return };
    let weeks = most_weeks(policy);
    if policy.duration > 0 && weeks > 1 && super::grows(policy, &client.admin().growth().await) {
        tell_with_help(
            &format!(
                "note: small shard groups grow and expire whole, so points may outlive the \
                 retention by up to {weeks} weeks"
            ),
            &[&format!(
                "'quorate rp alter {}' limits that to one week for new points, as in InfluxDB",
                shell::arguments(&[database, name], "--shard-duration 7d")
            )],
        );
    }
}

/// Gives the groups of a policy the ends that the nodes will give them. The result names those that
/// cannot end as they should.
pub(super) async fn end_groups(
    client: &Client,
    database: &str,
    policy: &mut Policy,
    grows: bool,
    now: i64,
) -> String {
    let settings = policy.without_groups();
    let mut said = String::new();
    let client = client.with_read_timeout(READ_TIMEOUT);
    let mut is_any_cut = false;

    for group in &mut policy.groups {
        let id = group.id;
        let wanted = allowed_end(&settings, grows, group, now);
        if wanted == group.end {
            continue;
        }

        let Ok(points) = last_points(&client, database, &settings.name, wanted..group.end).await
        else {
            said += &format!("; group {id} may end sooner once its replicas answer");
            continue;
        };

        let end = points.as_ref().map_or(wanted, |points| points.times.end() + 1);
        Arc::make_mut(group).end = end;
        is_any_cut = true;
        if let Some(points) = points {
            said += &format!(
                "; group {id} has {}, so its points, also new ones, stay until {}; \
                 if that data is a mistake, {} lets the group end sooner",
                points.describe(format_time),
                format_time(whole_seconds(end.saturating_add_unsigned(settings.duration))),
                points.deletion(database, &settings.name, format_time),
            );
        }
    }

    let up = client.admin().connected_nodes();
    if let Some(down) =
        client.map().active_nodes().find(|node| is_any_cut && !up.contains(&node.id))
    {
        said +=
            &format!("; groups end early only when all nodes are up, so check node {}", down.name);
    }
    said
}

/// The last points within a range, if it has any.
async fn last_points(
    client: &Client,
    database: &str,
    policy: &str,
    times: Range<i64>,
) -> Result<Option<FuturePoints>, Error> {
    let find = async |query: Query| {
        let mut finder = Finder::default();
        let mut series = client.query(query).await?;
        while let Some((key, rows)) = series.next().await.transpose()? {
            finder.add(&key, &rows.times);
        }
        Ok::<_, Error>(finder.finish())
    };

    let all = Query {
        policy: Some(policy.to_owned()),
        from: times.start,
        to: times.end,
        ..Query::all(database)
    };

    // One row of each series shows which series is worth reading whole.
    let last_rows = Query { newest_first: true, limit_per_series: Some(1), ..all.clone() };
    let Some(latest) = find(last_rows).await? else {
        return Ok(None);
    };

    let name = SeriesName::parse(&latest.series);
    let tags = name.tags.iter().map(|(key, value)| Condition::tag(key, value));
    let condition = tags.reduce(Condition::and);
    find(Query { measurement: Some(name.measurement.into()), condition, ..all }).await
}

/// If a group keeps points for longer than a weekly one would, this says until when, and how to
/// remove them sooner.
pub(super) fn describe(database: &str, policy: &Policy, now: i64) -> String {
    let horizon = now.saturating_sub_unsigned(policy.duration);
    let lasting = || policy.groups.iter().filter(|group| group.end > horizon);
    let longest = lasting().map(|group| group.end.abs_diff(group.start)).max().unwrap_or(0);
    let Some(oldest) = lasting().next().filter(|_| longest > WEEK) else { return String::new() };
    let days = longest.div_ceil(WEEK / 7);
    let until = format_time(whole_seconds(oldest.end.saturating_add_unsigned(policy.duration)));
    let to = format_time(whole_seconds(horizon));
    let days = counted(days, "day");
    let options = format!("{} --to {to}", shell::option("--rp", &policy.name));
    format!(
        "; shard groups of several weeks expire whole, so points stay up to {days} longer, and \
         the oldest until {until}; 'quorate delete {}' removes those beyond the retention now",
        shell::arguments(&[database], &options)
    )
}

/// Rounds a time down, which keeps its text short.
const fn whole_seconds(time: i64) -> i64 {
    time.saturating_sub(time.rem_euclid(SECOND_NS))
}
