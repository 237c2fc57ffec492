//! Asks whether the cluster can take a mend: its names and types, the health of its shards, and the room for records.
//!
//! Invariant: a mend begins only if no copy of its shards is known to lack anything. A hint or an absent owner could hold values
//! that no read shows, and that a deletion would cover all the same.

use std::time::Duration;

use quorate_protocol::{
    code::Code,
    deletion::Deletion,
    id::ShardId,
    map::{ClusterMap, Field},
    name::shell_word,
    point::{check_key_len, key::check_new_field},
};

use super::{
    Mend, Result,
    points::{Points, Side},
    stop,
};

/// How often the cluster is asked, because a hint for a node that is up is delivered in a moment.
const LOOKS: usize = 4;
const PAUSE: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(3);

impl Mend<'_> {
    /// The source and the target of the values of a policy.
    pub(super) fn sides<'s>(&'s self, policy: &'s str) -> [Side<'s>; 2] {
        let job = self.job();
        let source = Side {
            client: self.client,
            database: &job.database,
            policy,
            field: job.field.as_deref(),
        };
        [source, Side { policy: job.target_policy(policy), field: job.target_field(), ..source }]
    }

    /// The selected policies.
    pub(super) fn policies(&self) -> Result<Vec<String>> {
        let (job, map) = (self.job(), self.client.map());
        let all = map.database_named(&job.database).into_iter().flat_map(|it| &it.policies);
        let all = Vec::from_iter(all.map(|it| it.name.clone()));
        let Some(named) = &job.policy else { return Ok(all) };
        for name in [named, job.target_policy(named)] {
            if !all.iter().any(|it| it == name) {
                stop!(
                    "there is no policy {name:?}; 'quorate rp ls {}' lists the policies",
                    shell_word(&job.database)
                );
            }
        }
        Ok(vec![named.clone()])
    }

    /// The selected field in a policy.
    pub(super) fn field_in<'m>(&self, map: &'m ClusterMap, policy: &str) -> Option<&'m Field> {
        let job = self.job();
        let (measurement, field) = job.measurement.as_ref().zip(job.field.as_ref())?;
        map.schema_named(&job.database, Some(policy))?
            .field(measurement.as_bytes(), field.as_bytes())
    }

    pub(super) async fn check_cluster(&self) -> Result<()> {
        if !self.choices.dry_run && !self.client.admin().definitions().await?.is_admin {
            stop!("mending data needs a certificate with the role admin");
        }
        for look in 1.. {
            match self.ailment().await? {
                None => break,
                Some(why) if look == LOOKS => stop!(
                    "stopped before any change, because {why}; try again when 'quorate status' shows all copies as sound"
                ),
                Some(_) => tokio::time::sleep(PAUSE).await,
            }
        }
        Ok(())
    }

    /// Why a shard of the source or the target may lack values.
    async fn ailment(&self) -> Result<Option<String>> {
        let members = self.client.admin().cluster_status(STATUS_TIMEOUT).await?.members;
        let (job, map, policies) = (self.job(), self.map().await?, self.policies()?);
        let lacking =
            Vec::from_iter(members.iter().flat_map(|it| &it.1).flat_map(|it| &it.lacking));
        let places = map.shards().filter(|it| {
            it.database.name == job.database
                && policies
                    .iter()
                    .any(|name| [name, job.target_policy(name)].contains(&&*it.policy.name))
                && it.group.start < job.times.end
                && job.times.start < it.group.end
        });
        for shard in places.map(|it| it.shard) {
            for owner in &shard.owners {
                // Shard 0 stands for hints whose shards are not known.
                let lack = lacking
                    .iter()
                    .find(|it| it.owner == *owner && [shard.id, ShardId(0)].contains(&it.shard));
                let state = match lack {
                    _ if !members.iter().any(|it| it.0 == *owner && it.1.is_ok()) => "is down",
                    Some(lack) if lack.hints > 0 => "waits for hints",
                    Some(_) => "waits for a repair",
                    None => continue,
                };
                return Ok(Some(format!(
                    "{}, an owner of shard {}, {state}",
                    map.name_of(*owner),
                    shard.id
                )));
            }
        }
        Ok(None)
    }

    /// The weight of the deletion records that the database can still get.
    pub(super) async fn room(&self) -> Result<usize> {
        let (map, mut own, mut all) =
            (self.client.map(), Deletion::MAX_TOTAL_WEIGHT, Deletion::MAX_CLUSTER_WEIGHT);
        for database in &map.databases {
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

    pub(super) fn no_room(&self, needed: usize, room: usize) -> String {
        format!(
            "the deletion records need {} KiB, and {} KiB are free; select fewer values, or replace the records that \
             'quorate deletions {}' lists by a wider deletion",
            needed.div_ceil(1024),
            room / 1024,
            shell_word(&self.job().database)
        )
    }
}

impl Side<'_> {
    /// Refuses values whose names no line can have, and `with_types` also those whose field has another type.
    pub(super) fn check_writable(self, points: &Points, with_types: bool) -> Result<()> {
        let map = self.client.map();
        let schema = map.schema_named(self.database, Some(self.policy)).filter(|_| with_types);
        for (track, values) in &points.0 {
            let (measurement, line) = (track.measurement(), || track.show(&values[0]));
            if let Err(why) = check_new_field(&measurement, &track.field)
                .and(check_key_len(track.series.len(), track.field.len()))
            {
                stop!(
                    "{} cannot be written: {why}; select other values, or choose other names",
                    line()
                );
            }
            if let Some(known) = schema.and_then(|it| it.field(&measurement, &track.field))
                && known.kind != values[0].1.field_type()
            {
                let kind = known.kind.name();
                stop!(
                    "{} does not fit the target, where that field has the type {kind}; rewrite it with --field and --as {kind}",
                    line()
                );
            }
        }
        Ok(())
    }
}
