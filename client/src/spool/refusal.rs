//! Decides whether points that the cluster has not taken wait in a spool, or are set aside in `refused/`.
//!
//! Invariant: only a fault of the points themselves sets them aside. Every other reason, also an unknown one, holds for the
//! points behind them too, and ends with time or with the help of an operator.

use quorate_protocol::code::Code;

use crate::{lookup::check_changeable, write::target::Target};

/// Whether points that have failed with this code are refused for good.
pub(crate) fn is_for_good(code: Code, target: &Target) -> bool {
    match code {
        // A database has this answer to all points while it is being restored.
        Code::Invalid => {
            let map = target.core.topology.map();
            map.database_named(&target.database)
                .is_none_or(|database| check_changeable(database).is_ok())
        }
        // A limit could be raised, but the points that meet it must not hold up the others meanwhile.
        Code::LimitExceeded
        | Code::SeriesLimit
        | Code::FutureTime
        | Code::Malformed
        | Code::TooLarge
        | Code::Corrupt
        | Code::TypeConflict
        | Code::Deleted
        | Code::OutOfGroup
        | Code::ShardGone => true,
        _ => false,
    }
}
