//! Gives each policy of a database its own list of fields once the database has several policies,
//! and takes an *inventory* of the fields that each policy stores.
//!
//! An inventory has two steps. Each member first waits until the writes and hints from before the
//! inventory are gone, and then searches its shards. Any field that a member accepts meanwhile is
//! registered by [`crate::replica`].
//!
//! Invariant: no member searches before all members have finished the first step, so no hint can
//! bring an unlisted field into a searched shard.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use quorate_protocol::{
    change::{Change, NewField},
    id::{DatabaseId, Epoch, FieldId, ShardId},
    map::{ClusterMap, FieldInventory, PolicySchema},
    message::{Failure, Notice, RaftRole},
    restore::Unfinished,
};
use tokio::time::sleep;

use crate::{
    context::NodeContext,
    handoff::Handoff,
    notice::notice,
    repair::{RepairService, rebuild::propose},
    replica::LocalReplicas,
};

/// The pause between two checks while there is work.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long an inventory may take before it causes a notice, in ns.
const NOTICE_AFTER_NS: u64 = 300_000_000_000;

/// The fields that were found in shards. A shard is searched again if its owners have changed.
type StoredFields = BTreeMap<(ShardId, Epoch), BTreeSet<FieldId>>;

/// The handles that the inventory of fields uses.
pub(crate) struct InventoryService {
    cx: Arc<NodeContext>,
    replicas: Arc<LocalReplicas>,
    repairs: Arc<RepairService>,
    handoff: Arc<Handoff>,
}

/// Runs for as long as the node does.
pub(crate) async fn run(schemas: Arc<InventoryService>) {
    let mut maps = schemas.cx.meta.watch();
    let mut found = StoredFields::new();
    loop {
        let map = Arc::clone(&maps.borrow_and_update());
        if unseparated(&map).next().is_none() && inventories(&map).next().is_none() {
            found.clear();
            if maps.changed().await.is_err() {
                return;
            }
            continue;
        }
        if let Err(failure) = schemas.advance(&map, &mut found).await {
            tracing::debug!(
                why = failure.detail,
                "cannot yet give a retention policy its own list of fields"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// The databases that have several policies, of which some lack their own list.
fn unseparated(map: &ClusterMap) -> impl Iterator<Item = DatabaseId> {
    let several = map
        .databases
        .iter()
        .filter(|database| database.policies.len() > 1 && Unfinished::of(database).is_none());
    several
        .filter(|database| {
            database.policies.iter().any(|policy| map.policy_schema(policy.id).is_none())
        })
        .map(|database| database.id)
}

fn inventories(map: &ClusterMap) -> impl Iterator<Item = (&PolicySchema, &FieldInventory)> {
    map.schemas.iter().filter_map(|schema| Some((&**schema, schema.inventory.as_ref()?)))
}

impl InventoryService {
    pub(crate) fn new(
        replicas: &Arc<LocalReplicas>,
        repairs: Arc<RepairService>,
        handoff: Arc<Handoff>,
    ) -> Self {
        Self { cx: Arc::clone(&replicas.cx), replicas: Arc::clone(replicas), repairs, handoff }
    }

    /// Takes the next steps: the leader separates the lists, and this node does its part of each
    /// inventory. A member is *settled* after the first step of an inventory.
    async fn advance(&self, map: &ClusterMap, found: &mut StoredFields) -> Result<(), Failure> {
        let cx = &self.cx;
        let node = self.cx.node;
        if cx.meta.role() == RaftRole::Leader {
            let databases: Vec<_> = unseparated(map).collect();
            for database in databases {
                propose(cx, Change::SeparateSchemas { database }).await?;
            }
        }

        let under_way: Vec<_> = inventories(map).filter(|_| !cx.has_left(node)).collect();
        for (schema, inventory) in under_way {
            let policy = schema.policy;
            let epochs = map.searched_epochs(schema.policy, inventory);
            let has_searched = |node| inventory.searched.contains(&(node, epochs));
            // If the last missing member has left, another report must end the inventory.
            let is_due =
                !has_searched(node) || map.active_nodes().all(|member| has_searched(member.id));
            if !inventory.settled.contains(&node) {
                self.repairs.fence(inventory.index).await?;
                if self.handoff.all_pending() == 0 {
                    propose(cx, Change::ReportInventory { node, policy, searched: None }).await?;
                }
            } else if is_due
                && map.active_nodes().all(|member| inventory.settled.contains(&member.id))
            {
                self.register_stored(map, schema, inventory, found).await?;
                propose(cx, Change::ReportInventory { node, policy, searched: Some(epochs) })
                    .await?;
            }
        }
        Ok(())
    }

    /// Searches this node's shards of a policy, also those that it no longer owns, and registers
    /// their fields.
    async fn register_stored(
        &self,
        map: &ClusterMap,
        schema: &PolicySchema,
        inventory: &FieldInventory,
        found: &mut StoredFields,
    ) -> Result<(), Failure> {
        let held = BTreeSet::from_iter(self.replicas.shards.shards());
        let mut stored = BTreeSet::new();
        let older = map.shards().filter(|place| {
            place.policy.id == schema.policy && place.group.id < inventory.next_group
        });
        let older: Vec<_> = older.map(|place| (place.shard.id, place.shard.epoch)).collect();
        for key in older.into_iter().filter(|(shard, _)| held.contains(shard)) {
            if let Entry::Vacant(entry) = found.entry(key) {
                let fields = self.replicas.shards.stored_fields(key.0).await;
                entry.insert(fields.map_err(|error| self.replicas.shard_failure(&error))?);
            }
            stored.extend(found.get(&key).into_iter().flatten().copied());
        }

        // The search may have taken long, and a field that was dropped meanwhile must not return.
        let map = self.cx.meta.map();
        let Some(database) = map.database(schema.database) else { return Ok(()) };
        let Some(own) = map.policy_schema(schema.policy) else { return Ok(()) };
        let unlisted = database.schema().fields().filter(|(measurement, field)| {
            stored.contains(&field.id) && own.schema().field(measurement, &field.name).is_none()
        });
        let fields = unlisted.map(|(name, field)| NewField {
            measurement: name.clone(),
            field: field.name.clone(),
            kind: field.kind,
        });
        let fields: Vec<_> = fields.collect();
        self.replicas.register_fields(schema.database, schema.policy, fields).await.map(drop)
    }

    /// Reports an inventory that takes long, with the member that it waits for. Only the leader
    /// reports it, so that the notice appears once.
    pub(crate) fn inventory_notice(&self) -> Option<Notice> {
        let map = self.cx.meta.map();
        let now = self.cx.clocks.now();
        let (schema, inventory) = inventories(&map)
            .find(|(_, inventory)| now.saturating_sub(inventory.at_ns) > NOTICE_AFTER_NS)?;
        let epochs = map.searched_epochs(schema.policy, inventory);
        let unsettled = map.active_nodes().find(|node| !inventory.settled.contains(&node.id));
        let waits = match unsettled {
            Some(node) => format!(
                "node {} to run and to deliver its hints; 'quorate hints ls' shows them",
                node.name
            ),
            None => {
                let node = map
                    .active_nodes()
                    .find(|node| !inventory.searched.contains(&(node.id, epochs)))?;
                format!("node {} to read its shards once; start it if it is down", node.name)
            }
        };
        let name = &map.database(schema.database)?.name;
        let detail = format!(
            "the policies of database {name:?} still share their fields and types. Separating them waits for {waits}"
        );
        (self.cx.meta.role() == RaftRole::Leader).then(|| notice("field_inventory", false, detail))
    }
}
