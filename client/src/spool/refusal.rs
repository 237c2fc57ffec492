//! Decides what a spool (a writer's queue on disk) does with points whose write has failed. It
//! either keeps retrying them, or gives up and saves them in its subdirectory `refused/`.
//!
//! Invariant: the spool gives up only if the points themselves are at fault. Any other failure,
//! even an unknown one, would affect the later points too. Such a failure ends with time or with an
//! operator's help, so the points wait.

use quorate_protocol::code::Code;

use crate::{lookup::check_changeable, write::target::TargetDatabase};

/// Whether points that have failed with this code are refused permanently.
pub(crate) fn is_permanent_refusal(code: Code, target: &TargetDatabase) -> bool {
    match code {
        // A database refuses all points as invalid while it is being restored, which is only
        // temporary.
        Code::Invalid => {
            let map = target.core.topology.map();
            map.database_named(&target.database)
                .is_none_or(|database| check_changeable(database).is_ok())
        }
        // An operator could raise a limit, but the points that exceed it must not block the other
        // points until then.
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
