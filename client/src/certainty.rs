//! Says whether a failed write may still take effect. Errors and histories both use this.
//!
//! Invariant: a failure is `Definite` only if no node has stored the rows or will store them.

/// Whether rows that failed can still be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Certainty {
    /// Nothing was stored or will be: the rows were never sent, or refused before they were appended. For
    /// rows that a deletion covers, this holds for the covered values; the values of other fields are stored.
    Definite,
    /// The rows may be stored now, or later.
    Indefinite,
}
