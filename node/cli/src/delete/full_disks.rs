//! Warns after a deletion that a full disk may keep it from freeing space.
//!
//! Invariant: the check never fails a command, and delays it by [`SURVEY_TIMEOUT`] at most.

use std::time::Duration;

use quorate_client::Client;
use tokio::time::timeout;

use crate::tell_with_help;

const SURVEY_TIMEOUT: Duration = Duration::from_secs(1);

/// Prints the warning if a node reports a full disk.
pub(crate) async fn warn(client: &Client) {
    // A silent member is waited for twice, because a second node is asked about it.
    let survey = client.admin().cluster_status(SURVEY_TIMEOUT / 4);
    let Ok(Ok(report)) = timeout(SURVEY_TIMEOUT, survey).await else { return };
    let mut full = Vec::new();
    for (node, member) in report.members {
        let notices = member.map(|member| member.notices).unwrap_or_default();
        if notices.iter().any(|notice| notice.kind == "disk_full") {
            full.push(client.map().name_of(node));
        }
    }
    if !full.is_empty() {
        tell_with_help(
            &format!(
                "warning: the disk is full on {}, so shards that keep some points may not shrink \
                 yet",
                full.join(", ")
            ),
            &[
                "'quorate status' names the shards that wait",
                "'quorate rp delete-group DB GROUP' deletes all points of a shard group and needs \
                 no free space",
                "'quorate rp groups DB' lists the shard groups",
            ],
        );
    }
}
