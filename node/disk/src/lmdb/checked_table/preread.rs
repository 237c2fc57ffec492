//! Reads the committed pages that a call into LMDB will need, before that call.
//!
//! The node survives an unreadable page only in its own code, and LMDB does not check the
//! neighbours that it fetches. The pages that a write transaction has changed are in memory. All
//! others are those of the last commit, and still cover the same keys, so a search of that commit
//! finds them.
//!
//! Invariant: safety does not depend on this file. If LMDB meets an unreadable page that was not
//! read here, the process ends, and the file keeps its last commit.

use super::{Place, Tree};
use crate::lmdb::faults::touch;

/// How far from the leaf of a key a call may get.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Reach {
    /// A cursor may step to the previous leaf, or to the next one.
    Step,
    /// A deletion may refill a page of any height from a neighbour, or merge it with one. The
    /// merged page then has the page after that as its neighbour.
    Rebalance,
}

impl Reach {
    /// The number of neighbours on each side.
    const fn neighbours(self) -> usize {
        match self {
            Self::Step => 1,
            Self::Rebalance => 2,
        }
    }
}

impl Tree<'_> {
    /// Reads the path to a key. If its value has pages of its own, LMDB frees them by the header of
    /// the first one, which the value's first byte follows.
    pub(super) fn preread_entry(&self, key: &[u8]) -> heed::Result<()> {
        touch_start(self.get(key)?.unwrap_or_default());
        Ok(())
    }

    /// Reads all pages of the tree, and the headers of its large values.
    pub(super) fn preread_all(&self) -> heed::Result<()> {
        let mut place = self.seek(&|_| false)?;
        while let Some((_, value)) = self.next(&mut place)? {
            touch_start(value);
        }
        Ok(())
    }

    /// Reads the pages within reach of the place after the keys for which `is_before` holds.
    pub(super) fn preread_around(
        &self,
        is_before: &impl Fn(&[u8]) -> bool,
        reach: Reach,
    ) -> heed::Result<()> {
        let Some(leaf) = self.seek(is_before)? else { return Ok(()) };
        let page = leaf.extent.page();
        let surrounded = &self.checked.surrounded;
        if surrounded.get().is_some_and(|(known, reached)| known == page && reached >= reach) {
            return Ok(());
        }

        self.preread_neighbours(leaf, reach)?;
        if reach == Reach::Rebalance {
            for height in 2..self.root.map_or(0, |root| root.height()) {
                let Some(branch) = self.descend(height, is_before)? else { break };
                self.preread_first_leaf(branch)?;
                self.preread_neighbours(branch, reach)?;
            }
        }
        surrounded.set(Some((page, reach)));
        Ok(())
    }

    /// Reads the pages of the same height on both sides of a page.
    fn preread_neighbours(&self, middle: Place<'_>, reach: Reach) -> heed::Result<()> {
        let height = middle.extent.height();
        let mut lower = middle.lower;
        let mut upper = middle.upper;

        for _ in 0..reach.neighbours() {
            if let Some(key) = lower
                && let Some(previous) = self.descend(height, &|other| other < key)?
            {
                self.preread_first_leaf(previous)?;
                lower = previous.lower;
            }
            if let Some(key) = upper
                && let Some(next) = self.descend(height, &|other| other <= key)?
            {
                self.preread_first_leaf(next)?;
                upper = next.upper;
            }
        }
        Ok(())
    }

    /// Reads the first leaf below a branch. LMDB takes a key from there when it moves that child.
    fn preread_first_leaf(&self, place: Place<'_>) -> heed::Result<()> {
        if place.extent.height() > 1 {
            self.seek(&|other| place.lower.is_some_and(|lower| other <= lower))?;
        }
        Ok(())
    }
}

fn touch_start(value: &[u8]) {
    touch(value.get(..1).unwrap_or_default());
}
