//! Defines `Certainty`, which tells the caller of a failed write whether its rows may still get
//! stored. It appears in the errors of writes, and in the optional step-by-step log of a write
//! (`WriteHistory`).
//!
//! Invariant: a failure is `Definite` only if no node has stored the rows or will store them.

/// Whether rows that failed can still be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Certainty {
    /// Nothing was stored or will be. The rows were never sent, or the nodes refused them before
    /// appending them. If the rows failed because a deletion covers some of their values, this is
    /// true only of those values. The values of the rows' other fields are stored.
    Definite,
    /// The rows may be stored now, or later. If a deletion covers them, a node may have stored them
    /// before it knew that deletion, so a read may have returned them.
    Indefinite,
}
