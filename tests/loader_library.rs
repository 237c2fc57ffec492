//! The file loader as a library.
