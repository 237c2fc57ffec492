//! The messages of the ops that find out who reaches whom.

use quorate_protocol::{
    id::NodeId,
    message::{DialBack, DialledBack, Probe, Probed, Relay, Relayed, Unreached},
};

use super::{Case, case};

pub(super) fn cases() -> [Case; 6] {
    let from = NodeId(1);
    let to = NodeId(3);
    let unreached = vec![Unreached { node: to, by_gateway: true, reason: None }];
    [
        case("relay", 64, Relay { to, is_snapshot: false, deadline_ms: 250 }, b"<append>"),
        case("relayed", 64, Relayed {}, b"<answer>"),
        case("probe", 64, Probe { from, forwarded: false, deadline_ms: 2000, to: vec![to] }, b""),
        case("probed", 64, Probed { unreached }, b""),
        case("dial-back", 64, DialBack { addr: "n4:7100".to_owned() }, b""),
        case("dialled-back", 64, DialledBack { unreached: None }, b""),
    ]
}
