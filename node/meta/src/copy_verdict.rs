//! Decides at a start whether the [second copy](super::second_copy) replaces the metadata.
//!
//! Invariant: a copy is used only if it is intact and has every commit that was ever reported.
//! Releases up to 0.1.12 change the original alone, and a destroyed original cannot show that. So
//! the proof comes from the [witness](super::CommitWitness), which those releases erase. The check
//! changes nothing.

use std::path::Path;

use super::{
    error::StoreError,
    inspect::{Stored, inspect},
};
use crate::lmdb::last_commit;

/// What a start does with the second copy.
#[derive(Debug, PartialEq, Eq)]
pub enum CopyVerdict {
    /// There is no copy, or the original needs none.
    NotNeeded,
    /// The copy takes the place of the original.
    Replaces {
        /// What is wrong with the original, such as "is missing".
        damage: String,
    },
    /// The original is lost or older than the copy, and the copy must not be used.
    Unusable {
        /// Why not.
        reason: &'static str,
    },
}

/// Compares the metadata in `original` with its second copy. `witnessed` is the last commit that
/// the witness knows of, unless it was erased.
pub fn judge_copy(original: &Path, copy: &Path, witnessed: Option<u64>) -> CopyVerdict {
    if !copy.exists() {
        return CopyVerdict::NotNeeded;
    }
    let committed = last_commit(original).ok();
    let copied = last_commit(copy).ok();

    let stored = inspect(original);
    let damage = match &stored {
        Ok(Stored::Intact(_)) if committed >= copied => return CopyVerdict::NotNeeded,
        // The disk has lost a write, or somebody has put an old file back.
        Ok(Stored::Intact(_)) => "lacks its last changes".to_owned(),
        Ok(Stored::Nothing) => "is missing or empty".to_owned(),
        Ok(Stored::Damaged(what)) => format!("is damaged ({what})"),
        // The start refuses the files of a later version without changing them.
        Err(StoreError::Format { .. }) => return CopyVerdict::NotNeeded,
        Err(error) => format!("cannot be read ({error})"),
    };

    let reason = match (inspect(copy), copied, witnessed) {
        (Ok(Stored::Intact(_)), Some(copied), Some(witnessed)) => {
            // A crash between the two writes leaves the original one unreported commit ahead.
            if copied >= witnessed && committed <= Some(copied + 1) {
                return CopyVerdict::Replaces { damage };
            }
            "it lacks the last changes"
        }
        (Ok(Stored::Intact(_)), _, None) => {
            "it may lack changes, because an earlier release has used the directory since, or LOCK \
             was deleted"
        }
        // The damage of a copy may be what makes it look newer than the original.
        _ if matches!(stored, Ok(Stored::Intact(_))) => return CopyVerdict::NotNeeded,
        _ => "it is damaged too",
    };
    CopyVerdict::Unusable { reason }
}
