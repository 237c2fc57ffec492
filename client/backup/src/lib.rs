//! Backs a Quorate cluster up into a directory, and restores it.
