//! Compares a replica with the ledger: every field value of every acknowledged point.
//!
//! Invariants: a point counts as verified only if it has exactly its fields, with the same types
//! and bits. An acknowledged point that is not found is missing, even if its whole series is.
//! Memory does not grow with the export.

use std::collections::{HashMap, HashSet};

use quorate_protocol::{
    batch::{Column, Values},
    point::PointError,
};

use super::{
    fleet::Fleet,
    ledger::{Ledger, LivePoint, WriteAckState, acked},
};
use crate::{
    fleet::{FIELDS, RandomWalk},
    piece::Series,
};

/// What the comparison of one replica found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Found {
    /// Acknowledged points that are there with every value.
    pub verified: u64,
    /// Field values compared and found equal.
    pub values: u64,
    /// Acknowledged points that are not there.
    pub missing: u64,
    /// Points that are there with another value than was sent.
    pub wrong: u64,
    /// Points that were never sent.
    pub unexpected: u64,
}

/// Where the comparison of a series is.
enum SeriesPlace<'a> {
    Host { tick: usize, walk: RandomWalk },
    Live { points: &'a [LivePoint], at: usize },
    Unknown,
}

/// Compares one replica.
pub struct Verifier<'a> {
    ledger: &'a Ledger,
    hosts: &'a HashMap<Vec<u8>, usize>,
    key: Vec<u8>,
    place: SeriesPlace<'a>,
    seen: HashSet<Vec<u8>>,
    found: Found,
}

impl<'a> Verifier<'a> {
    /// `hosts` are the fleet's series.
    pub fn new(ledger: &'a Ledger, hosts: &'a HashMap<Vec<u8>, usize>) -> Self {
        Self {
            ledger,
            hosts,
            key: Vec::new(),
            place: SeriesPlace::Unknown,
            seen: HashSet::new(),
            found: Found::default(),
        }
    }

    /// The next piece of the replica.
    pub fn feed(&mut self, piece: &Series) {
        if piece.key != self.key {
            self.end_series();
            self.key = piece.key.to_vec();
            // A series that comes twice would be compared with its beginning again.
            self.place = if self.seen.insert(self.key.clone()) {
                self.find(&piece.key)
            } else {
                SeriesPlace::Unknown
            };
        }
        match &mut self.place {
            SeriesPlace::Unknown => self.found.unexpected += piece.times.len() as u64,
            SeriesPlace::Host { tick, walk } => {
                let columns = fleet_columns(&piece.columns);
                for (row, time) in piece.times.iter().enumerate() {
                    host_row(&mut self.found, self.ledger, tick, walk, columns, row, *time);
                }
            }
            SeriesPlace::Live { points, at } => {
                for (row, time) in piece.times.iter().enumerate() {
                    live_row(&mut self.found, points, at, &piece.columns, row, *time);
                }
            }
        }
    }

    fn find(&self, key: &[u8]) -> SeriesPlace<'a> {
        if let Some(host) = self.hosts.get(key) {
            return SeriesPlace::Host { tick: 0, walk: self.ledger.fleet.fleet.walk(*host) };
        }
        match self.ledger.live.series(key) {
            Some(points) => SeriesPlace::Live { points, at: 0 },
            None => SeriesPlace::Unknown,
        }
    }

    fn end_series(&mut self) {
        self.found.missing += match &self.place {
            SeriesPlace::Unknown => 0,
            SeriesPlace::Host { tick, .. } => self.ledger.fleet.acked_from(*tick),
            SeriesPlace::Live { points, at } => acked(points.get(*at..).unwrap_or_default()),
        };
    }

    /// The result, when the replica's export has ended.
    pub fn finish(mut self) -> Found {
        self.end_series();
        let hosts = self.hosts.keys().filter(|key| !self.seen.contains(*key)).count() as u64;
        self.found.missing += hosts * self.ledger.fleet.acked_from(0);
        for key in self.ledger.live.keys().filter(|key| !self.seen.contains(key.as_ref())) {
            self.found.missing += self.ledger.live.series(key).map_or(0, acked);
        }
        self.found
    }
}

/// The values of the fleet's fields, if these are exactly its fields, all of them floats without
/// gaps.
fn fleet_columns(columns: &[Column]) -> Option<[&[f64]; FIELDS.len()]> {
    let mut out: [&[f64]; FIELDS.len()] = [&[]; FIELDS.len()];
    for (name, slot) in FIELDS.into_iter().zip(&mut out) {
        let column = columns.iter().find(|column| column.name == name.as_bytes())?;
        match &column.values {
            Values::Float(values) if column.present.is_all() => *slot = values,
            _ => return None,
        }
    }
    (columns.len() == FIELDS.len()).then_some(out)
}

fn host_row(
    found: &mut Found,
    ledger: &Ledger,
    next: &mut usize,
    walk: &mut RandomWalk,
    columns: Option<[&[f64]; FIELDS.len()]>,
    row: usize,
    time: i64,
) {
    let fleet = &ledger.fleet;
    let tick = fleet.fleet.tick(time).filter(|tick| *tick >= *next && *tick < fleet.ticks());
    let Some(tick) = tick else {
        found.unexpected += 1;
        return;
    };
    for skipped in *next..tick {
        walk.step();
        found.missing += u64::from(fleet.fate(skipped) == Some(WriteAckState::Acked));
    }
    *next = tick + 1;
    let expected = walk.step();
    let same = columns.is_some_and(|columns| {
        columns.iter().zip(expected).all(|(column, value)| {
            column.get(row).map(|read| read.to_bits()) == Some(value.to_bits())
        })
    });
    count_comparison(found, same, fleet.fate(tick), FIELDS.len());
}

fn live_row(
    found: &mut Found,
    points: &[LivePoint],
    at: &mut usize,
    columns: &[Column],
    row: usize,
    time: i64,
) {
    while let Some(skipped) = points.get(*at).filter(|point| point.time < time) {
        found.missing += u64::from(skipped.ack_state == WriteAckState::Acked);
        *at += 1;
    }
    let Some(point) = points.get(*at).filter(|point| point.time == time) else {
        found.unexpected += 1;
        return;
    };
    *at += 1;
    let there = columns.iter().filter_map(|c| c.get(row).map(|value| (c.name.as_ref(), value)));
    let sent = point.fields.iter().map(|(name, value)| (name.as_ref(), value.as_ref()));
    let same = there.eq(sent);
    count_comparison(found, same, Some(point.ack_state), point.fields.len());
}

fn count_comparison(
    found: &mut Found,
    same: bool,
    ack_state: Option<WriteAckState>,
    values: usize,
) {
    if !same {
        found.wrong += 1;
    } else {
        found.values += values as u64;
        found.verified += u64::from(ack_state == Some(WriteAckState::Acked));
    }
}

/// The fleet's series with their hosts.
pub fn hosts(fleet: Fleet) -> Result<HashMap<Vec<u8>, usize>, PointError> {
    let keys = fleet.keys()?;
    Ok(keys.into_iter().enumerate().map(|(host, key)| (key, host)).collect())
}

#[cfg(test)]
mod tests;
