//! The generated load of `quorate demo`, and the check of every value that it has written.

pub mod fleet;
pub mod ledger;
pub mod verify;
