//! Keeps a write from bringing a dropped field back, and from being refused because of one.
//!
//! A batch refers to fields by name. So an old batch, such as one that waited in a spool on disk,
//! would register a dropped field again with its old type. Conversely, a client whose map is from
//! before the drop would refuse a write that gives the field a new type.
//!
//! Invariants: a write whose version is fixed registers no field that was dropped at or after that
//! version. It leaves the values of such a field out, stores the other values of their rows, and
//! reports those rows as covered. Rows that need no such check are sent first.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use quorate_protocol::{
    batch::Batch,
    code::Code,
    encoding::{self, EncodingError},
    id::{DatabaseId, PolicyId},
    message::ListDrops,
};
use tokio::time::Instant;

use super::{
    WriteCoordinator,
    metadata::RowsAwaitingMetadata,
    route::RowSelection,
    rows::{row_ids, with_duplicates},
    selection,
};
use crate::{
    core::cluster,
    error::{Error, FailedRows, RowId},
};

/// How long rows with a type conflict wait for a newer map.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(250);

/// The measurements and fields that were dropped at or after the version of a write. `None` stands
/// for all names.
#[derive(Debug, Default)]
pub(crate) struct DroppedNames(BTreeSet<(Option<Bytes>, Option<Bytes>)>);

impl DroppedNames {
    /// Reads the answer to [`ListDrops`] for a write to this policy. The answer has two lists: the
    /// names dropped in the whole database, and those dropped in single policies. Nodes of earlier
    /// releases send only the first list.
    fn decode(payload: &[u8], policy: PolicyId) -> Result<Self, EncodingError> {
        let (mut names, rest): (BTreeSet<_>, _) = encoding::take_from_bytes(payload)?;
        if !rest.is_empty() {
            let in_policies: Vec<(PolicyId, Bytes, Option<Bytes>)> = encoding::from_bytes(rest)?;
            let own = in_policies.into_iter().filter(|(of, ..)| *of == policy);
            names.extend(own.map(|(_, measurement, field)| (Some(measurement), field)));
        }
        Ok(Self(names))
    }

    pub(super) fn has(&self, measurement: &[u8], field: &[u8]) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let [of, name] = [measurement, field].map(|name| Some(Bytes::copy_from_slice(name)));
        let wider = [(of.clone(), name.clone()), (of, None), (None, name), (None, None)];
        wider.iter().any(|names| self.0.contains(names))
    }

    /// Returns the selected rows that have a value of a dropped field, plus the rows with the same
    /// series and time, ascending. Rows with the same series and time must fail together. If only
    /// the earlier one failed, resending it could overwrite the values of the later one.
    pub(super) fn rows(&self, batch: &Batch, selection: &RowSelection) -> Vec<RowId> {
        let mut rows = BTreeSet::new();
        for ((at, measurement), selected) in (0_u32..).zip(batch.measurements()).zip(selection) {
            let columns = measurement.columns().iter();
            let dropped = columns.filter(|column| self.has(measurement.name(), column.name()));
            // The cast is lossless, because a batch numbers its rows with `u32`.
            let is_selected = |row: &usize| selected.binary_search(&(*row as u32)).is_ok();
            let found = dropped.flat_map(|column| column.rows()).filter(is_selected);
            let found = with_duplicates(measurement, found).into_iter().filter(is_selected);
            rows.extend(found.map(|row| RowId { measurement: at, row: row as u32 }));
        }
        rows.into_iter().collect()
    }
}

impl WriteCoordinator<'_> {
    /// Routes the rows with unknown or conflicting fields again, if a dropped field may change
    /// their outcome. Returns the rows that still wait for metadata, or `None` if all have failed.
    pub(super) async fn check_drops(
        &mut self,
        database: DatabaseId,
        policy: PolicyId,
        rest: RowsAwaitingMetadata,
        conflicts: Vec<FailedRows>,
    ) -> Option<RowsAwaitingMetadata> {
        if conflicts.is_empty() && !rest.lacks_fields() {
            return Some(rest);
        }

        if !conflicts.is_empty() {
            cluster::refresh(
                self.core,
                self.halfway_deadline().min(Instant::now() + REFRESH_TIMEOUT),
            )
            .await;
        }
        let drops = match self.list_drops(database, policy).await {
            Ok(drops) if drops.0.is_empty() && conflicts.is_empty() => return Some(rest),
            drops => drops,
        };

        let mut rows = row_ids(&rest.rows);
        rows.extend(conflicts.into_iter().flat_map(|failed| failed.rows));
        match drops {
            Ok(drops) => {
                self.dropped_fields = drops;
                let map = self.core.topology.map();
                let rows = selection(self.batch, rows.iter());
                Some(self.send_known(&map, database, policy, Some(&rows)).await)
            }
            Err(error) => {
                let (code, detail) = error.into_reason();
                self.fail(rows, code, detail);
                None
            }
        }
    }

    async fn list_drops(
        &self,
        database: DatabaseId,
        policy: PolicyId,
    ) -> Result<DroppedNames, Error> {
        // A write whose version is not fixed yet will be newer than all drops.
        if !self.is_version_fixed {
            return Ok(DroppedNames::default());
        }
        let version = self.version;
        let deadline = self.requirements.deadline;
        let request = |meta_index, _| ListDrops { database, version, meta_index };
        let (_, (_, list)) = self.core.ask_until(request, Bytes::new(), deadline).await?;
        DroppedNames::decode(&list, policy)
            .map_err(|why| Error::refused(Code::Internal, why.to_string()))
    }
}
