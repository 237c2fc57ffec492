//! The demo's load: the hosts of [`crate::fleet`], in batches of whole ticks. In one tick, every
//! host reports once.
//!
//! Invariant: a host's values depend only on the seed, the host and the tick. So they can be
//! computed again, host by host, to check what the replicas have.

use std::ops::Range;

use quorate_protocol::{
    batch::{Batch, ColumnRef, SeriesRef},
    point::{PointError, key::series_key},
    schema::FieldType,
};

use crate::fleet::{FIELDS, INTERVAL, MEASUREMENT, RandomWalk, Rows, Shape, tags};

/// Hosts, which is rows per tick.
pub const HOSTS: usize = 1000;
/// Ticks in a batch.
pub const TICKS: usize = 5;

/// Which fleet it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fleet {
    pub seed: u64,
    /// Time of the first tick, ns since the Unix epoch.
    pub start: i64,
}

impl Fleet {
    /// The time of a tick.
    pub const fn time(&self, tick: usize) -> i64 {
        self.start + INTERVAL * tick as i64
    }

    /// The tick of a time, if it is one's.
    pub fn tick(&self, time: i64) -> Option<usize> {
        let since = time.checked_sub(self.start)?;
        if since % INTERVAL == 0 { usize::try_from(since / INTERVAL).ok() } else { None }
    }

    fn shape(&self) -> Shape {
        Shape { hosts: HOSTS, seed: self.seed, start: self.start, ..Shape::default() }
    }

    /// The series keys of all hosts, by host.
    pub fn keys(&self) -> Result<Vec<Vec<u8>>, PointError> {
        (0..HOSTS).map(|host| series_key(MEASUREMENT.as_bytes(), &tags(self.seed, host))).collect()
    }

    /// A host's values, from the first tick on.
    pub(super) fn walk(&self, host: usize) -> RandomWalk {
        RandomWalk::new(&self.shape(), host)
    }
}

/// All hosts, tick by tick.
pub struct Generator {
    pub fleet: Fleet,
    rows: Rows,
    tick: usize,
}

/// A batch that can be filled with tick after tick: its series are found once.
pub struct Slot {
    pub batch: Batch,
    series: Vec<SeriesRef>,
    columns: Vec<ColumnRef>,
}

impl Slot {
    pub fn new(fleet: Fleet) -> Result<Self, PointError> {
        let mut batch = Batch::new();
        let measurement = batch.measurement(MEASUREMENT)?;
        let series = (0..HOSTS).map(|host| measurement.series(&tags(fleet.seed, host)));
        let series = series.collect::<Result<_, _>>()?;
        let columns =
            FIELDS.iter().map(|name| measurement.column(name.as_bytes(), FieldType::Float));
        let columns = columns.collect::<Result<_, _>>()?;
        Ok(Self { series, columns, batch })
    }
}

impl Generator {
    pub fn new(fleet: Fleet) -> Self {
        Self { fleet, rows: Rows::new(fleet.shape()), tick: 0 }
    }

    /// A generator that continues after this many ticks.
    pub fn resume(fleet: Fleet, ticks: usize) -> Self {
        let mut generator = Self { tick: ticks, ..Self::new(fleet) };
        generator.rows.by_ref().take(ticks * HOSTS).for_each(drop);
        generator
    }

    /// How many of the next ticks are not later than this time, up to a batch of them.
    pub fn due(&self, now: i64) -> usize {
        (self.tick..self.tick + TICKS).take_while(|tick| self.fleet.time(*tick) <= now).count()
    }

    /// Fills a slot with the next `count` ticks and says which they are.
    pub fn fill(&mut self, slot: &mut Slot, count: usize) -> Result<Range<usize>, PointError> {
        slot.batch.clear_rows();
        let measurement = slot.batch.measurement(MEASUREMENT)?;
        let ticks = self.tick..self.tick + count;
        for report in self.rows.by_ref().take(count * HOSTS) {
            let row = measurement.row(slot.series[report.host], report.time)?;
            for (value, column) in report.values.into_iter().zip(&slot.columns) {
                measurement.set_float(row, *column, value)?;
            }
        }
        self.tick = ticks.end;
        Ok(ticks)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use quorate_protocol::point::ValueRef;

    use super::*;

    const FLEET: Fleet = Fleet { seed: 7, start: 1_700_000_000_000_000_000 };

    #[test]
    fn what_was_written_can_be_computed_again() {
        let mut generator = Generator::new(FLEET);
        let mut slot = Slot::new(FLEET).unwrap();
        let mut walks: Vec<RandomWalk> = (0..HOSTS).map(|host| FLEET.walk(host)).collect();
        let keys = FLEET.keys().unwrap();
        for batch in 0..3 {
            if batch == 2 {
                generator = Generator::resume(FLEET, 2 * TICKS);
                let due = |tick| generator.due(FLEET.time(2 * TICKS + tick) - 1);
                assert_eq!([due(0), due(1), due(100)], [0, 1, TICKS]);
            }
            let ticks = generator.fill(&mut slot, TICKS).unwrap();
            assert_eq!(ticks, batch * TICKS..(batch + 1) * TICKS);
            let measurement = &slot.batch.measurements()[0];
            assert_eq!(measurement.len(), HOSTS * TICKS);
            for (at, (row, series, time)) in measurement.rows().enumerate() {
                let tick = ticks.start + at / HOSTS;
                let host = at % HOSTS;
                assert_eq!(FLEET.tick(time), Some(tick));
                assert_eq!(measurement.series_key(series), keys[host]);
                let expected = walks[host].step();
                for (column, value) in measurement.columns().iter().zip(&expected) {
                    assert_eq!(column.get(row), Some(ValueRef::Float(*value)));
                    assert!((0.0..=100.0).contains(value));
                }
            }
        }
    }

    #[test]
    fn hosts_are_different_series_and_walks_move() {
        let keys: BTreeSet<Vec<u8>> = FLEET.keys().unwrap().into_iter().collect();
        assert_eq!(keys.len(), HOSTS);
        let mut walk = FLEET.walk(3);
        let seen: BTreeSet<_> = (0..100).map(|_| walk.step().map(f64::to_bits)).collect();
        assert!(seen.len() > 90);
        assert_ne!(FLEET.walk(1).step(), FLEET.walk(2).step());
    }

    #[test]
    fn times_between_ticks_are_none() {
        assert_eq!(FLEET.tick(FLEET.start + INTERVAL * 5), Some(5));
        assert_eq!(FLEET.tick(FLEET.start + 1), None);
        assert_eq!(FLEET.tick(FLEET.start - INTERVAL), None);
    }
}
