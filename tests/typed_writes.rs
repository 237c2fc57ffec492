//! Writing the types of an application, and the recorder for the `metrics` crate.
