//! Writing: batches, points, and the receipts that say where they are stored.
//!
//! [`Client::write`] writes a [`Batch`] and returns a [`Receipt`]. [`Client::write_lines`] takes
//! line protocol. Small calls of many tasks share their requests and syncs. A
//! [`Writer`](crate::Writer) takes single points without making you wait for each.
//!
//! A batch is filled with [points](Point), with lines ([`line::parse_into`]), or through a
//! [`Layout`]. A layout is the fastest way, because its names and series are validated only once:
//!
//! ```
//! use quorate_client::write::{Batch, Layout};
//!
//! # fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let cpu = Layout::builder("cpu").float("usage").integer("procs").build()?;
//! let host = cpu.series(&[("host", "a"), ("region", "eu")])?;
//!
//! let mut batch = Batch::new();
//! batch.fill(&cpu).push(&host, 1_700_000_000_000_000_000, (12.5, 311_i64))?;
//! // After `client.write("metrics", &batch, &options).await`, the batch takes the next rows.
//! batch.clear_rows();
//! batch.fill(&cpu).push_series(&host, &[10, 20], &[&[12.5, 13.0], &[311_i64, 312]])?;
//! assert_eq!(batch.rows(), 2);
//! # Ok(())
//! # }
//! ```
//!
//! [`Client::write`]: crate::Client::write
//! [`Client::write_lines`]: crate::Client::write_lines

// Reading order: `call` runs one write. `route` splits its batch by shard, `encode` makes the
// parts, `quorum` decides how a part reaches its owners, and `part` carries that out. `converged`
// follows the copies afterwards, and `resend` sends the failed rows again. `covered` and
// `dropped_fields` handle the rows that meet a deletion, and `refused` resends the valid rows of a
// part that nodes refuse.
// `new_fields` chooses the fields to register, and `metadata` creates them and the shard groups.
// `shared` combines the first attempts of concurrent small calls.

mod backpressure;
mod budget;
mod call;
mod conflict;
mod converged;
mod covered;
mod dropped_fields;
mod encode;
pub(crate) mod lines;
mod metadata;
mod new_fields;
mod outcomes;
mod part;
mod quorum;
mod refused;
mod report;
mod resend;
mod retry;
pub(crate) mod route;
mod rows;
mod sent;
mod shared;
pub(crate) mod target;

#[doc(inline)]
pub use quorate_protocol::{
    batch::{Batch, Cell, CellSlice, Cells, Filler, Layout, LayoutBuilder, Series},
    id::Version,
    line,
    point::{Point, PointBuilder, Value, time::unix_ns},
};

use self::call::WriteCoordinator;
pub(crate) use self::{
    call::{WhenBudgetFull, interrupted, write},
    converged::{converged, live_replicas},
    resend::resend,
    rows::selection,
    sent::send,
    shared::SharedWrites,
};
#[doc(hidden)]
pub use self::{
    conflict::TypeConflict,
    shared::{MAX_CALL_BYTES, MAX_CALL_ROWS},
};
pub use self::{
    lines::{LineOptions, LinesReceipt},
    sent::Sent,
};
#[doc(inline)]
pub use crate::{
    history::{HistoryEntry, Step, WriteHistory},
    receipt::{CopyState, Dropped, OwnerCopy, PartReceipt, Receipt},
    to_point::{PointTime, Untimed},
};
