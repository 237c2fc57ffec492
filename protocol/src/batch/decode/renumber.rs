//! Reads and replaces the field ids in an encoded part. A node needs this when a field's id was
//! removed from the cluster map after the writer had looked it up.
//!
//! Invariant: a renumbered part has the same values, batch id and version as the original.

use bytes::Bytes;

use super::{DecodedBatch, EncodedBatch};
use crate::{
    batch::{Batch, DecodeError, EncodeError, PartHeader, Selection, encode_part},
    id::{FieldId, MetaIndex},
    map::Schema,
    point::Point,
};

impl EncodedBatch {
    /// The ids of all columns.
    ///
    /// # Errors
    /// The part breaks a rule of the format.
    #[doc(hidden)]
    pub fn field_ids(&self) -> Result<Vec<FieldId>, DecodeError> {
        Ok(self
            .decode_times()?
            .iter()
            .flat_map(|measurement| &measurement.columns)
            .map(|column| column.field)
            .collect())
    }
}

impl DecodedBatch {
    /// Encodes the part again with the field ids of `schema`, which comes from the map at
    /// `meta_index`. The caller has checked that the schema lists every field with its type.
    ///
    /// # Errors
    /// The part has become too large.
    #[doc(hidden)]
    pub fn renumbered(
        self,
        schema: Schema<'_>,
        meta_index: MetaIndex,
    ) -> Result<Bytes, EncodeError> {
        let header = PartHeader { meta_index, ..self.header.part };
        let mut batch = Batch::new();
        for (key, _, rows) in self.into_rows() {
            for (row, time) in rows.times.iter().enumerate() {
                let columns = rows.columns.iter();
                let fields = columns
                    .filter_map(|column| Some((column.name.clone(), column.get(row)?.to_value())));
                batch.push(&Point::from_row(key.clone(), fields.collect(), *time));
            }
        }
        let id = |measurement: &[u8], field: &[u8], _| {
            schema.field(measurement, field).map(|known| known.id)
        };
        encode_part(&batch, &header, Selection::All, &id)
    }
}
