//! The messages of the op that finds fields without values.

use quorate_protocol::{
    id::{MetaIndex, PolicyId},
    message::{FieldsSearched, SearchFields},
};

use super::{Case, case};

pub(super) fn cases() -> [Case; 2] {
    let search = SearchFields { meta_index: MetaIndex(42), policy: PolicyId(2) };
    [
        case("search-fields", 64, search, b"<ids>"),
        case("fields-searched", 64, FieldsSearched {}, b"<ids>"),
    ]
}
