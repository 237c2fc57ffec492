//! Finds the continuous queries and subscriptions that a mend affects.
//!
//! Invariant: no backfill includes a window whose points have begun to expire, because it would replace a complete result.

use std::ops::Range;

use quorate_influxql::continuous::Query;
use quorate_protocol::{boxed, ranges::Ranges};

use super::{Mend, Result};

/// The most backfills for one query. Beyond that, they include the narrowest gaps between the affected windows.
const MOST_BACKFILLS: usize = 10;

#[derive(Debug, Default)]
pub struct Followers {
    /// The continuous queries that read the source or the target.
    pub queries: Vec<Backfill>,
    /// The subscriptions of the source's or the target's policy.
    pub subscriptions: Vec<String>,
}

/// The windows of a continuous query that can be corrected.
#[derive(Debug)]
pub struct Backfill {
    pub database: String,
    pub name: String,
    pub windows: Vec<Range<i64>>,
}

impl Mend<'_> {
    #[boxed]
    pub async fn followers(&self) -> Result<Followers> {
        let known = self.client.admin().definitions().await?;
        let (job, map, mut followers) = (self.job(), self.client.map(), Followers::default());
        let touched = Vec::from_iter(self.counts().iter().flat_map(|it| {
            let [source, target] = self.sides(&it.policy);
            [
                (source, &*it.measurement, &it.times),
                (target, job.target_measurement(&it.measurement), &it.times),
            ]
        }));
        for definition in known.queries() {
            let Ok(query) = Query::parse(&definition.text) else { continue };
            let mut windows = Ranges::default();
            for (side, measurement, times) in &touched {
                if query.reads((side.database, side.policy), measurement, side.field) {
                    windows.extend(
                        times.as_slice().iter().map(|it| query.schedule.affected(it.clone())),
                    );
                }
            }
            if !windows.is_empty() {
                windows
                    .remove(&(i64::MIN..query.first_unexpired(&map, known.now_ns.cast_signed())));
                windows.coarsen(MOST_BACKFILLS);
                let (database, name) = (query.database().to_owned(), definition.name.clone());
                followers.queries.push(Backfill {
                    database,
                    name,
                    windows: windows.as_slice().to_vec(),
                });
            }
        }
        for subscription in known.subscriptions() {
            let policy =
                map.database_named(&job.database).and_then(|it| it.policy(subscription.policy));
            if policy.is_some_and(|policy| touched.iter().any(|it| it.0.policy == policy.name)) {
                followers.subscriptions.push(subscription.name.clone());
            }
        }
        Ok(followers)
    }
}
