//! Builds the notice about shard groups that cannot be ended early because they hold a point in the
//! future. The tasks that end groups supply its texts.

use std::{collections::BTreeMap, sync::Mutex};

use quorate_memory::MutexExt;
use quorate_protocol::{id::GroupId, message::Notice};

use crate::notice::notice;

/// Why a group should end early.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EarlyEndCause {
    Outdated,
    Large,
}

/// The description of each group that cannot end because it holds a point in the future.
#[derive(Default)]
pub(crate) struct HeldGroups(Mutex<BTreeMap<EarlyEndCause, BTreeMap<GroupId, String>>>);

impl HeldGroups {
    pub(crate) fn replace(&self, cause: EarlyEndCause, texts: BTreeMap<GroupId, String>) {
        self.0.locked().insert(cause, texts);
    }

    pub(crate) fn notice(&self) -> Option<Notice> {
        const MAX_NAMED: usize = 3;
        let all = self.0.locked();
        // A group with several causes gets the text of the first, because later entries replace
        // earlier ones.
        let texts: BTreeMap<_, _> = all.values().rev().flatten().collect();
        let mut details: Vec<_> =
            texts.values().take(MAX_NAMED).map(|text| (*text).clone()).collect();
        if texts.len() > MAX_NAMED {
            details.push(format!("and {} more", texts.len() - MAX_NAMED));
        }
        (!details.is_empty()).then(|| notice("group_held", false, details.join("; ")))
    }
}
