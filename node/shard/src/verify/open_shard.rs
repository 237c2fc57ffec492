//! Runs the [checks](crate::check) of pages and tables on a shard that is open.
//!
//! Invariant: these checks read no blocks, and change nothing.

use std::ops::Range;

use crate::{
    build::work::WriteJob,
    check::{
        VerifyPhase,
        precheck::{check_tables, is_no_block, tables_agree},
        tables::IdsCheck,
    },
    error::ShardError,
    format::{run::KEY_LEN, tables::TABLE_NAMES},
    store::handle::OpenShard,
};

/// The part of a file that an audit has read.
#[derive(Default)]
pub(super) struct AuditCoverage {
    pub(super) read_bytes: u64,
    /// The ranges of the file that are neither tables nor blocks, ascending.
    pub(super) unread: Vec<Range<u64>>,
}

impl OpenShard {
    /// Audits the pages of the open file, except those of blocks, which the verification of their
    /// run checks.
    pub(super) fn audit(&self) -> Result<AuditCoverage, ShardError> {
        let mut coverage = AuditCoverage::default();
        self.env.audit_with(&mut |audit| {
            let audit = audit.listing(is_no_block).run(&TABLE_NAMES)?;
            coverage =
                AuditCoverage { read_bytes: audit.read_bytes(), unread: audit.unread_ranges() };
            // That verification also repairs the headers of the entries that the blocks share.
            audit.check_large(|key| key.len() != KEY_LEN)
        })?;
        Ok(coverage)
    }

    /// Whether the tables of series agree with each other, whatever their checksum says.
    pub(crate) fn tables_agree(&self, job: WriteJob<'_>) -> Result<bool, ShardError> {
        tables_agree(&self.env, &self.path, VerifyPhase::Ids(IdsCheck::default()), &|| {
            job.yield_cpu();
            job.check_cancelled()
        })
    }

    /// Checks the tables again before they are rewritten, because the rewrite would give their
    /// damage a checksum.
    pub(crate) fn check_again(&self) -> Result<(), ShardError> {
        self.env
            .audit_with(&mut |audit| audit.listing(|_, _| false).run(&TABLE_NAMES).map(drop))?;
        check_tables(&self.env, &self.path, VerifyPhase::default())
    }

    /// Checks the pages and the tables of a file that is about to be sent. A
    /// [`BlockCheck`](crate::check::image::BlockCheck) must follow.
    pub(crate) fn check_for_image(&self) -> Result<(), ShardError> {
        self.audit()?;
        check_tables(&self.env, &self.path, VerifyPhase::Ids(IdsCheck::default()))
    }
}
