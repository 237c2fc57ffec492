//! Encodes the rows of a write into parts, once they are assigned to shards, and starts to send
//! each part.
//!
//! Invariants: each part is encoded once, fits into a frame, and has its share of the budget before
//! it starts. Every row ends in a started part or fails definitely. This module extends
//! [`super::WriteCoordinator`].

use bytes::Bytes;
use quorate_protocol::{
    batch::{
        self, Batch, Conversions, EncodeError, EncodedBatch, PartHeader, encode_converted_part,
    },
    code::Code,
    frame::MAX_PAYLOAD,
    id::{DatabaseId, PolicyId},
    map::{ClusterMap, Schema, SchemaCursor},
};
use quorate_transport::lane::SMALL_BYTES;

use super::{
    WriteCoordinator, covered,
    dropped_fields::DroppedNames,
    outcomes::StartedPart,
    part::{self, OutgoingPart},
    route::{RowSelection, ShardRows},
    rows::{narrow, row_ids, split},
};
use crate::{error::Explanation, shard_versions::ResendVersions};

/// The bytes of budget charged for a part's task, and for each of its requests. Without this
/// charge, small parts would use several times their budgeted memory.
const STATE_BYTES: usize = 2 << 10;

impl WriteCoordinator<'_> {
    /// Encodes and starts the parts of these shards.
    pub(super) async fn send(
        &mut self,
        map: &ClusterMap,
        database: DatabaseId,
        policy: PolicyId,
        shards: Vec<ShardRows>,
        has_conversions: bool,
    ) {
        let Some(schema) = map.database(database).map(|database| map.schema(database, policy))
        else {
            return;
        };
        let conversions = if has_conversions {
            Conversions::new(self.batch, schema)
        } else {
            Conversions::default()
        };

        for shard in shards {
            let mut version = self.version;
            let mut requirements = self.requirements;
            match &self.pending.by_shard {
                Some(ResendVersions::AtOnce(all)) => version = all.of(Some(shard.shard)),
                Some(ResendVersions::IfUncovered(all)) => {
                    requirements.least_version = all.of(Some(shard.shard));
                }
                None => {}
            }

            let pieces = narrow(self.batch, shard.selection).into_iter();
            let most = self.core.config.max_part_rows;
            let mut todo: Vec<_> =
                pieces.flat_map(|piece| split(self.batch, piece, most)).collect();
            while let Some(selection) = todo.pop() {
                let header = PartHeader {
                    batch: self.core.next_batch_id(),
                    version,
                    meta_index: map.index,
                    database,
                    policy,
                    shard: shard.shard,
                    epoch: shard.epoch,
                };
                let rows: usize = selection.iter().map(Vec::len).sum();
                let encoded = encode(
                    self.batch,
                    &conversions,
                    &header,
                    &selection,
                    schema,
                    &self.dropped_fields,
                );
                let bytes = match encoded {
                    Ok(bytes) if bytes.len() <= MAX_PAYLOAD => bytes,
                    Ok(_) | Err(EncodeError::TooLarge { .. }) if rows > 1 => {
                        let pieces = split(self.batch, selection.clone(), rows / 2);
                        if pieces.len() > 1 {
                            todo.extend(pieces);
                        } else {
                            // All rows have the same series and time, so they form one row on the
                            // wire.
                            let detail = "the rows of one series and time are together too large for one request";
                            self.fail(row_ids(&selection), Code::TooLarge, detail);
                        }
                        continue;
                    }
                    Ok(bytes) => {
                        let detail = format!("one row takes {} bytes encoded", bytes.len());
                        self.fail(row_ids(&selection), Code::TooLarge, detail);
                        continue;
                    }
                    Err(EncodeError::Empty)
                        if !self.dropped_fields.rows(self.batch, &selection).is_empty() =>
                    {
                        self.fail(row_ids(&selection), Code::Deleted, covered::explanation());
                        continue;
                    }
                    Err(error) => {
                        self.fail(row_ids(&selection), Code::TooLarge, error.to_string());
                        continue;
                    }
                };

                let state_bytes = (1 + shard.owners.len()) * STATE_BYTES;
                let Some(mut reservation) = self.reserve(bytes.len() + state_bytes).await else {
                    let detail = Explanation::with_remedy(
                        "the client's budget is full",
                        "wait or raise budget_bytes",
                    );
                    self.fail(row_ids(&selection), Code::Busy, detail);
                    continue;
                };
                if bytes.len() > SMALL_BYTES && !self.has_small_calls() {
                    reservation.bulk = Some(self.core.bulk_parts.token());
                }
                if has_conversions {
                    metrics::counter!("quorate_client_converted_values_total")
                        .increment(conversions.count(&selection));
                }

                let (from, to) = time_range(&bytes);
                let part = OutgoingPart {
                    batch: header.batch,
                    version,
                    is_ahead: self.core.versions.is_ahead(version),
                    shard: shard.shard,
                    epoch: shard.epoch,
                    meta_index: map.index,
                    owners: shard.owners.clone(),
                    bytes,
                    rows,
                    from,
                    to,
                    is_repeated: false,
                    recorder: self.recorder.part(),
                };

                let result =
                    part::start(self.core, part, requirements, reservation, self.ticket.clone());
                let shard = shard.shard;
                let dropped = self.dropped_fields.rows(self.batch, &selection);
                self.outcomes.started.push(StartedPart { shard, rows: selection, dropped, result });
            }
        }
    }
}

fn encode(
    batch: &Batch,
    conversions: &Conversions,
    header: &PartHeader,
    selection: &RowSelection,
    schema: Schema<'_>,
    drops: &DroppedNames,
) -> Result<Bytes, EncodeError> {
    let selection = batch::Selection::Rows(selection);
    let cursor = SchemaCursor::new(schema);
    encode_converted_part(batch, conversions, header, selection, &|measurement, field, kind| {
        let known = cursor.measurement(measurement)?.field(field)?;
        (known.kind == kind && !drops.has(measurement, field)).then_some(known.id)
    })
}

fn time_range(bytes: &Bytes) -> (i64, i64) {
    EncodedBatch::parse(bytes.clone())
        .map_or((i64::MIN, i64::MAX), |batch| (batch.header().min_time, batch.header().max_time))
}
