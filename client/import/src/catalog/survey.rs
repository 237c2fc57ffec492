//! The *survey* decodes a set of InfluxDB's shards once, before the import writes anything. That
//! finds their measurements, field types, counts and damage. The counts are kept by *piece*, which
//! is a range of keys with whole series of one measurement. A *column* is one field of one series,
//! and has one key. A set usually consists of one shard.
//!
//! A *first-start* import is one that fills a new cluster unattended, as a container does.
//!
//! Invariant: the survey goes in stages of a bounded number of values, which end between two
//! series. A first-start import records each stage, so it finishes however often it is killed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, atomic::AtomicBool},
};

use quorate_influx_files::{Block, Column, Damage, OpenSet, SeriesName, ShardSet};
use quorate_protocol::growth::MOST_SERIES;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{TagKeyFindings, is_excluded, note_tag};
use crate::{
    checkpoints::StepCheckpoints,
    columns::{KeyRangeColumns, count_column, series_id},
    error::Error,
    extent::{KeyRangePiece, PIECE_VALUES},
    files::{SourceFiles, check_stop},
    names::fix_measurement_bytes,
    options::{Event, ImportOptions},
};

/// The maximum number of damaged places that are listed by name.
pub(super) const MAX_NAMED_DAMAGE: usize = 100;
/// The fixed cost of reading a column, expressed as a number of values.
const COLUMN_COST: u64 = 20;
/// The approximate size of a compressed value. It only paces the progress within a set.
const VALUE_BYTES: u64 = 2;

/// What one stage of the survey has found.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SurveyStage {
    pub(super) measurements: BTreeMap<Vec<u8>, SurveyedMeasurement>,
    /// The first [`MAX_NAMED_DAMAGE`] damaged places.
    pub(super) damage: Vec<String>,
    pub(super) damage_count: u64,
    /// The text of each remark, and whether it is a warning.
    pub(super) remarks: Vec<(String, bool)>,
    /// The work done, in values.
    cost: u64,
    /// The key with which the next stage begins, unless this is the last one.
    next: Option<Vec<u8>>,
}

/// What one stage has found of one measurement.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct SurveyedMeasurement {
    pub(super) pieces: Vec<KeyRangePiece>,
    pub(super) tags: TagKeyFindings,
    /// The ids of its series. At most one more than `MOST_SERIES` are kept, which is enough to show
    /// that the import has too many series for shard groups of several weeks.
    pub(super) series: BTreeSet<u64>,
}

/// Surveys a set, and returns its stages in order.
pub(super) async fn survey(
    files: Arc<SourceFiles>,
    set: ShardSet,
    options: Arc<ImportOptions>,
    checkpoints: Arc<StepCheckpoints>,
) -> Result<Vec<SurveyStage>, Error> {
    let mut stages = Vec::new();
    let mut bytes_left = set.bytes();
    let mut next = Some(Vec::new());
    let mut open = None;

    while let Some(first) = next {
        // A recorded stage is reused only for the same set, time range, exclusions and first key.
        let place = format!("survey {} {} {:?}", set.digest(), options.span, options.excluded);
        let key = xxh3_64(&[place.as_bytes(), &first].concat());
        let stage = match checkpoints.get(key) {
            Some(stage) => stage,
            None => {
                let stage = read_stage(&files, &set, &mut open, first, &options).await?;
                checkpoints.record(key, &stage)?;
                stage
            }
        };

        next = stage.next.clone();
        // Progress is reported in bytes, which a stage can only estimate. It claims at most half of
        // what is left, and the last stage claims the rest, so the sum is the size of the set.
        let estimate = (stage.cost * VALUE_BYTES).min(bytes_left / 2);
        let bytes = if next.is_some() { estimate } else { bytes_left };
        bytes_left -= bytes;
        options.emit(Event::Advanced(bytes));
        stages.push(stage);
    }
    Ok(stages)
}

/// Reads the stage that begins at the key `first`. `open` keeps the set open between its stages,
/// even if the cache evicts it.
async fn read_stage(
    files: &Arc<SourceFiles>,
    set: &ShardSet,
    open: &mut Option<Arc<OpenSet>>,
    first: Vec<u8>,
    options: &Arc<ImportOptions>,
) -> Result<SurveyStage, Error> {
    let opened = match open {
        Some(opened) => Arc::clone(opened),
        None => {
            let own = Arc::clone(files);
            let set = set.clone();
            files.read(move |stop| Ok(own.open(&set, stop)?)).await?
        }
    };
    *open = Some(Arc::clone(&opened));

    let options = Arc::clone(options);
    files.read(move |stop| SurveyStage::read(&opened, &first, &options, stop)).await
}

impl SurveyStage {
    /// Decodes whole series from the key `first` on, until the stage's cost reaches
    /// `PIECE_VALUES` or the set ends.
    fn read(
        open: &Arc<OpenSet>,
        first: &[u8],
        options: &ImportOptions,
        stop: &AtomicBool,
    ) -> Result<Self, Error> {
        let mut stage = Self::default();
        // Only the first stage reports what was found when the set was opened.
        if first.is_empty() {
            for damage in open.damage() {
                stage.note_damage(damage);
            }
            let remarks = open.remarks().iter();
            stage.remarks = remarks.map(|text| (text.to_string(), text.is_warning())).collect();
        }

        let mut columns = KeyRangeColumns::new(open, first, None)?;
        let mut block = Block::default();
        let mut previous = None;
        while let Some((column, name)) = columns.next()? {
            check_stop(stop)?;
            // Only the first column of a series comes with a name. `read_series` takes the other
            // columns itself, so they get here only if the measurement is excluded.
            let Some(name) = name else { continue };
            if stage.cost >= PIECE_VALUES {
                stage.next = Some(column.key().to_vec());
                break;
            }

            if !is_excluded(options, &name.measurement) {
                let continues = previous.as_ref() == Some(&name.measurement);
                stage.begin_piece(&name, &column, continues);
                stage.read_series(&name, column, &mut columns, &mut block, options, stop)?;
            }
            previous = Some(name.measurement);
        }

        for surveyed in stage.measurements.values_mut() {
            surveyed.pieces.retain(|piece| !piece.counts.is_empty());
        }
        stage.measurements.retain(|_, surveyed| !surveyed.pieces.is_empty());
        Ok(stage)
    }

    /// Begins a piece at this column, unless the series `continues` the piece of the series before.
    fn begin_piece(&mut self, name: &SeriesName, column: &Column, continues: bool) {
        if !continues {
            let surveyed = self.measurements.entry(name.measurement.clone()).or_default();
            surveyed
                .pieces
                .push(KeyRangePiece { first: column.key().into(), ..KeyRangePiece::default() });
        }
    }

    /// Adds all columns of a series, from `first` on, to the last piece of its measurement.
    fn read_series(
        &mut self,
        name: &SeriesName,
        first: Column,
        columns: &mut KeyRangeColumns,
        block: &mut Block,
        options: &ImportOptions,
        stop: &AtomicBool,
    ) -> Result<(), Error> {
        let Some(surveyed) = self.measurements.get_mut(&name.measurement) else { return Ok(()) };
        let Some(piece) = surveyed.pieces.last_mut() else { return Ok(()) };
        let series = series_id(&fix_measurement_bytes(&name.measurement), &name.tags);

        let mut values = 0;
        let mut damage = Vec::new();
        let mut next = Some(first);
        while let Some(mut column) = next {
            column.restrict(options.span.first..=options.span.last);
            for count in count_column(&mut column, series, block, stop)? {
                values += count.values;
                count.merge_into(&mut piece.counts);
            }
            damage.extend(column.take_damage());
            piece.last = column.key().into();
            self.cost += COLUMN_COST;
            next = columns.next_of_series()?;
        }
        self.cost += values;

        // A series exists only if a value is left.
        if values > 0 {
            for (key, value) in &name.tags {
                note_tag(&mut surveyed.tags, key, value);
            }
            if surveyed.series.len() <= MOST_SERIES {
                surveyed.series.insert(series);
            }
        }
        for damage in &damage {
            self.note_damage(damage);
        }
        Ok(())
    }

    fn note_damage(&mut self, damage: &Damage) {
        self.damage_count += 1;
        if self.damage.len() < MAX_NAMED_DAMAGE {
            self.damage.push(damage.to_string());
        }
    }
}
