//! This crate serves only Quorate's own crates, and has no stable API.
//!
//! The health of a Quorate cluster, as `quorate status` and the gateway's web page show it.
//!
//! ```no_run
//! # async fn example(client: quorate_client::Client) {
//! let status = quorate_status::Snapshot::take(&client).await;
//! for (severity, text) in quorate_status::problems(&status) {
//!     println!("{}: {text}", severity.word());
//! }
//! # }
//! ```
//!
//! A [`Snapshot`] holds a [`Survey`] of the nodes and the state of their [`Replicas`].
//! [`problems()`] says what needs attention, and [`describe()`] turns a snapshot into JSON.
//! [`usage`] shows what takes the space in a database.
//!
//! Invariant: taking a snapshot never fails. A node that cannot be reached counts as down, with the
//! reason.

mod continuous;
mod describe;
mod directions;
mod marks;
mod moves;
mod problems;
mod replicas;
mod snapshot;
mod summary;
mod survey;
pub mod usage;
pub mod words;

pub use self::continuous::continuous_queries;
pub use describe::{accounting, describe};
pub use directions::cannot_reach;
#[doc(hidden)]
pub use marks::AwaitedMarks;
pub use moves::describe_moves;
pub use problems::{Severity, problems};
pub use replicas::{Behind, Health, Replicas};
pub use snapshot::Snapshot;
pub use summary::{PolicyName, PolicyTotals};
pub use survey::{STATUS_TIMEOUT, Survey};
