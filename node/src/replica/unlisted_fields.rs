//! Registers a field in a policy on behalf of a sender that knows only the database's shared list
//! of fields.
//!
//! Every client is such a sender while a policy has an inventory under way, and so are old hints
//! and rows.
//!
//! Invariant: a value is stored only once its policy lists its field, under the id that the value
//! has.

use std::sync::Arc;

use bytes::Bytes;
use quorate_protocol::{
    batch::{Column, EncodedBatch},
    change::{Change, NewField, Outcome},
    code::Code,
    id::{DatabaseId, PolicyId, ShardId},
    message::Failure,
};

use super::{
    LocalReplicas,
    check::{PartCheckOutcome, RuleViolation},
    forgotten_fields::columns_of,
};
use crate::{proposals, routing::RoutingSnapshot, shard::SeriesRows};

pub(super) const COMMAND_MS: u32 = 5_000;

impl LocalReplicas {
    /// Checks a part, after registering the fields that only its policy lacks.
    pub(super) async fn check_listed(
        &self,
        snapshot: &Arc<RoutingSnapshot>,
        batch: EncodedBatch,
    ) -> Result<PartCheckOutcome, RuleViolation> {
        let violation = match self.checker.check_part(snapshot, batch.clone()).await {
            Err(violation) if violation.code == Code::StaleMeta => violation,
            other => return other,
        };
        let shard = batch.header().part.shard;
        let decoded = batch.clone();
        let Ok(Ok(decoded)) = self.executor.run(move || decoded.decode()).await else {
            return Err(violation);
        };
        let mut columns = Vec::new();
        for measurement in &decoded.measurements {
            columns.extend(
                measurement.columns.iter().map(|column| (measurement.name.clone(), column)),
            );
        }
        self.checker.check_part(&self.list_fields(shard, columns).await?, batch).await
    }

    /// Registers the fields of rows that only their policy lacks, and returns a map that has them.
    pub(super) async fn list_fields_of(
        &self,
        shard: ShardId,
        rows: &[SeriesRows],
    ) -> Result<Arc<RoutingSnapshot>, RuleViolation> {
        self.list_fields(shard, columns_of(rows).into_values().collect()).await
    }

    /// Registers the columns that the database lists under the same id, but the shard's policy
    /// lacks. Returns a map that has them. Fails if the policy has another field of that name.
    async fn list_fields(
        &self,
        shard: ShardId,
        columns: Vec<(Bytes, &Column)>,
    ) -> Result<Arc<RoutingSnapshot>, RuleViolation> {
        let snapshot = self.cx.routing.current();
        let map = &snapshot.map;
        let own = snapshot.shard(shard).and_then(|place| map.policy_schema(place.policy));
        let Some((own, database)) = own.and_then(|own| Some((own, map.database(own.database)?)))
        else {
            return Ok(snapshot);
        };

        // The check removes the values of a retired field id, so their old type must not be
        // registered again.
        let deletions = map.deletions_of(own.database);
        let is_retired = |name: &[u8], column: &Column| {
            deletions.is_some_and(|deletions| {
                deletions.retires(own.policy, name, (column.field, &column.name[..]))
            })
        };

        let mut unlisted = Vec::new();
        for (measurement, column) in
            columns.into_iter().filter(|(name, column)| !is_retired(name, column))
        {
            let Some(first) =
                database.field(&measurement, &column.name).filter(|field| field.id == column.field)
            else {
                continue;
            };

            match own.schema().field(&measurement, &column.name) {
                None => unlisted.push(NewField {
                    measurement,
                    field: first.name.clone(),
                    kind: first.kind,
                }),
                Some(listed) if listed == first => {}
                Some(listed) => {
                    let rule = format!(
                        "field '{}' of '{}' is {} in this retention policy, and {} in another \
                         one, which this client's version cannot handle; help: upgrade the client",
                        first.name.escape_ascii(),
                        measurement.escape_ascii(),
                        listed.kind.name(),
                        first.kind.name(),
                    );
                    return Err(RuleViolation { code: Code::TypeConflict, rule });
                }
            }
        }

        let registered = self.register_fields(own.database, own.policy, unlisted).await;
        registered.map_err(|Failure { code, detail, .. }| RuleViolation { code, rule: detail })
    }

    /// Registers fields in a policy, and returns a map that has them.
    pub(crate) async fn register_fields(
        &self,
        database: DatabaseId,
        policy: PolicyId,
        wanted: Vec<NewField>,
    ) -> Result<Arc<RoutingSnapshot>, Failure> {
        let mut index = self.cx.routing.index();
        for fields in NewField::in_commands(wanted) {
            let proposed = proposals::propose(
                &self.cx,
                Change::RegisterPolicyFields { database, policy, fields },
                COMMAND_MS,
            )
            .await?;
            if let Outcome::Refused { code, detail } | Outcome::Partly { code, detail } =
                proposed.outcome
            {
                return Err(self.cx.failure(code, detail));
            }
            index = proposed.index;
        }
        self.cx.snapshot_for(index).await.map_err(|code| self.cx.failure(code, ""))
    }
}
