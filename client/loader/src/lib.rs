//! Loads files of line protocol and CSV into a Quorate cluster.
