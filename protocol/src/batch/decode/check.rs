//! Validates an encoded part against the rules of its format and against the cluster map. A node
//! does this before it appends the part to its journal and acknowledges it.
//!
//! Invariant: [`EncodedBatch::check`] accepts exactly the parts that [`EncodedBatch::decode`]
//! accepts, so that every acknowledged part can be folded. The check runs the same code as
//! decoding, but builds no values. If it has recently checked a list of series with the same bytes,
//! it skips that list ([`KnownSeries`]).

use bytes::Bytes;

use super::{
    EncodedBatch, SeriesTags,
    known::{KnownSeries, ShardSlot},
    measurement::{self, DecodeBudget, DecodedTimes, MeasurementExtent, UNORDERED},
    tags,
};
use crate::{
    batch::{
        DecodeError, Presence,
        codec::{Reader, column},
    },
    map::{Database, Measurement, Schema, SchemaCursor},
    point::key,
};

/// The information from the cluster map that a part is checked against: its shard's database and
/// position.
#[derive(Clone, Copy, Debug)]
pub struct Home<'a> {
    /// The shard's database, which lists the registered fields.
    pub database: &'a Database,
    /// How many shards the shard's group has.
    pub shards: usize,
    /// The shard's position in its group, from 0.
    pub index: usize,
}

/// Why a part must not be stored.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PartError {
    /// The part breaks a rule of its format.
    #[error(transparent)]
    Format(#[from] DecodeError),
    /// No such field is registered, or not under this id.
    #[error(
        "field {} of measurement {} is not registered under id {id}",
        .field.escape_ascii(),
        .measurement.escape_ascii()
    )]
    Unregistered {
        /// The measurement, unescaped.
        measurement: Bytes,
        /// The field.
        field: Bytes,
        /// The id that the part gives it.
        id: u32,
    },
    /// The field is registered with another type.
    #[error(
        "field {} of measurement {} is registered with another type",
        .field.escape_ascii(),
        .measurement.escape_ascii()
    )]
    OtherType {
        /// The measurement, unescaped.
        measurement: Bytes,
        /// The field.
        field: Bytes,
    },
    /// A series belongs to another shard of the group.
    #[error("series {} belongs to another shard of the group", .0.escape_ascii())]
    OtherShard(Bytes),
}

impl EncodedBatch {
    /// Checks the part against every rule of its format, and against `home` if it is given, without
    /// building its rows.
    ///
    /// # Errors
    /// Returns the first rule that the part breaks.
    pub fn check(&self, home: Option<&Home<'_>>, known: &KnownSeries) -> Result<(), PartError> {
        self.check_with(home.map(|home| (home, home.database.schema())), known)
    }

    /// Checks the part against every rule of its format, and against `home` if it is given. Fields
    /// are looked up in the `Schema` of the part's policy, whereas [`Self::check`] uses the fields
    /// of the whole database.
    ///
    /// # Errors
    /// Returns the first rule that the part breaks.
    pub fn check_with(
        &self,
        home: Option<(&Home<'_>, Schema<'_>)>,
        known: &KnownSeries,
    ) -> Result<(), PartError> {
        let cursor = home.map(|(home, schema)| (home, SchemaCursor::new(schema)));
        let home = cursor.as_ref().map(|(home, cursor)| (*home, cursor));
        let mut buffers = PartCheckBuffers::default();
        self.walk(|block, budget| {
            measurement(block, budget, home, known, &mut buffers).map(|extent| ((), extent))
        })?;
        Ok(())
    }
}

/// Buffers that are reused for each measurement of a part.
#[derive(Default)]
struct PartCheckBuffers<'a> {
    tags: tags::TagBuffers<'a>,
    times: DecodedTimes,
    presences: Vec<Presence>,
}

fn measurement<'a>(
    block: &'a [u8],
    budget: &mut DecodeBudget,
    home: Option<(&Home<'_>, &SchemaCursor<'_>)>,
    known: &KnownSeries,
    buffers: &mut PartCheckBuffers<'a>,
) -> Result<MeasurementExtent<'a>, PartError> {
    let mut reader = Reader::new(block);
    let (name, series) = measurement::begin(&mut reader, budget)?;
    let place =
        home.map_or(ShardSlot::default(), |(home, _)| ShardSlot::new(home.shards, home.index));

    let section = known.section(block, &reader, series);
    if let Some(section) = &section
        && let Some(key_bytes) = known.find(section, place)
    {
        measurement::tag_count(&mut reader, series, budget)?;
        budget.spend_keys(key_bytes)?;
        reader = Reader::new(section.behind(block));
    } else {
        let key_bytes = if place == ShardSlot::default() {
            SeriesTags::check(&mut reader, name, series, budget, &mut buffers.tags)?
        } else {
            let tags = SeriesTags::decode(&mut reader, name, series, budget)?;
            check_shard(&tags, place)?;
            tags.key_bytes()
        };
        if let Some(section) = &section {
            known.add(section, place, key_bytes);
        }
    }

    buffers.times.read(&mut reader, series, budget)?;
    let PartCheckBuffers { times: DecodedTimes { times, range, .. }, presences, .. } = buffers;
    let registered = home.map(|(_, schema)| {
        let name = key::unescaped_measurement(name);
        (schema.measurement(&name), name)
    });

    let count = measurement::column_count(&mut reader, times.len(), budget)?;
    presences.clear();
    let mut last = None;
    for _ in 0..count {
        let column = column::check(&mut reader, times.len())?;
        if last.is_some_and(|last| last >= column.field) {
            return Err(UNORDERED.into());
        }
        last = Some(column.field);
        if let Some((registered, name)) = &registered {
            check_registered(name, *registered, &column)?;
        }
        presences.push(column.present);
    }

    column::check_no_empty_row(presences.iter(), times.len())?;
    reader.finish()?;
    Ok(MeasurementExtent { name, rows: times.len(), range: *range })
}

/// Checks that every series belongs to this shard. Callers skip this for a group with one shard,
/// which avoids building the keys.
fn check_shard(tags: &SeriesTags<'_>, place: ShardSlot) -> Result<(), PartError> {
    let Some(stray) = tags.hashes().into_iter().position(|hash| !place.has(hash)) else {
        return Ok(());
    };
    let mut key = Vec::new();
    tags.append_key(stray, &mut key);
    Err(PartError::OtherShard(key.into()))
}

/// Checks that a column has the id and type of the registered field with its name.
fn check_registered(
    name: &[u8],
    registered: Option<&Measurement>,
    column: &column::OpenedColumn<'_>,
) -> Result<(), PartError> {
    let known = registered.and_then(|registered| registered.field(column.name));
    if known.is_some_and(|known| (known.id, known.kind) == (column.field, column.kind)) {
        return Ok(());
    }
    let measurement = Bytes::copy_from_slice(name);
    let field = Bytes::copy_from_slice(column.name);
    Err(if known.is_some_and(|known| known.id == column.field) {
        PartError::OtherType { measurement, field }
    } else {
        PartError::Unregistered { measurement, field, id: column.field.0 }
    })
}
