//! Batches: many points in columnar form.
//!
//! An application or the parser of line protocol fills a [`Batch`]. The rows that belong to one
//! shard are a *part*, which [`encode_part`] encodes once. The same bytes go over the network, into
//! the journal and into hint queues. [`EncodedBatch`] reads them.
//!
//! Invariants: an encoded part is self-contained and has a checksum. A part that
//! [`EncodedBatch::decode`] accepts follows all rules of the format in `SPEC.md`.

#[macro_use]
mod values;
mod builder;
mod checkpoint;
pub mod codec;
mod column;
mod convert;
mod decode;
mod encode;
mod fill;
mod hashes;
mod header;
mod intern;
mod layout;
mod measurement;
mod misses;
mod presence;
mod series;
mod store;

pub use builder::Batch;
#[doc(hidden)]
pub use checkpoint::SeriesCheckpoint;
pub use column::Column;
#[doc(hidden)]
pub use convert::Conversions;
#[doc(hidden)]
pub use decode::BlockIndex;
pub use decode::{
    DecodedBatch, DecodedMeasurement, DecodedSeries, EncodedBatch, EncodedColumn,
    EncodedMeasurement, EncodedSeries, Excerpt, Home, KnownSeries, LazyMeasurement, PartError,
    Sample, SampledField, Samples, SeriesTags,
};
#[doc(hidden)]
pub use encode::encode_converted_part;
pub use encode::{EncodeError, FieldIds, Selection, encode_part};
pub use fill::{Cell, CellSlice, Cells, FillError, Filler};
pub use header::{BatchHeader, DecodeError, HEADER_LEN, PartHeader};
pub use intern::Interner;
pub(crate) use intern::same;
pub use layout::{Layout, LayoutBuilder, Series};
pub use measurement::{ColumnRef, FieldColumn, MeasurementBuilder, RowRef, SeriesRef};
pub use presence::Presence;
pub use values::Values;

/// The maximum number of rows in an encoded part.
pub const MAX_ROWS: usize = 1 << 20;
/// The maximum number of cells in an encoded part, or in a row block (the encoded rows that a scan
/// returns). A measurement has `rows * fields + series * tags` cells, and the limit applies to the
/// sum over all measurements. This bounds the memory for decoding, which is about 8 bytes per cell.
pub const MAX_CELLS: usize = 1 << 23;
/// The maximum total size of the series keys in an encoded part, in bytes.
pub const MAX_KEY_BYTES: usize = 1 << 26;
