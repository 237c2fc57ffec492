//! Puts the rows of subqueries, or of several sources with one name, into the groups of the statement that reads them.
//!
//! Invariant: the feeds deliver the new groups one after another, so only one group is collected at a time. If the
//! feeds have the same groups already, their rows are merged as they come.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;

use super::{
    collect::Collector,
    piece::{Group, Peeked, Piece, Pieces, Run},
    scan::Scanning,
    shape,
    stage::Staging,
};
use crate::{
    error::Error,
    plan::tree::{Feed, Gather, Shape, Work},
};

pub(super) struct Gathering {
    run: Arc<Run>,
    /// Each feed, and how many rows of its head have been taken.
    feeds: Vec<(Peeked, usize)>,
    dimensions: usize,
    merges: bool,
    collector: Collector,
}

impl Pieces for Gathering {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Piece>, Error>> {
        Box::pin(async move {
            loop {
                if let Some(piece) = self.collector.pop().await? {
                    return Ok(Some(piece));
                }
                for (feed, _) in &mut self.feeds {
                    feed.load().await?;
                }
                let heads = self.feeds.iter().filter_map(|(feed, _)| feed.head.as_ref());
                let first =
                    self.run.first(heads.filter_map(|head| head.group.get(..self.dimensions)));
                let Some(group) = first.map(Group::from) else { return Ok(None) };
                if self.merges { self.merge(&group)? } else { self.collect(&group).await? }
            }
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.feeds.iter_mut().for_each(|(feed, _)| feed.pieces.skip(group));
    }
}

impl Gathering {
    pub(super) fn new(
        Gather { feeds, dimensions, keeps_groups, work }: Gather,
        run: &Arc<Run>,
    ) -> Self {
        let feeds = feeds.into_iter().map(|feed| match feed {
            Feed::Scan(scan) => Peeked::new(Scanning::new(scan, run)),
            Feed::Subquery(stage, shape) => Peeked::new(Subquery {
                run: Arc::clone(run),
                stage: Staging::new(*stage, shape.slots.len(), run),
                shape,
            }),
        });
        let (feeds, merges) = (
            feeds.map(|feed| (feed, 0)).collect(),
            keeps_groups && matches!(work, Work::Sort { .. }),
        );
        Self {
            run: Arc::clone(run),
            feeds,
            dimensions,
            merges,
            collector: Collector::new(work, run),
        }
    }

    /// Collects all rows of a group.
    async fn collect(&mut self, group: &[Bytes]) -> Result<(), Error> {
        for (feed, _) in &mut self.feeds {
            while let Some(piece) = feed.head.take_if(|head| head.group.starts_with(group)) {
                self.collector.add_rows(group, piece.into_frame());
                self.collector.account()?;
                feed.load().await?;
            }
        }
        Ok(())
    }

    /// Collects the rows of a group up to the time that all feeds have reached.
    fn merge(&mut self, group: &[Bytes]) -> Result<(), Error> {
        let heads = self.feeds.iter().filter_map(|(feed, _)| feed.head_in(group));
        let reached = self.run.first(heads.filter_map(|head| head.times().last().copied()));
        for (feed, taken) in &mut self.feeds {
            let Some(head) = feed.head_in(group) else { continue };
            let end = reached.map_or(0, |reached| self.run.count_until(head.times(), reached));
            let rows = head.frames.first().map(|frame| frame.slice(*taken..end));
            self.collector.add_rows(group, rows.unwrap_or_default());
            *taken = end;
            if end == head.times().len() {
                (feed.head, *taken) = (None, 0);
            }
        }
        self.collector.account()
    }
}

/// The rows of a subquery, in the shape that the statement around it needs.
struct Subquery {
    run: Arc<Run>,
    stage: Staging,
    shape: Shape,
}

impl Pieces for Subquery {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Piece>, Error>> {
        Box::pin(async move {
            while let Some(piece) = self.stage.next().await? {
                let group = Arc::clone(&piece.group);
                let frame = shape::computed(&self.shape, &group, piece.into_frame())?;
                // An empty piece would not tell a merge which time this feed has reached.
                if !frame.is_empty() {
                    return Piece::new(group, vec![frame], &self.run.budget).map(Some);
                }
            }
            Ok(None)
        })
    }

    fn skip(&mut self, group: &[Bytes]) {
        self.stage.skip(group);
    }
}
