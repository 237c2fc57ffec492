//! The endpoints that take points.
//!
//! `lines`, `prometheus` and `otlp` each parse one format. `batching` cuts a request into batches,
//! and `pipeline` keeps several of them in flight to the `store`. `cached` does that with the
//! series of earlier requests.
//!
//! Invariant: a request succeeds only when its stored points have reached the consistency level.

pub(crate) mod batching;
mod cached;
mod fuzzing;
pub(crate) mod lines;
pub(crate) mod otlp;
mod pipeline;
pub(crate) mod prometheus;
