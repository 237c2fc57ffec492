//! Builds notices: conditions of this node that an operator should see.
//!
//! Invariant: each module builds the notices about its own subject from memory, and each notice
//! says what to do. A kind that asks nothing of an operator belongs in [`Notice::is_information`].
//! Any other notice ends when its cause ends.

use quorate_protocol::message::Notice;

/// Builds a notice. `stops` says that the node cannot do its work while the notice lasts.
pub(crate) fn notice(kind: &str, stops: bool, detail: impl Into<String>) -> Notice {
    Notice { kind: kind.to_owned(), detail: detail.into(), stops }
}
