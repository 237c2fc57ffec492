//! The messages of the ops for users, continuous queries and subscriptions.

use quorate_protocol::{
    id::MetaIndex,
    message::{
        ArrivedTimesList, CheckPassword, CheckpointRead, DefinitionList, KeepTurn,
        ListArrivedTimes, ListDefinitions, PasswordChecked, ReadCheckpoint, TurnKept,
    },
};

use super::{Case, case};

pub(super) fn cases() -> [Case; 10] {
    let meta_index = MetaIndex(12);
    let list = DefinitionList { index: meta_index, edition: 301, now_ns: 7, is_admin: true };
    let kept = TurnKept {
        is_in_use: true,
        is_renewed: true,
        has_ended: false,
        until_ns: 300,
        heard_ns: 7,
    };
    [
        case("list-definitions", 62, ListDefinitions { meta_index, edition: 300 }, b""),
        case("definition-list", 62, list, b"<runs><list>"),
        case("check-password", 62, CheckPassword { meta_index, name: "tel".to_owned() }, b"secret"),
        case("password-checked", 62, PasswordChecked { stamp: None }, b""),
        case("keep-turn", 63, KeepTurn { runner: 7 }, b"\0"),
        case("turn-kept", 63, kept, b""),
        case("read-checkpoint", 63, ReadCheckpoint { meta_index }, b""),
        case("checkpoint-read", 63, CheckpointRead {}, b"<runs>"),
        case("list-arrived-times", 63, ListArrivedTimes { after: Some(300) }, b""),
        case(
            "arrived-times-list",
            63,
            ArrivedTimesList { position: 301, is_complete: true },
            b"\0",
        ),
    ]
}
