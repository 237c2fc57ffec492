//! The commands and links of the manual.
