//! Finds the fields of a policy that this node has no value of.
//!
//! Groups expire oldest first, so it is enough to remember the latest group in which each field was
//! seen. The memory grows with the fields plus the shards, and a shard is read again only after it
//! has got more rows.
//!
//! Invariant: a field counts as unused only if every write, hint, row and file that an older map
//! admitted has arrived, and every shard of the policy on this node was read completely since it
//! last got rows. If that is uncertain, the search fails.

use std::{collections::BTreeMap, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    code::Code,
    encoding,
    id::{FieldId, PolicyId, Sequence, ShardId},
    map::Policy,
    message::{Failure, FieldsSearched, SearchFields},
};
use tokio::{sync::Mutex, time::Instant};

use super::FieldGc;

/// How long the map of a fence may take to reach this node's disk.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(2);

/// The results of the searches since the start. One search runs at a time.
pub(super) type FieldSightings = Mutex<BTreeMap<PolicyId, PolicySightings>>;

/// The results for one policy.
#[derive(Debug, Default)]
pub(super) struct PolicySightings {
    /// The start of the latest group that had each field.
    fields: BTreeMap<FieldId, i64>,
    /// The shards that were read, each with the state of its arrivals before the read.
    shards: BTreeMap<ShardId, (Sequence, u64)>,
}

impl FieldGc {
    pub(crate) async fn search_fields(
        &self,
        request: SearchFields,
        payload: Bytes,
    ) -> Result<(FieldsSearched, Bytes), Failure> {
        let fields = encoding::from_bytes(&payload);
        let fields = fields.map_err(|why| self.cx.failure(Code::Malformed, why.to_string()))?;
        let unused = self.unused_here(request, fields).await?;
        Ok((FieldsSearched {}, self.cx.encoded(&unused)?))
    }

    /// Those of these fields that this node has no value of, including in the shards that it no
    /// longer owns.
    pub(super) async fn unused_here(
        &self,
        SearchFields { meta_index, policy }: SearchFields,
        mut fields: Vec<FieldId>,
    ) -> Result<Vec<FieldId>, Failure> {
        // Wait until the map with the marks is on disk, so that they still apply after a restart.
        let stored = self.cx.meta.wait_for(meta_index, Instant::now() + CATCH_UP_TIMEOUT).await;
        stored.map_err(|error| self.cx.meta_failure(&error))?;
        self.repairs.fence(meta_index).await?;
        self.replicas.passed_on.pass(meta_index, || self.cx.routing.index()).await;

        let mut sightings = self.sightings.lock().await;
        let snapshot = self.cx.routing.current();
        let policies: BTreeMap<_, _> =
            snapshot.map.policies().map(|policy| (policy.id, policy)).collect();
        sightings.retain(|id, _| policies.contains_key(id));
        let Some(&policy) = policies.get(&policy) else { return Ok(Vec::new()) };

        // Forget the fields whose latest group has expired, and the shards that are gone.
        let seen = sightings.entry(policy.id).or_default();
        seen.fields
            .retain(|_, start| policy.groups.first().is_some_and(|group| group.start <= *start));
        seen.shards.retain(|shard, _| snapshot.shard(*shard).is_some());

        // Read the newest groups first, and skip the shards that have got no rows since they were
        // read.
        fields.retain(|field| !seen.fields.contains_key(field));
        self.check_complete(policy)?;
        for group in policy.groups.iter().rev() {
            for shard in &group.shards {
                if fields.is_empty() {
                    return Ok(fields);
                }
                let Some(arrivals) = self.replicas.shards.arrivals(shard.id) else { continue };
                if seen.shards.get(&shard.id) == Some(&arrivals) {
                    continue;
                }

                let stored = self.replicas.shards.stored_fields(shard.id).await;
                let stored = stored.map_err(|error| self.replicas.shard_failure(&error))?;
                self.check_sound(shard.id)?;
                fields.retain(|field| !stored.contains(field));
                for field in stored {
                    let latest = seen.fields.entry(field).or_insert(group.start);
                    *latest = group.start.max(*latest);
                }
                seen.shards.insert(shard.id, arrivals);
            }
        }
        Ok(fields)
    }

    /// Fails if this node may have, or should have, values of a policy that a search of its shards
    /// would not show.
    fn check_complete(&self, policy: &Policy) -> Result<(), Failure> {
        // After a failed sync, a refused write may still appear at the next start.
        let journal = self.replicas.journal.poison().check();
        journal.map_err(|why| self.cx.failure(Code::Poisoned, why.to_string()))?;
        let shards = || policy.groups.iter().flat_map(|group| &group.shards).map(|shard| shard.id);
        for target in self.handoff.targets() {
            let (bytes, hinted) = self.handoff.remaining(target);
            if bytes > 0
                && hinted.is_none_or(|hinted| shards().any(|shard| hinted.contains(&shard)))
            {
                let detail = format!("hints for node {} are pending", self.cx.name_of(target));
                return Err(self.cx.failure(Code::NotReady, detail));
            }
        }
        shards().try_for_each(|shard| self.check_sound(shard))
    }

    /// Fails for a damaged shard, because a backup keeps its earlier files of a lost shard, and
    /// those need their fields.
    fn check_sound(&self, shard: ShardId) -> Result<(), Failure> {
        if self.replicas.shards.is_impaired(shard)
            || self.repairs.has_damage(shard, i64::MIN, i64::MAX)
        {
            return Err(self.cx.failure(Code::NotReady, format!("shard {shard} needs a repair")));
        }
        Ok(())
    }
}
