//! The form in which a client sends a `Selection`, the filters and aggregates of a query, to a
//! node.
//!
//! The public `Selection` has separate fields for its output and for its optional grouping by tags
//! and time. On the wire, a grouping is instead one more variant of the output, `Groups`. The
//! public [`Output`](super::Output) cannot gain a `Groups` variant, because that would break
//! programs that match on all of its variants.
//!
//! Invariant: a selection without a grouping has no byte for one. A grouping with deviations or
//! areas is a variant of its own, so that a node which does not know them cannot misread it.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::{Condition, Grid, Grouping, Pick};

#[derive(Serialize, Deserialize)]
pub(super) struct Selection {
    measurement: Option<Bytes>,
    series: Vec<Bytes>,
    condition: Condition,
    fields: Vec<Bytes>,
    from: i64,
    to: i64,
    output: Output,
}

#[derive(Serialize, Deserialize)]
enum Output {
    Rows { newest_first: bool, limit: u64 },
    Picked(Pick),
    Windows(Grid),
    Versions { newest_first: bool, limit: u64 },
    Groups(Box<Grouping>),
    GroupsWithStates { grouping: Box<Grouping>, deviations: bool, areas: bool },
}

impl From<super::Selection> for Selection {
    fn from(selection: super::Selection) -> Self {
        use super::Output as Public;
        let super::Selection { measurement, series, condition, fields, from, to, output, grouping } =
            selection;
        let output = match (grouping, output) {
            (Some(grouping), _) if grouping.deviations || grouping.areas => {
                let Grouping { deviations, areas, .. } = *grouping;
                Output::GroupsWithStates { grouping, deviations, areas }
            }
            (Some(grouping), _) => Output::Groups(grouping),
            (None, Public::Rows { newest_first, limit }) => Output::Rows { newest_first, limit },
            (None, Public::Picked(pick)) => Output::Picked(pick),
            (None, Public::Windows(grid)) => Output::Windows(grid),
            (None, Public::Versions { newest_first, limit }) => {
                Output::Versions { newest_first, limit }
            }
        };
        Self { measurement, series, condition, fields, from, to, output }
    }
}

impl From<Selection> for super::Selection {
    fn from(selection: Selection) -> Self {
        use super::Output as Public;
        let Selection { measurement, series, condition, fields, from, to, output } = selection;
        let (output, grouping) = match output {
            Output::Rows { newest_first, limit } => (Public::Rows { newest_first, limit }, None),
            Output::Picked(pick) => (Public::Picked(pick), None),
            Output::Windows(grid) => (Public::Windows(grid), None),
            Output::Versions { newest_first, limit } => {
                (Public::Versions { newest_first, limit }, None)
            }
            Output::Groups(grouping) => (Public::Windows(grouping.grid.clone()), Some(grouping)),
            Output::GroupsWithStates { mut grouping, deviations, areas } => {
                grouping.deviations = deviations;
                grouping.areas = areas;
                (Public::Windows(grouping.grid.clone()), Some(grouping))
            }
        };
        Self { measurement, series, condition, fields, from, to, output, grouping }
    }
}
