//! Converts stored rows, or the rows of a subquery, into the columns that a branch of the plan
//! works on.
//!
//! A `RowShape` lists those columns as *slots*, each of which says where its values come from, such
//! as a field or a tag. It may also have a filter on the rows.
//!
//! Invariant: a statement sees a stored row only if the row has one of the selected fields. A field
//! that appears only in `WHERE` is not enough.

use bytes::Bytes;
use quorate_protocol::{
    batch::Presence,
    point::{
        Value,
        key::{tags_of, unescape_tag},
    },
    rows::Rows,
    schema::FieldType,
};

use crate::{
    column::{Column, RowFrame},
    error::Error,
    limits::Budget,
    plan::tree::{ColumnSlot, RowShape, SubqueryProjection},
};

/// Converts the stored rows of one series to the columns of `shape`, and filters them. The result
/// does not keep the read's response buffers alive.
pub(super) async fn stored(
    shape: &RowShape,
    key: &Bytes,
    rows: Rows,
    budget: &Budget,
) -> Result<RowFrame, Error> {
    let mut frame = columns(shape, key, rows);
    if shape.filter.is_some() {
        frame = rows_with_fields(shape, frame);
    }
    fall_back_to_tags(shape, key, &mut frame);
    frame = apply_filter(shape, frame, budget).await?;

    let slots = frame.columns.iter_mut().zip(&shape.slots);
    slots.filter(|(_, slot)| slot.field().is_some()).for_each(|(column, _)| column.detach());
    Ok(frame)
}

/// The rows that have one of the selected fields.
fn rows_with_fields(shape: &RowShape, frame: RowFrame) -> RowFrame {
    let mut exists = Presence::none(frame.len());
    let fields = frame
        .columns
        .iter()
        .zip(&shape.slots)
        .take(shape.kept)
        .filter(|(_, slot)| slot.field().is_some());
    fields.for_each(|(column, _)| exists.union(&column.present));
    if exists.is_all() { frame } else { frame.take(&exists.runs().flatten().collect::<Vec<_>>()) }
}

/// Gives the rows that lack a field the series' tag of the same name, where the shape asks for it.
fn fall_back_to_tags(shape: &RowShape, key: &Bytes, frame: &mut RowFrame) {
    for (column, slot) in frame.columns.iter_mut().zip(&shape.slots) {
        let ColumnSlot::FieldOrTag(_, kind, name) = slot else { continue };
        if column.present.is_all() {
            continue;
        }
        let Some(tag) = tag_value(key, name) else { continue };

        if *kind != FieldType::String {
            *column = column.mixed(Some(&tag));
            continue;
        }

        let mut filled = Column::new(FieldType::String);
        for row in 0..column.len() {
            filled.push(column.value(row).or_else(|| Some(tag.clone())));
        }
        *column = filled;
    }
}

/// The value of a tag in a series key, by the tag's escaped key.
fn tag_value(key: &[u8], name: &[u8]) -> Option<Value> {
    let (_, value) = tags_of(key).find(|(tag, _)| *tag == name)?;
    Some(Value::String(unescape_tag(value).into()))
}

/// Builds the column of each slot from the rows and the key of one series.
fn columns(shape: &RowShape, key: &Bytes, rows: Rows) -> RowFrame {
    let len = rows.len();
    // If the rows already have exactly the wanted columns, take them without a copy.
    let stored = rows.columns.iter().map(|column| (column.field, column.kind()));
    if shape.slots.len() == stored.len()
        && stored.zip(&shape.slots).all(|(field, slot)| slot.field() == Some(field))
    {
        let columns = rows.columns.into_iter().map(Column::from).collect();
        return RowFrame { columns, times: rows.times };
    }

    let columns = shape.slots.iter().map(|slot| match slot {
        ColumnSlot::FieldOrTag(None, kind, _) => Column::nulls(*kind, len),
        ColumnSlot::Field(id, kind) | ColumnSlot::FieldOrTag(Some(id), kind, _) => {
            let found = rows.columns.binary_search_by_key(id, |column| column.field).ok();
            match found.and_then(|found| rows.columns.get(found)) {
                Some(column) if column.kind() == *kind => Column::from(column.clone()),
                Some(column) => Column::from(column.clone()).cast(*kind),
                None => Column::nulls(*kind, len),
            }
        }
        ColumnSlot::Tag(name, absent) => {
            let value = tag_value(key, name).or_else(|| absent.clone());
            value.map_or_else(
                || Column::nulls(FieldType::String, len),
                |value| Column::constant(&value, len),
            )
        }
        other => constant_column(other, len),
    });

    RowFrame { columns: columns.collect(), times: rows.times }
}

/// Whether a series passes a filter that reads only tags.
pub(super) async fn selects(
    selector: &RowShape,
    key: &Bytes,
    budget: &Budget,
) -> Result<bool, Error> {
    let Some(filter) = &selector.filter else { return Ok(true) };
    let frame = columns(selector, key, Rows { times: vec![0], ..Rows::default() });
    Ok(filter.compute(&frame, budget).await?.value(0) == Some(Value::Boolean(true)))
}

/// Computes the columns of an inlined subquery from its shaped rows, and shapes them for the
/// statement around it.
pub(super) async fn projected(
    projection: &SubqueryProjection,
    frame: RowFrame,
    budget: &Budget,
) -> Result<RowFrame, Error> {
    let mut columns = Vec::with_capacity(projection.columns.len());
    for column in &projection.columns {
        columns.push(column.compute(&frame, budget).await?);
    }

    computed(&projection.shape, &[], RowFrame { times: frame.times, columns }, budget).await
}

/// Converts the rows of a subquery's group to the columns of `shape`, and filters them.
pub(super) async fn computed(
    shape: &RowShape,
    group: &[Bytes],
    frame: RowFrame,
    budget: &Budget,
) -> Result<RowFrame, Error> {
    let len = frame.len();
    let columns = shape.slots.iter().map(|slot| {
        let column = match slot {
            ColumnSlot::Column(number, kind) => {
                frame.columns.get(*number).map(|column| column.cast(kind.unwrap_or(column.kind())))
            }
            ColumnSlot::ColumnOrTag(number, kind) => frame.columns.get(*number).map(|column| {
                if column.kind() == FieldType::String { column.clone() } else { column.cast(*kind) }
            }),
            ColumnSlot::TagOfColumn(number) => {
                frame.columns.get(*number).map(|column| column.unmixed(FieldType::String))
            }
            ColumnSlot::Dimension(number) => {
                group.get(*number).map(|value| Column::constant(&Value::String(value.clone()), len))
            }
            _ => None,
        };
        column.unwrap_or_else(|| constant_column(slot, len))
    });
    let frame = RowFrame { columns: columns.collect(), times: frame.times };
    let mut frame = apply_filter(shape, frame, budget).await?;
    // Copy the strings after filtering, so that a few rows do not keep the strings of all rows
    // alive.
    frame.columns.iter_mut().filter(|_| shape.filter.is_some()).for_each(Column::detach);
    Ok(frame)
}

/// The column of a slot that does not depend on the source.
fn constant_column(slot: &ColumnSlot, len: usize) -> Column {
    match slot {
        ColumnSlot::Text(text) => Column::constant(&Value::String(text.clone()), len),
        _ => Column::nulls(FieldType::Float, len),
    }
}

/// Keeps the rows that pass the shape's filter, and drops the columns that only the filter reads.
async fn apply_filter(
    shape: &RowShape,
    mut frame: RowFrame,
    budget: &Budget,
) -> Result<RowFrame, Error> {
    let Some(filter) = &shape.filter else { return Ok(frame) };
    let mask = filter.compute(&frame, budget).await?;
    frame.columns.truncate(shape.kept);
    Ok(frame.filter(&mask))
}
