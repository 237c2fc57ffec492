//! Checks whether the cluster can accept a *mend*, which is a `quorate rewrite` or `quorate delete
//! --where`. The checks cover the names and types, the health of the shards, and the capacity for
//! deletion records. An *obstacle* is a reason why the mend must not begin.
//!
//! Invariant: a mend begins only if no replica of its shards is known to lack data. A hint or an
//! absent owner could hold values that no read shows, but that a deletion would still cover.

use std::time::Duration;

use quorate_protocol::{
    code::Code,
    deletion::Deletion,
    id::ShardId,
    map::{ClusterMap, Field},
    point::{check_key_len, key::check_new_field},
    shell,
};

use super::{
    Error, Mend, Preview, Result,
    points::{PointSet, SeriesField, TimedValue},
    side::StorageLocation,
    stop,
};

/// The maximum number of health checks. They are repeated because a hint for a node that is up is
/// delivered within moments.
const MAX_HEALTH_CHECKS: usize = 4;
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

impl Mend<'_> {
    /// Returns the names of the policies that the job selects.
    pub(super) fn policies(&self) -> Result<Vec<String>> {
        let job = self.job();
        let map = self.client.map();
        let policies = map.database_named(&job.database).into_iter().flat_map(|own| &own.policies);
        let all: Vec<String> = policies.map(|policy| policy.name.clone()).collect();
        let Some(named) = &job.policy else { return Ok(all) };
        for name in [named, job.target_policy(named)] {
            if !all.iter().any(|known| known == name) {
                return Err(Error::new(format!("there is no policy {name:?}")).help(format!(
                    "'quorate rp ls {}' lists the policies",
                    shell::operand(&job.database)
                )));
            }
        }
        Ok(vec![named.clone()])
    }

    /// Looks up the job's field in the schema of a policy.
    pub(super) fn field_in<'m>(&self, map: &'m ClusterMap, policy: &str) -> Option<&'m Field> {
        let job = self.job();
        let (measurement, field) = job.measurement.as_ref().zip(job.field.as_ref())?;
        map.schema_named(&job.database, Some(policy))?
            .field(measurement.as_bytes(), field.as_bytes())
    }

    pub(super) async fn check_role(&self) -> Result<()> {
        if !self.choices.dry_run && !self.client.admin().definitions().await?.is_admin {
            stop!("changing stored values needs a certificate with the role admin");
        }
        Ok(())
    }

    pub(super) async fn check_cluster(&self) -> Result<()> {
        self.check_role().await?;
        if let Some(why) = self.replica_obstacle().await? {
            return Err(Error::before_any_change(&[why], false));
        }
        Ok(())
    }

    /// Returns an obstacle if a replica of an affected shard may lack values in every health check.
    pub(super) async fn replica_obstacle(&self) -> Result<Option<Error>> {
        for _ in 1..MAX_HEALTH_CHECKS {
            if self.lagging_replica().await?.is_none() {
                return Ok(None);
            }
            tokio::time::sleep(HEALTH_CHECK_INTERVAL).await;
        }
        let advice = "try again when 'quorate status' shows all replicas in sync";
        Ok(self.lagging_replica().await?.map(|why| Error::new(why).help(advice)))
    }

    /// Returns the reason why a replica of a source or target shard may lack values, if there is
    /// any.
    async fn lagging_replica(&self) -> Result<Option<String>> {
        let job = self.job();
        let members = self.client.admin().cluster_status(STATUS_TIMEOUT).await?.members;
        let map = self.map().await?;
        let policies = self.policies()?;

        let statuses = members.iter().flat_map(|(_, status)| status);
        let lacking: Vec<_> = statuses.flat_map(|status| &status.lacking).collect();

        let is_touched = |policy: &str| {
            policies.iter().any(|name| name == policy || job.target_policy(name) == policy)
        };
        let places = map.shards().filter(|place| {
            place.database.name == job.database
                && is_touched(&place.policy.name)
                && place.group.start < job.times.end
                && job.times.start < place.group.end
        });

        for shard in places.map(|place| place.shard) {
            for owner in &shard.owners {
                // Shard 0 stands for hints whose shards are not known.
                let lack = lacking.iter().find(|lack| {
                    lack.owner == *owner && [shard.id, ShardId(0)].contains(&lack.shard)
                });
                let is_up = members.iter().any(|(id, status)| id == owner && status.is_ok());

                let state = match lack {
                    _ if !is_up => "is down",
                    Some(lack) if lack.hints > 0 => "waits for hints",
                    Some(_) => "waits for a repair",
                    None => continue,
                };
                let name = map.name_of(*owner);
                return Ok(Some(format!("{name}, a replica of shard {}, {state}", shard.id)));
            }
        }
        Ok(None)
    }

    /// Adds an obstacle if the deletion records do not fit, and a note if those of the undo would
    /// not.
    pub(super) async fn check_deletion_capacity(&self, preview: &mut Preview) -> Result<()> {
        if preview.deletion_record_bytes == 0 {
            return Ok(());
        }
        let capacity = self.deletion_capacity().await?;
        let undo_weight: usize = self.state.pieces.iter().map(|piece| piece.undo_weight).sum();
        if preview.deletion_record_bytes > capacity {
            preview.obstacles.push(self.capacity_error(preview.deletion_record_bytes, capacity));
        } else if preview.deletion_record_bytes + undo_weight > capacity {
            let note = "--undo will not work, because the cluster has no capacity for the deletion \
                 records that it would need";
            preview.notes.push(note.to_owned());
        }
        Ok(())
    }

    /// Returns the free capacity for deletion records in bytes, under the limits of both the
    /// database and the cluster.
    pub(super) async fn deletion_capacity(&self) -> Result<usize> {
        let map = self.client.map();
        let mut own = Deletion::MAX_TOTAL_WEIGHT;
        let mut all = Deletion::MAX_CLUSTER_WEIGHT;
        for database in &map.databases {
            // A database that this client may not read, or that was just dropped, counts as empty.
            let used = match self.client.admin().deletion_set(database, None).await {
                Err(error)
                    if matches!(error.code(), Code::Unauthorised | Code::DatabaseNotFound) =>
                {
                    0
                }
                set => set?.shared_weight(),
            };
            all = all.saturating_sub(used);
            if database.name == self.job().database {
                own = own.saturating_sub(used);
            }
        }
        Ok(own.min(all))
    }

    pub(super) fn capacity_error(&self, needed: usize, capacity: usize) -> Error {
        Error::new(format!(
            "the deletion records need {} KiB, and {} KiB are free",
            needed.div_ceil(1024),
            capacity / 1024
        ))
        .help("select fewer values")
        .help(format!(
            "or replace the records that 'quorate deletions {}' lists by a wider deletion",
            shell::operand(&self.job().database)
        ))
    }
}

impl StorageLocation<'_> {
    /// Adds an obstacle for values whose names are not valid in line protocol.
    pub(super) fn check_names(points: &PointSet, preview: &mut Preview) {
        for (track, values) in &points.tracks {
            if let Err(why) = check_new_field(&track.measurement(), &track.field)
                .and(check_key_len(track.series.len(), track.field.len()))
            {
                let line = track.show(&values[0]);
                let why = Error::new(format!("{line} cannot be written: {why}"))
                    .help("select other values, or choose other names");
                return preview.add_obstacle("names", why);
            }
        }
    }

    /// Adds an obstacle for values whose field has another type in this policy.
    pub(super) fn check_types(self, points: &PointSet, preview: &mut Preview) {
        if let Some((line, kind)) = self.find_type_conflict(points) {
            let why = Error::new(format!(
                "{line} does not fit the target, where that field has the type {kind}"
            ))
            .help(format!("rewrite the field with --field and --as {kind}"));
            preview.add_obstacle("types", why);
        }
    }

    /// Refuses an undo if the type of a field now differs from that of its saved values.
    pub(super) fn check_old_types(self, points: &PointSet) -> Result<()> {
        if let Some((line, kind)) = self.find_type_conflict(points) {
            return Err(Error::new(format!(
                "{line} cannot be restored, because its field has the type {kind} now in policy \
                 {:?}",
                self.policy
            ))
            .help("first give the field its old type, with 'quorate rewrite' and --as"));
        }
        Ok(())
    }

    /// Returns the values whose field has another type in this policy.
    pub(super) fn with_other_types(self, points: &PointSet) -> PointSet {
        let mut conflicting = PointSet::default();
        for (track, values) in &points.tracks {
            if self.other_type(track, &values[0]).is_some() {
                conflicting.add(track.clone(), values.clone());
            }
        }
        conflicting
    }

    /// Finds a value whose field has another type in this policy. Returns the value as a line, and
    /// the name of the field's type.
    fn find_type_conflict(self, points: &PointSet) -> Option<(String, &'static str)> {
        points.tracks.iter().find_map(|(track, values)| {
            let kind = self.other_type(track, &values[0])?;
            Some((track.show(&values[0]), kind))
        })
    }

    fn other_type(self, track: &SeriesField, timed: &TimedValue) -> Option<&'static str> {
        let map = self.client.map();
        let schema = map.schema_named(self.database, Some(self.policy))?;
        let known = schema.field(&track.measurement(), &track.field)?;
        (known.kind != timed.value.field_type()).then(|| known.kind.name())
    }
}
