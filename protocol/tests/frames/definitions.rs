//! The messages of the ops for users, continuous queries and subscriptions.

use quorate_protocol::{
    id::MetaIndex,
    message::{CheckPassword, DefinitionList, ListDefinitions, PasswordChecked},
};

use super::{Case, case};

pub(super) fn cases() -> [Case; 4] {
    let meta_index = MetaIndex(12);
    let list = DefinitionList { index: meta_index, edition: 301, now_ns: 7, is_admin: true };
    [
        case("list-definitions", 62, ListDefinitions { meta_index, edition: 300 }, b""),
        case("definition-list", 62, list, b"<runs><list>"),
        case("check-password", 62, CheckPassword { meta_index, name: "tel".to_owned() }, b"secret"),
        case("password-checked", 62, PasswordChecked { stamp: None }, b""),
    ]
}
