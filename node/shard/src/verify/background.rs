//! Supports background verification (scrubbing), which goes over all shards in a *pass*.
//! `ShardCheck` verifies one shard, a page of about 1 MiB at a time. A small file saves the
//! position of the pass, so that it continues after a restart.
//!
//! Invariants: the saved checkpoint never passes a problem that was not reported yet. Only the data
//! that a shard held when its check began is read, so the check ends however fast the shard grows.
//! A shard that was closed before is closed afterwards. The caller limits the rate.
//! `docs/spec/shards.md`, section 17, has the format.

use std::{fs, io::Write, sync::Arc};

use bytes::Buf;
use quorate_protocol::{boxed, id::ShardId};

use super::Verification;
use crate::{
    ShardStore,
    check::{PAGE_BYTES, VerifyPhase, report::VerifyReport, runs::RunsCheck},
    error::ShardError,
    format::run::BlockKey,
};

/// The name of the progress file, in the directory of the shards' marker files.
const PROGRESS_FILE: &str = "verification";

/// The position from which the verification of one shard continues.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Checkpoint {
    /// The shard that is being verified.
    pub shard: ShardId,
    /// The offset up to which the file was read, apart from its tables and blocks.
    offset: u64,
    /// The last block that was found intact.
    block: BlockKey,
}

impl Checkpoint {
    /// The position before the first byte of a shard.
    pub const fn start_of(shard: ShardId) -> Self {
        Self { shard, offset: 0, block: BlockKey::versions(0) }
    }
}

/// The progress of background verification over all shards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Pass {
    /// When the last pass began, in ns since the Unix epoch.
    pub began_ns: u64,
    /// When the last complete pass ended; 0 if there was none.
    pub ended_ns: u64,
    /// The position of the running pass, or `None` between two passes.
    pub checkpoint: Option<Checkpoint>,
}

impl Pass {
    fn encode(&self) -> Vec<u8> {
        // The shard id `u64::MAX` stands for no checkpoint.
        let checkpoint = self.checkpoint.unwrap_or(Checkpoint::start_of(ShardId(u64::MAX)));
        let numbers = [self.began_ns, self.ended_ns, checkpoint.shard.0, checkpoint.offset];
        let numbers = numbers.into_iter().flat_map(u64::to_le_bytes);
        let body: Vec<u8> = numbers.chain(checkpoint.block.encode()).collect();
        [&crc32fast::hash(&body).to_le_bytes()[..], &body].concat()
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.try_get_u32_le().ok()? != crc32fast::hash(bytes) {
            return None;
        }
        let mut next = || bytes.try_get_u64_le().ok();
        let began_ns = next()?;
        let ended_ns = next()?;
        let shard = ShardId(next()?);
        let offset = next()?;
        let checkpoint = Checkpoint { shard, offset, block: BlockKey::decode(bytes)? };
        Some(Self { began_ns, ended_ns, checkpoint: (shard.0 != u64::MAX).then_some(checkpoint) })
    }
}

/// The background verification of one shard.
pub struct ShardCheck {
    verification: Verification,
    /// How far the check has come.
    pub checkpoint: Checkpoint,
    /// The length of the shard's file when the check began.
    file_bytes: u64,
    /// Whether the shard was open when the check began.
    was_open: bool,
    /// Identifies the node's current suspicion that the shard is damaged, if it has one. A good
    /// report clears that suspicion. A check that has skipped some of the shard clears none.
    suspicion: Option<u64>,
}

impl ShardStore {
    /// The saved state of the pass; `None` if there is no file. A damaged file makes a pass due.
    #[boxed]
    pub async fn load_pass(&self) -> Result<Option<Pass>, ShardError> {
        let path = self.inner.open.marker_directory().join(PROGRESS_FILE);
        let bytes = self.inner.executor.run(move || fs::read(path).ok()).await?;
        let due = Pass { began_ns: 0, ended_ns: 0, checkpoint: None };
        Ok(bytes.map(|bytes| Pass::decode(&bytes).unwrap_or(due)))
    }

    /// Saves the state in place and without a sync: if it is lost, some data is only verified
    /// twice.
    #[boxed]
    pub async fn save_pass(&self, pass: Pass) {
        let path = self.inner.open.marker_directory().join(PROGRESS_FILE);
        let save = move || {
            let file = fs::File::options().write(true).create(true).truncate(false).open(path);
            let mut file = file?;
            let bytes = pass.encode();
            file.write_all(&bytes).and_then(|()| file.set_len(bytes.len() as u64))
        };
        if let Ok(Err(error)) = self.inner.executor.run(save).await {
            tracing::debug!(%error, "the progress of verification could not be saved");
        }
    }

    /// Begins or continues the verification of a shard.
    #[boxed]
    pub async fn check_begin(&self, checkpoint: Checkpoint) -> Result<ShardCheck, ShardError> {
        let inner = Arc::clone(&self.inner);
        let shard = checkpoint.shard;
        let look = move || {
            let file = fs::metadata(inner.open.path(shard).join("data.mdb"));
            (file.map_or(0, |file| file.len()), inner.open.is_open(shard))
        };
        let (file_bytes, was_open) = self.inner.executor.run(look).await?;
        let verification =
            Verification { next_read_offset: Some(checkpoint.offset), ..self.verify_begin(shard) };
        let suspicion =
            self.losses().suspicion(shard).filter(|_| checkpoint == Checkpoint::start_of(shard));
        Ok(ShardCheck { verification, checkpoint, file_bytes, was_open, suspicion })
    }

    /// Verifies one more page, as [`Self::verify_page`] does. Also returns the approximate number
    /// of bytes that it has read.
    #[boxed]
    pub async fn check_page(
        &self,
        check: &mut ShardCheck,
    ) -> Result<(u64, Option<VerifyReport>), ShardError> {
        let shard = check.checkpoint.shard;
        let before = std::mem::replace(&mut check.verification, self.verify_begin(shard));
        let reads_file = before.next_read_offset.is_some();
        let read_before = before.read_bytes;
        let opening = before.opening;
        let (after, report) = self.verify_page(before).await?;
        check.verification = after;
        if let (Some(report), Some(suspicion)) = (&report, check.suspicion)
            && report.is_good()
        {
            self.losses().clear_suspicion(shard, suspicion);
        }

        // The verification starts over each time that the shard is opened. Skip the blocks that
        // were checked.
        if opening != check.verification.opening {
            let rest = RunsCheck::behind(check.checkpoint.block);
            check.verification.progress.phase = VerifyPhase::Runs(rest);
        }

        let mut bytes = check.verification.read_bytes - read_before;
        if reads_file {
            check.note_file();
        } else {
            bytes += check.note_page();
        }
        Ok((bytes, report))
    }

    /// Closes the shard again, unless it was open before or is being written.
    #[boxed]
    pub async fn check_end(&self, check: ShardCheck) -> Result<(), ShardError> {
        if !check.was_open {
            self.close_unwritten(check.checkpoint.shard).await?;
        }
        Ok(())
    }
}

impl ShardCheck {
    /// Notes how far the file was read.
    fn note_file(&mut self) {
        let unread = &mut self.verification.next_read_offset;
        *unread = unread.filter(|next| *next < self.file_bytes);
        self.checkpoint.offset = unread.unwrap_or(self.file_bytes);
    }

    /// Notes that a page was verified, and returns its approximate size in bytes.
    fn note_page(&mut self) -> u64 {
        let progress = &self.verification.progress;
        if let VerifyPhase::Runs(check) = &progress.phase
            && progress.report.is_good()
        {
            self.checkpoint.block = check.last_intact().unwrap_or(self.checkpoint.block);
        }
        // Each phase takes at least one page, so a small shard counts a share of its size for each.
        (self.file_bytes / 8).min(PAGE_BYTES as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, losses::Owner, tests::support::*};

    /// Makes a closed shard with one run of about four pages.
    fn fill(dir: &std::path::Path) {
        let store = open(Config::default(), dir);
        // Format 2 would compress the strings that make the shard large.
        write_format(&store, 1);
        let noise = |at: i64| at.wrapping_mul(0x9e37_79b9_7f4a_7c15_u64.cast_signed()) | 7;
        let cells: Vec<Cell> = (0..60_000).map(|time| cell(2, time, 2, noise(time))).collect();
        Journal::default().append(&store, SHARD, batch(SHARD, 1, &cells));
        fold(&store, SHARD).unwrap();
        now(store.close());
    }

    #[test]
    fn a_store_that_restarts_every_few_pages_still_verifies_a_large_shard() {
        let dir = scratch();
        fill(dir.path());
        let mut checkpoints = Vec::new();
        let mut starts = 0;

        let report = 'starts: loop {
            starts += 1;
            assert!(starts < 20, "it makes no progress: {checkpoints:?}");
            let store = open(Config::default(), dir.path());
            let saved = now(store.load_pass()).unwrap().and_then(|pass| pass.checkpoint);
            assert_eq!(saved, checkpoints.last().copied());
            let mut check =
                now(store.check_begin(saved.unwrap_or(Checkpoint::start_of(SHARD)))).unwrap();
            while saved.unwrap_or(Checkpoint::start_of(SHARD)) == check.checkpoint {
                if let (_, Some(report)) = now(store.check_page(&mut check)).unwrap() {
                    break 'starts report;
                }
            }

            checkpoints.push(check.checkpoint);
            now(store.save_pass(Pass {
                began_ns: 1,
                ended_ns: 0,
                checkpoint: Some(check.checkpoint),
            }));
            now(store.close());
        };

        assert!(report.is_good(), "{:?}", report.problems);
        assert!(
            starts >= 4 && report.rows < 30_000,
            "{starts} starts, the last read {}",
            report.rows
        );
    }

    #[test]
    fn any_cut_or_flip_of_the_progress_file_makes_a_whole_pass_due() {
        let dir = scratch();
        let store = open(tiny(), dir.path());
        let path = dir.path().join(PROGRESS_FILE);
        let saved =
            Pass { began_ns: 5, ended_ns: 3, checkpoint: Some(Checkpoint::start_of(SHARD)) };
        now(store.save_pass(saved));
        assert_eq!(now(store.load_pass()).unwrap(), Some(saved));
        let intact = fs::read(&path).unwrap();
        for at in 0..intact.len() {
            let mut flipped = intact.clone();
            flipped[at] ^= 1 << (at % 8);
            for damaged in [&flipped, &intact[..at]] {
                fs::write(&path, damaged).unwrap();
                let due = Pass { began_ns: 0, ended_ns: 0, checkpoint: None };
                assert_eq!(now(store.load_pass()).unwrap(), Some(due), "{damaged:?}");
            }
        }
    }

    #[test]
    fn a_good_shard_is_cleared_of_suspicion_and_closed_again() {
        let dir = scratch();
        let store = open(tiny(), dir.path());
        Journal::default().append(&store, SHARD, batch(SHARD, 1, &[cell(1, 1, 0, 1)]));
        fold(&store, SHARD).unwrap();
        now(store.close());
        let store = open(tiny(), dir.path());
        for is_suspected_again in [true, false] {
            store.losses().note(Owner::Here, Some(SHARD), None);
            let mut check = now(store.check_begin(Checkpoint::start_of(SHARD))).unwrap();
            if is_suspected_again {
                store.losses().suspect(SHARD);
            }
            while now(store.check_page(&mut check)).unwrap().1.is_none() {}
            assert_eq!(store.stats().open, 1);
            now(store.check_end(check)).unwrap();
            assert_eq!(store.stats().open, 0);
            assert_eq!(store.losses().suspicion(SHARD).is_some(), is_suspected_again);
        }
    }
}
