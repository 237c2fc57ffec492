//! Prints the step-by-step log of a write (`WriteHistory`) as a tree: the write, its parts, the
//! owners of each part, and the steps of their copies.
//!
//! Invariant: the tree shows every recorded step once, with its time since the start of the write.
//! Parts appear in order of starting, and owners in order of id.

use std::fmt;

use quorate_protocol::{code::Code, id::NodeId, map::ClusterMap, text::counted};

use super::{HistoryEntry, Step, WriteHistory};
use crate::certainty::Certainty;

impl fmt::Display for WriteHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let entries = self.entries();
        let left_out = self.left_out();
        let recorder = &self.0;
        write!(f, "write to {:?}: ", recorder.database)?;
        write!(f, "{}, consistency {}", counted(recorder.rows, "row"), recorder.level)?;
        for entry in entries.iter().filter(|entry| entry.part.is_none()) {
            line(f, "", entry, &recorder.names)?;
        }
        let parts = distinct(entries.iter().filter_map(|entry| entry.part));
        for (at, part) in parts.iter().enumerate() {
            let last = at + 1 == parts.len() && left_out == 0;
            let (knot, trunk) = if last { ("└─", "   ") } else { ("├─", "│  ") };
            let of_part: Vec<&HistoryEntry> =
                entries.iter().filter(|entry| entry.part == Some(*part)).collect();
            write!(f, "\n{knot} part {}", part + 1)?;
            print_part(f, trunk, &of_part, &recorder.names)?;
        }
        if left_out > 0 {
            write!(
                f,
                "\n└─ and {}, for which history_bytes has no room",
                counted(left_out, "step")
            )?;
        }
        Ok(())
    }
}

/// Prints one part and its owners.
fn print_part(
    f: &mut fmt::Formatter<'_>,
    trunk: &str,
    entries: &[&HistoryEntry],
    names: &ClusterMap,
) -> fmt::Result {
    let started = entries.iter().find_map(|entry| match &entry.step {
        Step::Started { shard, rows, bytes } => Some((shard, rows, bytes)),
        _ => None,
    });
    if let Some((shard, rows, bytes)) = started {
        write!(f, ", shard {shard}: {}, {bytes} bytes", counted(*rows, "row"))?;
    }
    let own = entries.iter().filter(|entry| entry.owner.is_none());
    for entry in own.filter(|entry| !matches!(entry.step, Step::Started { .. })) {
        line(f, trunk, entry, names)?;
    }
    let mut owners: Vec<NodeId> = distinct(entries.iter().filter_map(|entry| entry.owner));
    owners.sort_unstable();
    for (at, owner) in owners.iter().enumerate() {
        let last = at + 1 == owners.len();
        let (knot, inner) = if last { ("└─", "   ") } else { ("├─", "│  ") };
        write!(f, "\n{trunk}{knot} node {}", names.name_of(*owner))?;
        for entry in entries.iter().filter(|entry| entry.owner == Some(*owner)) {
            line(f, &format!("{trunk}{inner}"), entry, names)?;
        }
    }
    Ok(())
}

fn line(
    f: &mut fmt::Formatter<'_>,
    trunk: &str,
    entry: &HistoryEntry,
    names: &ClusterMap,
) -> fmt::Result {
    let ms = entry.at.as_secs_f64() * 1e3;
    write!(f, "\n{trunk}{ms:>9.1} ms  ")?;
    entry.step.write_text(f, names)
}

fn distinct<T: PartialEq + Copy>(all: impl Iterator<Item = T>) -> Vec<T> {
    let mut found = Vec::new();
    for one in all {
        if !found.contains(&one) {
            found.push(one);
        }
    }
    found
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.write_text(f, &ClusterMap::default())
    }
}

impl Step {
    fn write_text(&self, f: &mut fmt::Formatter<'_>, names: &ClusterMap) -> fmt::Result {
        match self {
            Self::MapAsked => f.write_str("asked for a newer map"),
            Self::NodesAwaited { took } => {
                write!(f, "waited {took:.1?} for the initial connections")
            }
            Self::MetaAwaited { took } => {
                write!(f, "waited {took:.1?} for another write's metadata request")
            }
            Self::MetaAsked { fields, groups } => {
                let fields = counted(*fields, "new field");
                let groups = counted(*groups, "new group");
                write!(f, "asked metadata for {fields} and {groups}")
            }
            Self::MetaAnswered { refused: None } => f.write_str("metadata has them"),
            Self::MetaAnswered { refused: Some(code) } => {
                write!(f, "metadata lacks some of them: {code}")
            }
            Self::RoomAwaited { took, found: true } => {
                write!(f, "waited {took:.1?} for room in the budget")
            }
            Self::RoomAwaited { took, found: false } => {
                write!(f, "no room in the budget within {took:.1?}")
            }
            Self::RowsRefused { rows, code } => {
                write!(f, "{} not sent: {code}", counted(*rows, "row"))
            }
            Self::Rerouted { index } => write!(f, "routed again by the map of index {index}"),
            Self::NewVersion { version } => {
                write!(
                    f,
                    "sent again with version {version}, because the cluster's versions are ahead"
                )
            }
            Self::Returned { reached: true } => f.write_str("told the caller: reached"),
            Self::Returned { reached: false } => f.write_str("told the caller: failed"),
            Self::Started { shard, rows, bytes } => {
                write!(f, "shard {shard}: {}, {bytes} bytes", counted(*rows, "row"))
            }
            Self::Reached => f.write_str("level reached"),
            Self::Missed { code, certainty } => {
                let what = match certainty {
                    Certainty::Definite => "it is not stored",
                    Certainty::Indefinite => "it may be stored",
                };
                write!(f, "level missed: {code}; {what}")
            }
            Self::Sent { hints: 0 } => f.write_str("sent"),
            Self::Sent { hints } => write!(f, "sent, with {} for others", counted(*hints, "hint")),
            Self::Stored { sequence, buffered } => {
                let how = if *buffered { ", not synced yet" } else { "" };
                write!(f, "stored as {sequence}{how}")
            }
            Self::NotNow { code, pause } => write!(f, "{code}: again in {pause:.0?}"),
            Self::Failed { code, may_be_stored, detail } => {
                let what = if *may_be_stored { "may be stored" } else { "not stored" };
                // If the node is down, the detail already says so.
                match (code, detail.is_empty()) {
                    (_, true) => write!(f, "{what}: {code}"),
                    (Code::Unavailable, false) => write!(f, "{what}: {detail}"),
                    (_, false) => write!(f, "{what}: {code}: {detail}"),
                }
            }
            Self::Refused { code, detail } => {
                write!(f, "refused permanently: {code}")?;
                if detail.is_empty() { Ok(()) } else { write!(f, ": {detail}") }
            }
            Self::HintAsked { holder, why, with_copy } => {
                let how = if *with_copy { " with its own copy" } else { "" };
                write!(f, "asked node {} to keep a hint{how}: ", names.name_of(*holder))?;
                match why {
                    Code::Unavailable => f.write_str("this one is down"),
                    other => write!(f, "this one said {other}"),
                }
            }
            Self::Hinted { holder, sequence } => {
                write!(f, "node {} keeps a hint as {sequence}", names.name_of(*holder))
            }
            Self::HintRefused { holder, code } => {
                write!(f, "node {} keeps no hint: {code}", names.name_of(*holder))
            }
            Self::NoHolder => f.write_str("no node that is up keeps a hint"),
            Self::LetGo => f.write_str("abandoned: other writes need its memory"),
            Self::MarkAsked => f.write_str("too slow: asked for a repair mark"),
            Self::Marked { holder } => {
                write!(f, "node {} has marked it for repair", names.name_of(*holder))
            }
            Self::Abandoned => f.write_str("given up"),
        }
    }
}
