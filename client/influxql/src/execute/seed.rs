//! Puts a seed before the rows of each group, from which `fill(previous, 30d)` fills the first windows.
//!
//! A lookup gives the time of each group's last point before the range. The groups whose last points lie in the same window
//! then share one read of that window.
//!
//! Invariants: a group that has a seed appears, even if it has no rows in the range. Only one batch of seeds is held at a time.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use quorate_protocol::select::{Condition, Grid};

use super::{
    piece::{Peeked, Piece, Pieces, Run},
    scan::Scanning,
    stage::start,
};
use crate::{
    column::Frame,
    error::Error,
    plan::tree::{Scan, Seeded},
};

/// The bytes that the tag values of a batch may take in a request, and what each value takes beside its text.
const REQUEST_BYTES: usize = 8 << 10;
const VALUE_OVERHEAD: usize = 3;

pub(super) struct Seeding {
    run: Arc<Run>,
    range: Peeked,
    earlier: Peeked,
    window: Option<(Box<Scan>, Arc<Grid>)>,
    filled: Vec<bool>,
    /// The seeds of the next groups. Each has one frame for each reduction, of at most one row.
    seeds: VecDeque<Piece>,
}

impl Pieces for Seeding {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Piece>, Error>> {
        Box::pin(async move {
            // The future of a batch is large, and this one is made for every piece.
            while self.seeds.is_empty() && Box::pin(self.read_batch()).await? {}
            self.range.load().await?;
            Ok(match (self.seeds.front(), &self.range.head) {
                (Some(seed), Some(rows)) if rows.group < seed.group => self.range.head.take(),
                (Some(_), _) => self.seeds.pop_front(),
                (None, _) => self.range.head.take(),
            })
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.range.pieces.skip(group);
    }
}

impl Seeding {
    pub(super) fn new(Seeded { range, earlier, window, filled }: Seeded, run: &Arc<Run>) -> Self {
        let (range, earlier) = (start(range, None, run), start(earlier, None, run));
        Self { run: Arc::clone(run), range, earlier, window, filled, seeds: VecDeque::new() }
    }

    /// Finds the seeds of the next groups. Returns false if there are no more groups.
    async fn read_batch(&mut self) -> Result<bool, Error> {
        let (mut batch, mut request, mut memory) = (Vec::new(), 0, 0);
        while request < REQUEST_BYTES
            && memory < self.run.text_at_once()
            && let Some(mut last) = last_rows(&mut self.earlier, &self.run).await?
        {
            for (frame, _) in last.frames.iter_mut().zip(&self.filled).filter(|it| !*it.1) {
                *frame = Frame::default();
            }
            request += last.group.iter().map(|value| value.len() + VALUE_OVERHEAD).sum::<usize>();
            memory += size_of::<Piece>() + last.held.bytes();
            batch.push(last);
        }
        if batch.is_empty() {
            return Ok(false);
        }
        if let Some((scan, grid)) = &self.window {
            reduce_windows(&mut batch, scan, grid, &self.run).await?;
        }
        for mut seed in batch {
            seed.frames.iter_mut().for_each(|frame| frame.times.fill(Seeded::TIME));
            if !seed.frames.iter().all(Frame::is_empty) {
                self.seeds.push_back(seed);
            }
        }
        Ok(true)
    }
}

/// Takes the next group of a node, and returns the last row of each of its frames.
async fn last_rows(node: &mut Peeked, run: &Run) -> Result<Option<Piece>, Error> {
    node.load().await?;
    let Some(group) = node.head.as_ref().map(|head| Arc::clone(&head.group)) else {
        return Ok(None);
    };
    let mut last = Vec::new();
    while let Some(piece) = node.head.take_if(|head| head.group == group) {
        last.resize_with(last.len().max(piece.frames.len()), Frame::default);
        for (kept, frame) in last.iter_mut().zip(&piece.frames).filter(|it| !it.1.is_empty()) {
            *kept = frame.slice(frame.len() - 1..frame.len());
            kept.detach();
        }
        drop(piece);
        run.budget.pause().await;
        node.load().await?;
    }
    Piece::new(group, last, &run.budget).await.map(Some)
}

/// Replaces each last point of some ascending groups with the result of its window.
async fn reduce_windows(
    batch: &mut [Piece],
    scan: &Scan,
    grid: &Grid,
    run: &Arc<Run>,
) -> Result<(), Error> {
    // Each window has the positions of its groups and reductions, in ascending order.
    let mut windows = BTreeMap::<(i64, i64), Vec<(usize, usize)>>::new();
    for (at, piece) in batch.iter_mut().enumerate() {
        for (number, frame) in piece.frames.iter_mut().enumerate() {
            if let Some(time) = std::mem::take(frame).times.pop() {
                windows.entry(grid.bounds(time)).or_default().push((at, number));
            }
        }
    }
    for (window, wanted) in windows {
        let groups = Vec::from_iter(wanted.iter().map(|(at, _)| &batch[*at].group[..]));
        let mut results = Peeked::new(Scanning::new(narrowed(scan, window, &groups), None, run));
        while let Some(result) = last_rows(&mut results, run).await? {
            let Ok(at) = batch.binary_search_by(|it| it.group.cmp(&result.group)) else { continue };
            let seed = &mut batch[at];
            for (number, (kept, frame)) in seed.frames.iter_mut().zip(result.frames).enumerate() {
                if wanted.binary_search(&(at, number)).is_ok() {
                    *kept = frame;
                }
            }
            let bytes = seed.frames.iter().map(Frame::bytes).sum();
            seed.held.reserve(bytes).await?;
        }
    }
    Ok(())
}

/// The scan for one window of some groups. It also reads the other combinations of their tag values.
fn narrowed(scan: &Scan, (start, end): (i64, i64), groups: &[&[Bytes]]) -> Box<Scan> {
    let mut narrow = Box::new(scan.clone());
    let query = &mut narrow.query;
    (query.from, query.to) = (query.from.max(start), query.to.min(end));
    let tests = scan.dimensions.iter().enumerate().map(|(at, key)| {
        let values = BTreeSet::from_iter(groups.iter().filter_map(|group| group.get(at)));
        Condition::TagIn { key: key.clone().into(), values: values.into_iter().cloned().collect() }
    });
    query.condition = query.condition.take().into_iter().chain(tests).reduce(Condition::and);
    narrow
}
