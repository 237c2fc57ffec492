//! Reads the selected values piece by piece, works out what becomes of them, and saves both.
//!
//! Invariants: a survey changes nothing in the cluster. All series with one target are read together, so two values that
//! would become one always meet in the same piece. Memory holds one piece, and the keys of the selected series.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use quorate_client::{Bytes, Query};
use quorate_protocol::{
    boxed,
    point::key::{SeriesName, measurement_of},
    select::{Condition, Grid, Matcher},
};

use super::{
    Change, Counts, Error, Mend, OnConflict, Result,
    convert::{Unfit, convert},
    job::Removal,
    journal::{Extent, Piece},
    points::{Cursor, KEY_BYTES, PIECE_BYTES, Points, Timed, Track, scan, span},
    records::weight,
    senders::{RECENT, Unsettled},
    stop,
};

/// The number of values that a piece should have.
const PIECE_VALUES: u64 = 100_000;
/// The most memory of the list of series.
const LIST_BYTES: usize = 256 << 20;
/// Each recent value costs a deletion record, so more than these are left for a later run.
const MOST_RECENT: u64 = 1_000;
const EXAMPLES: usize = 3;

/// What a survey has found, beside the [`Counts`].
#[derive(Debug, Default)]
pub struct Preview {
    /// Some values as lines, before and after.
    pub examples: Vec<(String, Option<String>)>,
    /// The number of deletion records that the mend is expected to add.
    pub records: usize,
    /// What the user should know before agreeing.
    pub notes: Vec<String>,
    /// Why the mend may not begin, each with the flag that decides.
    pub obstacles: Vec<String>,
    weight: usize,
    /// The number of values with each trouble, and the first of them.
    troubles: BTreeMap<Trouble, (u64, String)>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Trouble {
    Scaled,
    Expired,
    Invalid,
    Inexact,
    Merged,
    Taken,
}

/// A selected series.
struct Source {
    target: Bytes,
    key: Bytes,
    values: u64,
    times: Range<i64>,
}

impl Mend<'_> {
    /// Checks the cluster, and saves what is not saved yet. If the result has obstacles, [`Self::apply`] refuses it.
    #[boxed]
    pub async fn survey(&mut self) -> Result<Preview> {
        let mut preview = Preview::default();
        if self.is_new() {
            self.check_cluster().await?;
        }
        if let Removal::Drop(kind) = self.job().removal() {
            self.survey_for_drop(kind, &mut preview).await?;
        } else if self.is_new() {
            for policy in self.policies()? {
                self.survey_policy(&policy, &mut preview).await?;
            }
        }
        if self.skips_scaled() {
            self.state.spared += preview.troubles.get(&Trouble::Scaled).map_or(0, |it| it.0);
        }
        self.judge(&mut preview);
        if preview.weight > 0 {
            let room = self.room().await?;
            if preview.weight > room {
                preview.obstacles.push(self.no_room(preview.weight, room));
            } else if preview.weight
                + self.state.pieces.iter().map(|it| it.undo_weight).sum::<usize>()
                > room
            {
                preview.notes.push("--undo will not work, because it would need more deletion records than there is room for".to_owned());
            }
        }
        Ok(preview)
    }

    /// A drop would remove the skipped values.
    fn skips_scaled(&self) -> bool {
        self.choices.skip_scaled && !matches!(self.job().removal(), Removal::Drop(_))
    }

    /// The series of a query that the job changes, in the order of their targets.
    async fn sources(&self, query: Query) -> Result<Vec<Source>> {
        let (job, mut sources, mut bytes) = (self.job(), Vec::new(), 0);
        if query.from >= query.to {
            return Ok(sources);
        }
        let moves_only_series = job.moves_only_series(query.policy.as_deref().unwrap_or_default());
        let mut stream = self.client.aggregate_by(query, Grid::WHOLE).await?;
        while let Some(found) = stream.next().await.transpose()? {
            let key = Bytes::copy_from_slice(&found.key);
            let target = job.target_series(&key)?;
            if moves_only_series && target == key {
                // A second run could not tell the scaled values from the others.
                if self.is_new() && job.scale().is_some() {
                    stop!(
                        "{:?} is both a source and the target of --scale; leave it out with --not-tag",
                        String::from_utf8_lossy(&key)
                    );
                }
                continue;
            }
            bytes += size_of::<Source>() + key.len() + target.len();
            if bytes > LIST_BYTES {
                stop!(
                    "this selects more than {} series; mend them in parts, with --tag",
                    sources.len()
                );
            }
            let (mut values, mut first, mut last) = (0, i64::MAX, i64::MIN);
            for (_, it) in found.fields.iter().flat_map(|field| &field.windows) {
                (values, first, last) =
                    (values + it.count, first.min(it.first.0), last.max(it.last.0));
            }
            sources.extend((values > 0).then(|| Source {
                target,
                key,
                values,
                times: first..last + 1,
            }));
        }
        sources.sort_by(|one, other| one.target.cmp(&other.target));
        Ok(sources)
    }

    /// The number of values of a query that the job would change now.
    pub(super) async fn count(&self, query: Query) -> Result<u64> {
        Ok(self.sources(query).await?.iter().map(|it| it.values).sum())
    }

    pub(super) async fn survey_policy(
        &mut self,
        policy: &str,
        preview: &mut Preview,
    ) -> Result<()> {
        (self.progress)("counting", 0, 0);
        let (query, now) = (self.job().query(policy), self.now());
        let (mut recent, mut leaves_recent) = (i64::MAX..i64::MAX, false);
        if self.job().removal() == Removal::Delete {
            recent = now + RECENT.start..now + RECENT.end;
            let (from, to) = (query.from.max(recent.start), query.to.min(recent.end));
            let count = self.count(Query { from, to, ..query.clone() }).await?;
            leaves_recent = count > MOST_RECENT;
            preview.notes.extend(leaves_recent.then(|| format!(
                "{count} values of the last 15 minutes stay in policy {policy:?}, because a sender may still write between them"
            )));
        }
        let field = self.field_in(&self.client.map(), policy).map(|it| it.id);
        let sources = self.sources(query).await?;
        let (mut done, total) = (0, sources.iter().map(|it| it.values).sum());
        if self.job().scales_in_place() && self.job().filter.is_some() {
            self.state.spared +=
                self.count(self.job().unfiltered(policy)).await?.saturating_sub(total);
        }
        let (mut unsettled, mut held) = (Unsettled::default(), 0);
        if !sources.is_empty() && !matches!(self.job().removal(), Removal::Drop(_)) {
            unsettled = self.unsettled(policy).await?;
        }
        tokio::time::sleep(unsettled.wait).await;
        for sources in Vec::from_iter(
            sources.chunk_by(|one, other| measurement_of(&one.key) == measurement_of(&other.key)),
        ) {
            let name = SeriesName::parse(&sources[0].key).measurement;
            let measurement = String::from_utf8_lossy(&name).into_owned();
            let mut counts =
                Counts { policy: policy.to_owned(), measurement, field, ..Counts::default() };
            let tag_keys =
                self.sides(policy)[0].tag_keys(&sources[0].key, &self.job().times).await?;
            for group in groups(sources) {
                let (mut open, mut seen) = (windows(group, &recent), BTreeSet::new());
                open.retain(|times| !(leaves_recent && recent.contains(&times.start)));
                while let Some(times) = open.pop() {
                    (self.progress)(
                        if self.choices.dry_run { "reading" } else { "saving" },
                        done,
                        total,
                    );
                    let Some(mut found) = self.read_piece(policy, group, &times).await? else {
                        let middle = times.start.midpoint(times.end);
                        open.extend([middle..times.end, times.start..middle]);
                        continue;
                    };
                    let [selected, others, _] = &mut found;
                    held += unsettled.hold_back(selected, others);
                    let saved = self.save_piece(
                        found,
                        (&counts, &tag_keys),
                        recent.contains(&times.start),
                        preview,
                    )?;
                    seen.extend(saved.series());
                    counts.add(&saved);
                    done += saved.count();
                }
                counts.series += seen.len() as u64;
            }
            if matches!(self.job().removal(), Removal::Drop(_)) {
                preview.records += 1;
                preview.weight += weight(
                    name.into(),
                    self.job().field.clone().map(Bytes::from),
                    Condition::default(),
                );
            }
            self.state.counts.extend(Some(counts).filter(|it| it.values > 0));
        }
        preview.notes.extend((held > 0).then(|| format!(
            "of the newest values in policy {policy:?}, {held} must stay, because a sender that rounds its times may still replace them"
        )));
        Ok(())
    }

    /// Reads the selected values, the other values of their series, and those of their targets. `None` if they are too many.
    async fn read_piece(
        &self,
        policy: &str,
        group: &[Source],
        times: &Range<i64>,
    ) -> Result<Option<[Points; 3]>> {
        let (job, [source, target]) = (self.job(), self.sides(policy));
        let [mut selected, mut others, mut taken] = <[Points; 3]>::default();
        let limit = if times.start + 1 < times.end { PIECE_BYTES } else { usize::MAX };
        let filter = job
            .filter
            .as_ref()
            .map(Matcher::new)
            .transpose()
            .map_err(|why| Error(why.to_string()))?;
        let mut query = source.query(&group[0].key, times);
        if let Some(filter) = job.filter.as_ref().filter(|_| job.field.is_some()) {
            query.fields =
                Vec::from_iter(BTreeSet::from_iter([query.fields, filter.fields()].concat()));
        }
        let keys =
            |of: fn(&Source) -> Bytes| Vec::from_iter(BTreeSet::from_iter(group.iter().map(of)));
        let mut fits =
            scan(self.client, &query, &keys(|it| it.key.clone()), limit, &mut |key, rows| {
                let Some(filter) = &filter else { return selected.add_rows(key, rows) };
                let matches = filter.rows(key, rows);
                selected.add_rows(key, &rows.filter(&matches));
                others.add_rows(key, &rows.filter(&Vec::from_iter(matches.iter().map(|it| !it))));
            })
            .await?;
        for points in [&mut selected, &mut others] {
            points.0.retain(|track, _| source.field.is_none_or(|it| track.field == it));
        }
        if fits && job.change.is_some() && job.removal() == Removal::Delete && selected.count() > 0
        {
            let query = target.query(&group[0].target, &selected.times());
            fits = scan(
                self.client,
                &query,
                &keys(|it| it.target.clone()),
                limit,
                &mut |key, rows| taken.add_rows(key, rows),
            )
            .await?;
        }
        Ok(fits.then_some([selected, others, taken]))
    }

    /// Adds a piece to the files and to the state. Returns its old values.
    fn save_piece(
        &mut self,
        [mut before, mut others, taken]: [Points; 3],
        (Counts { policy, field, .. }, tag_keys): (&Counts, &BTreeSet<Vec<u8>>),
        is_recent: bool,
        preview: &mut Preview,
    ) -> Result<Points> {
        let (job, [source, target]) = (self.job(), self.sides(policy));
        let (mut after, skipped) = match &job.change {
            Some(change) => {
                let scaled = self.journal.scaled_among(policy, &before)?;
                self.rewrite(change, [&before, &taken, &scaled], target.horizon(), preview)?
            }
            None => Default::default(),
        };
        // A drop takes the skipped values too, so they must be saved.
        if !matches!(job.removal(), Removal::Drop(_)) {
            before.subtract(&skipped);
            skipped.0.into_iter().for_each(|(track, values)| others.add(track, values));
        }
        if before.count() == 0 {
            return Ok(before);
        }
        source.check_writable(&before, false)?;
        target.check_writable(&after, job.removal() == Removal::Delete)?;
        let all =
            before.0.iter().flat_map(|(track, values)| values.iter().map(move |it| (track, it)));
        for (track, old) in all.take(EXAMPLES - preview.examples.len()) {
            let to = job.target(track)?;
            let new = Cursor(after.of(&to)).at(old.0).map(|it| to.show(&(old.0, it.clone())));
            preview.examples.push((track.show(old), new));
        }
        let replaced = taken.select(&after, |_, new| new.is_some());
        let parts = [(source.policy, &before), (target.policy, &after), (target.policy, &replaced)];
        let frames = if self.choices.dry_run {
            Vec::new()
        } else {
            self.journal.append(&self.state, parts)?
        };
        let (mut undo_weight, scaled) = (0, job.scale().and_then(|_| Extent::of(&after)));
        if job.removal() == Removal::Delete {
            let records = source.records(&before, &others, is_recent);
            preview.records += records.len();
            preview.weight += records.iter().map(|it| it.weight(tag_keys)).sum::<usize>();
            after.subtract(&replaced);
            undo_weight = target
                .records(&after, &taken, is_recent)
                .iter()
                .map(|it| it.weight(tag_keys))
                .sum();
        }
        let (values, between) = (before.count(), before.between(&others));
        self.state.pieces.push(Piece {
            policy: policy.clone(),
            field: *field,
            values,
            between,
            is_recent,
            undo_weight,
            scaled,
            frames,
        });
        Ok(before)
    }

    /// Returns the new values, and the old ones that get none.
    fn rewrite(
        &self,
        change: &Change,
        [old, taken, scaled]: [&Points; 3],
        horizon: i64,
        preview: &mut Preview,
    ) -> Result<(Points, Points)> {
        let (mut after, mut skipped) = (Points::default(), Points::default());
        let overwrites = self.choices.on_conflict == Some(OnConflict::Overwrite);
        for (track, values) in &old.0 {
            let (to, kind) =
                (self.job().target(track)?, change.kind.unwrap_or(values[0].1.field_type()));
            let (mut earlier, mut stored) = (Cursor(after.of(&to)), Cursor(taken.of(&to)));
            let (mut new, mut left) = (Vec::with_capacity(values.len()), Vec::new());
            let mut scaled = Cursor(scaled.of(track));
            for timed @ (time, value) in values {
                if scaled.at(*time).is_some() {
                    preview.note(Trouble::Scaled, track, timed);
                    if self.skips_scaled() {
                        left.push(timed.clone());
                        continue;
                    }
                }
                let (value, trouble) = match convert(value, change.scale, kind, self.choices.round)
                {
                    _ if *time < horizon => (None, Some(Trouble::Expired)),
                    Err(Unfit::Invalid) => (None, Some(Trouble::Invalid)),
                    Err(Unfit::Inexact) => (None, Some(Trouble::Inexact)),
                    Ok(it) if earlier.at(*time).is_some() => {
                        (overwrites.then_some(it), Some(Trouble::Merged))
                    }
                    Ok(it) if stored.at(*time).is_some_and(|other| *other != it) => {
                        (overwrites.then_some(it), Some(Trouble::Taken))
                    }
                    Ok(it) => (Some(it), None),
                };
                if let Some(trouble) = trouble {
                    preview.note(trouble, track, timed);
                }
                match value {
                    Some(value) => new.push((*time, value)),
                    None => left.push(timed.clone()),
                }
            }
            after.add(to, new);
            skipped.add(track.clone(), left);
        }
        Ok((after, skipped))
    }

    /// Turns each trouble into a note if a flag has decided it, and otherwise into an obstacle.
    fn judge(&self, preview: &mut Preview) {
        let choices = self.choices;
        let skips = match self.job().removal() {
            Removal::Drop(_) => "removes them, and keeps them only in the saved file",
            _ => "leaves them as they are",
        };
        let conflict = [
            (choices.on_conflict == Some(OnConflict::Skip), "--on-conflict skip", skips),
            (
                choices.on_conflict == Some(OnConflict::Overwrite),
                "--on-conflict overwrite",
                "writes them over the others",
            ),
        ];
        let unfit = [
            (choices.round, "--round", "rounds them"),
            (choices.skip_invalid, "--skip-invalid", skips),
        ];
        let expired = [(choices.skip_expired, "--skip-expired", skips)];
        let scaled = [
            (choices.skip_scaled, "--skip-scaled", skips),
            (choices.again.is_some() && !choices.skip_scaled, "--again", "scales them once more"),
        ];
        let drops = matches!(self.job().removal(), Removal::Drop(_));
        for (trouble, (count, example)) in &preview.troubles {
            let (what, flags) = match trouble {
                Trouble::Scaled => (
                    "came from an earlier command with the same factor",
                    &scaled[usize::from(drops)..],
                ),
                Trouble::Expired => {
                    ("would be dropped by the retention of the target", &expired[..])
                }
                Trouble::Invalid => ("cannot be converted", &unfit[1..]),
                Trouble::Inexact => {
                    ("would lose digits in the type of the target, which --as sets", &unfit[..])
                }
                Trouble::Merged => {
                    ("would become one with a value of another series", &conflict[..])
                }
                Trouble::Taken => {
                    ("would meet another value that the target has at that time", &conflict[..])
                }
            };
            let found = format!(
                "{count} value{} {what}, such as {example}",
                if *count == 1 { "" } else { "s" }
            );
            let offer = |(_, flag, effect): &(bool, &str, &str)| format!("{flag} {effect}");
            match flags.iter().find(|it| it.0) {
                Some(given) => preview.notes.push(format!("{found}; {}", offer(given))),
                None => preview.obstacles.push(format!(
                    "{found}; {}",
                    Vec::from_iter(flags.iter().map(offer)).join(", and ")
                )),
            }
        }
    }
}

impl Preview {
    fn note(&mut self, trouble: Trouble, track: &Track, value: &Timed) {
        self.troubles.entry(trouble).or_insert_with(|| (0, track.show(value))).0 += 1;
    }

    /// Fails if there are obstacles.
    pub fn check(&self) -> Result<()> {
        if !self.obstacles.is_empty() {
            stop!("stopped before any change: {}", self.obstacles.join("; and "));
        }
        Ok(())
    }
}

impl Counts {
    fn add(&mut self, saved: &Points) {
        let count = saved.count();
        self.values += count;
        // Scattered values, such as spikes, affect only their own windows of a continuous query.
        let together = if count <= PIECE_VALUES / 100 { 1 } else { usize::MAX };
        self.times.extend(saved.0.values().flat_map(|it| it.chunks(together)).map(span));
    }
}

/// Cuts series into groups of about one piece or one request, but never between two with the same target.
fn groups(sources: &[Source]) -> Vec<&[Source]> {
    let (mut values, mut bytes) = (0, 0);
    let is_joined = |one: &Source, next: &Source| {
        (values, bytes) = (values + one.values, bytes + one.key.len() + 2);
        let is_joined =
            one.target == next.target || values + next.values <= PIECE_VALUES && bytes < KEY_BYTES;
        if !is_joined {
            (values, bytes) = (0, 0);
        }
        is_joined
    };
    sources.chunk_by(is_joined).collect()
}

/// Cuts the times of a group into those of its pieces, the latest first. Each lies inside `recent` or outside it.
fn windows(group: &[Source], recent: &Range<i64>) -> Vec<Range<i64>> {
    let start = group.iter().map(|it| it.times.start).min().unwrap_or(0);
    let end = group.iter().map(|it| it.times.end).max().unwrap_or(0);
    let pieces = group.iter().map(|it| it.values).sum::<u64>().div_ceil(PIECE_VALUES);
    let even =
        (0..pieces).map(|at| start.saturating_add_unsigned(end.abs_diff(start) / pieces * at));
    let cuts = even.chain([end, recent.start, recent.end]).map(|it| it.clamp(start, end));
    Vec::from_iter(BTreeSet::from_iter(cuts)).windows(2).rev().map(|it| it[0]..it[1]).collect()
}
