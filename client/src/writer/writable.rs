//! The values that a [`Writer`](super::Writer) accepts.
//!
//! Invariant: a `Point` is borrowed and never copied, even if it is passed through a reference or a
//! smart pointer.

use std::{borrow::Cow, ops::Deref};

use quorate_protocol::point::{Point, PointError};

use crate::to_point::{PointTime, ToPoint, Untimed};

/// A value that a [`Writer`](super::Writer) can write. These types implement it:
///
/// - a [`Point`];
/// - a [`trait@ToPoint`] type with a `#[point(time)]` field, which is written at that time;
/// - a [`trait@ToPoint`] type without a time, which is written at the time of the call. Calls
///   within one step of the clock get times that differ by a nanosecond, so that their points do
///   not overwrite each other;
/// - a reference or smart pointer to any of these.
///
/// The compiler infers `Via`; it only keeps these implementations from overlapping. To make your
/// own type writable, derive [`trait@ToPoint`], or implement it together with [`PointTime`] or
/// [`Untimed`].
#[diagnostic::on_unimplemented(
    message = "a writer cannot write `{Self}`",
    note = "pass a `Point`, or a struct with `#[derive(ToPoint)]`",
    note = "a manual `impl ToPoint` also needs `impl PointTime` or `impl Untimed`"
)]
pub trait Writable<Via> {
    /// Converts the value. `now` returns the current time in nanoseconds since the Unix epoch.
    #[doc(hidden)]
    fn writable_point(&self, now: impl FnOnce() -> i64) -> Result<Cow<'_, Point>, PointError>;
}

/// The marker types for the `Via` parameter.
mod via {
    pub struct Point;
    pub struct OwnTime;
    pub struct CallTime;
    pub struct Pointer<Via>(Via);
}

impl Writable<via::Point> for Point {
    fn writable_point(&self, _: impl FnOnce() -> i64) -> Result<Cow<'_, Point>, PointError> {
        Ok(Cow::Borrowed(self))
    }
}

impl<T: ToPoint + PointTime> Writable<via::OwnTime> for T {
    fn writable_point(&self, _: impl FnOnce() -> i64) -> Result<Cow<'_, Point>, PointError> {
        self.to_point().map(Cow::Owned)
    }
}

impl<T: ToPoint + Untimed> Writable<via::CallTime> for T {
    fn writable_point(&self, now: impl FnOnce() -> i64) -> Result<Cow<'_, Point>, PointError> {
        self.to_builder().at(now()).map(Cow::Owned)
    }
}

impl<Via, P: Deref<Target: Writable<Via>>> Writable<via::Pointer<Via>> for P {
    fn writable_point(&self, now: impl FnOnce() -> i64) -> Result<Cow<'_, Point>, PointError> {
        P::Target::writable_point(self, now)
    }
}
