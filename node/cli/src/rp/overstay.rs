//! Tells by how much the points of long groups outlive a retention.
//!
//! Invariant: a date allows for the points that a group holds. If those are not known, it is that of the group's present end.

use std::{ops::Range, sync::Arc, time::Duration};

use quorate_client::{Client, Query};
use quorate_protocol::{
    growth::{WEEK, allowed_end, most_weeks},
    map::Policy,
    name::shell_word,
};

use crate::{table::counted, tell, time::format_time};

/// How long the nodes may take to find the points after the wanted end of a group.
const ANSWER: Duration = Duration::from_secs(10);
const SECOND: i64 = 1_000_000_000;

/// Says so if the groups of a policy may grow, and then keep points for longer than InfluxDB would.
pub(crate) async fn tell_of_growth(client: &Client, database: &str, name: &str) {
    let map = client.map();
    let Ok(policy) = super::policy(&map, database, Some(name)) else { return };
    let weeks = most_weeks(policy);
    if policy.duration > 0 && weeks > 1 && super::grows(policy, &client.admin().growth().await) {
        tell(&format!(
            "note: small shard groups grow and expire whole, so points may outlive the retention by up to {weeks} weeks; \
             'quorate rp alter {} {} --shard-duration 7d' limits that to one week for new points, as in InfluxDB",
            shell_word(database),
            shell_word(name)
        ));
    }
}

/// Gives the groups of a policy the ends that the nodes will give them. The result names those that cannot end as they should.
pub(super) async fn end_groups(
    client: &Client,
    database: &str,
    policy: &mut Policy,
    grows: bool,
    now: i64,
) -> String {
    let (settings, mut said) = (policy.without_groups(), String::new());
    let (client, mut is_any_cut) = (client.with_read_timeout(ANSWER), false);
    for group in &mut policy.groups {
        let (id, wanted) = (group.id, allowed_end(&settings, grows, group, now));
        if wanted == group.end {
            continue;
        }
        let Some(points) =
            points_within(&client, database, &settings.name, wanted..group.end).await
        else {
            said += &format!("; group {id} may end sooner once its owners answer");
            continue;
        };
        Arc::make_mut(group).end = points.end.max(wanted);
        is_any_cut = true;
        if !points.is_empty() {
            said += &format!(
                "; group {id} cannot end before its point at {}, so its points, also new ones, stay until {}, unless \
                 'quorate delete {} --rp {} --from {} --to {}' frees it",
                format_time(points.end - 1),
                format_time(whole_seconds(points.end.saturating_add_unsigned(settings.duration))),
                shell_word(database),
                shell_word(&settings.name),
                format_time(points.start),
                format_time(whole_seconds(points.end - 1).saturating_add(SECOND)),
            );
        }
    }
    let up = client.admin().connected_nodes();
    if let Some(down) = client.map().active_nodes().find(|it| is_any_cut && !up.contains(&it.id)) {
        said +=
            &format!("; groups end early only when all nodes are up, so check node {}", down.name);
    }
    said
}

/// The part of a range that has points, or `None` if it cannot be read.
async fn points_within(
    client: &Client,
    database: &str,
    policy: &str,
    times: Range<i64>,
) -> Option<Range<i64>> {
    let query = || Query::builder(database).policy(policy).range(times.clone()).limit_per_series(1);
    let mut found = times.end..times.start;
    for query in [query(), query().newest_first()] {
        let mut series = client.query(query.build().ok()?).await.ok()?;
        while let Some(item) = series.next().await {
            if let Some((first, last)) = item.ok()?.1.time_range() {
                found = found.start.min(first)..found.end.max(last + 1);
            }
        }
    }
    Some(found)
}

/// If a group keeps points for longer than a weekly one would, this says until when, and how to remove them sooner.
pub(super) fn describe(database: &str, policy: &Policy, now: i64) -> String {
    let horizon = now.saturating_sub_unsigned(policy.duration);
    let lasting = || policy.groups.iter().filter(|group| group.end > horizon);
    let longest = lasting().map(|group| group.end.abs_diff(group.start)).max().unwrap_or(0);
    let Some(oldest) = lasting().next().filter(|_| longest > WEEK) else { return String::new() };
    let days = longest.div_ceil(WEEK / 7);
    let until = format_time(whole_seconds(oldest.end.saturating_add_unsigned(policy.duration)));
    let (to, days) = (format_time(whole_seconds(horizon)), counted(days, "day"));
    format!(
        "; grown groups expire whole, so points stay up to {days} longer, and the oldest until {until}; \
         'quorate delete {} --rp {} --to {to}' removes those beyond the retention now",
        shell_word(database),
        shell_word(&policy.name)
    )
}

/// Rounds a time down, which keeps its text short.
const fn whole_seconds(time: i64) -> i64 {
    time.saturating_sub(time.rem_euclid(SECOND))
}
