//! Translates errors of the shard store into failures for peers.
//!
//! Invariant: damaged data is reported as `Io`, so that the reader turns to another owner. A lack
//! of read transactions is reported as `Busy`.

use quorate_protocol::{code::Code, message::Failure};

use super::LocalReplicas;
use crate::shard::{EnvError, ScanError, ShardError};

impl LocalReplicas {
    /// The failure for a scan that has met an error or damaged data.
    pub(crate) fn scan_failure(&self, error: &ScanError) -> Failure {
        match error {
            ScanError::Shard(error) => self.shard_failure(error),
            damaged => self.cx.failure(Code::Io, damaged.to_string()),
        }
    }

    pub(crate) fn shard_failure(&self, error: &ShardError) -> Failure {
        let code = code(error);
        let retry_after_ms =
            if code == Code::Busy { self.cx.config.shard.busy_retry_ms } else { 0 };
        Failure { retry_after_ms, ..self.cx.failure(code, error.to_string()) }
    }
}

const fn code(error: &ShardError) -> Code {
    match error {
        ShardError::Gone(_) => Code::ShardGone,
        ShardError::Closed => Code::ShuttingDown,
        ShardError::TooManyBuckets { .. } | ShardError::PointOfManyWrites(_) => Code::LimitExceeded,
        ShardError::TooManyRows { .. } => Code::TooLarge,
        ShardError::TooManyRuns(_) | ShardError::Env(EnvError::ReadersFull { .. }) => Code::Busy,
        ShardError::Env(EnvError::Full { .. }) => Code::DiskFull,
        ShardError::BadImage { .. } => Code::Corrupt,
        ShardError::ImageChanged(_) => Code::NotReady,
        ShardError::NotEmpty(_) => Code::AlreadyExists,
        _ => Code::Io,
    }
}

#[cfg(test)]
mod tests {
    use quorate_protocol::code::Class;

    use super::*;

    #[test]
    fn a_shard_without_a_free_reader_slot_is_busy_and_not_broken() {
        let path = std::path::PathBuf::from("shards/7");
        let full = code(&ShardError::Env(EnvError::ReadersFull { path: path.clone() }));
        assert_eq!((full, full.class()), (Code::Busy, Class::Retry));
        let source = std::io::Error::other("gone").into();
        assert_eq!(code(&ShardError::Env(EnvError::Lmdb { path, source })), Code::Io);
    }
}
