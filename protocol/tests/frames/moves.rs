//! The messages of the ops that ask for moves and report them.

use quorate_protocol::{
    id::{MetaIndex, NodeId},
    map::Wish,
    message::{ListMoves, LoadRead, MakeWish, MoveList, ReadLoad, WishMade},
};

use super::{Case, case};

pub(super) fn cases() -> [Case; 6] {
    let meta_index = MetaIndex(12);
    let deadline_ms = 5000;
    let wish = Wish::Drain { node: NodeId(3), leave: true };
    [
        case("make-wish", 61, MakeWish { meta_index, deadline_ms, wish, dry_run: false }, b""),
        case("wish-made", 61, WishMade { index: MetaIndex(13) }, b"<plan>"),
        case("list-moves", 61, ListMoves { meta_index, deadline_ms }, b""),
        case("move-list", 61, MoveList { index: meta_index }, b"<plan>"),
        case("read-load", 61, ReadLoad {}, b""),
        case("load-read", 61, LoadRead {}, b"<load>"),
    ]
}
