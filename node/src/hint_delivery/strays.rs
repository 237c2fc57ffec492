//! Rescues hints whose points lie after the end of their shard group. That happens if the group was
//! ended early while the node that held the hints was unreachable.
//!
//! Invariant: such a hint is removed only once its rows are stored at quorum with their version, in
//! the groups that now cover their times. Otherwise it goes to quarantine, like any hint that is
//! refused permanently.

use quorate_protocol::{batch::EncodedBatch, code::Code, id::Sequence, map::ClusterMap};

use super::HintDeliveries;
use crate::{
    handoff::{DiscardReason, HintRecord, QuarantineReason, Terminal},
    members::rewrite_lost_shards::{Writer, WriterError},
    shard::SeriesRows,
};

/// Writes the rows of the records that were refused with `OutOfGroup` again, as new writes, and
/// updates their outcomes in `ends`.
pub(super) async fn save(
    deliveries: &HintDeliveries,
    records: &[HintRecord],
    ends: &mut [(Sequence, Terminal)],
) {
    let refused = Terminal::Quarantined(QuarantineReason::Refused(Code::OutOfGroup.number()));
    if ends.iter().all(|(_, end)| *end != refused) {
        return;
    }

    let saved = async {
        let client = deliveries.membership.connect_writer().await?;
        let map = deliveries.cx.meta.map();
        let mut result = Ok(());
        for (sequence, end) in ends.iter_mut().filter(|(_, end)| *end == refused) {
            let Some(record) = records.iter().find(|record| record.sequence == *sequence) else {
                continue;
            };
            match write(deliveries, &*client, &map, record).await {
                Ok(()) => *end = Terminal::Discarded(DiscardReason::Retargeted),
                Err(error) => result = Err(error),
            }
        }
        client.close().await;
        result
    };

    if let Err(error) = saved.await {
        tracing::warn!(
            %error,
            "cannot rewrite hints whose points lie after the end of their shard group; they go \
             to quarantine"
        );
    }
}

/// Writes the rows of one hint through `client`, into the groups that now cover their times.
async fn write(
    deliveries: &HintDeliveries,
    client: &dyn Writer,
    map: &ClusterMap,
    record: &HintRecord,
) -> Result<(), WriterError> {
    let batch = EncodedBatch::parse(record.bytes.clone())?;
    // The start of a group never changes, so a hint before it was never valid.
    let place =
        map.shard(record.shard).filter(|place| place.group.start <= batch.header().min_time);
    let place = place.ok_or("a hint does not match the shard that it is addressed to")?;
    let rows = batch.decode()?.into_rows().map(|(key, _, rows)| SeriesRows { key, rows }).collect();
    deliveries.membership.write_again(client, map, &place, rows).await
}
