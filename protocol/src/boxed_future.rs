//! A boxed future whose code is compiled only in the crate that creates it. This saves compile time
//! in the crates that call an async function.
//!
//! Invariant: only [`Boxed::new`] names the code that polls and drops the inner future, so a crate
//! that merely awaits or drops a [`Boxed`] compiles none of that code. Unlike a boxed `dyn Future`,
//! a `Boxed` needs no single lifetime for everything that the future borrows.

use std::{
    mem::ManuallyDrop,
    pin::Pin,
    task::{Context, Poll},
};

/// The inner future, until it is dropped.
type InnerFutureSlot<F> = Option<Pin<Box<F>>>;

/// A future on the heap, which is polled and dropped through pointers to functions. `#[boxed]`
/// creates it.
#[must_use = "futures do nothing unless they are awaited"]
pub struct Boxed<F: Future> {
    slot: ManuallyDrop<InnerFutureSlot<F>>,
    poll: fn(&mut InnerFutureSlot<F>, &mut Context<'_>) -> Poll<F::Output>,
    drop: fn(&mut InnerFutureSlot<F>),
}

impl<F: Future> Boxed<F> {
    /// Boxes a future. Call this in a function that is `#[inline(never)]`, and neither generic nor
    /// `async`. Otherwise the crates that call that function compile the future's code again.
    pub fn new(future: F) -> Self {
        Self {
            slot: ManuallyDrop::new(Some(Box::pin(future))),
            poll: |slot, context| match slot {
                Some(future) => future.as_mut().poll(context),
                None => Poll::Pending,
            },
            drop: |slot| *slot = None,
        }
    }
}

impl<F: Future> Future for Boxed<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        (self.poll)(&mut self.slot, context)
    }
}

impl<F: Future> Drop for Boxed<F> {
    fn drop(&mut self) {
        (self.drop)(&mut self.slot);
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin, sync::Arc, task::Waker};

    use super::*;

    #[test]
    fn a_boxed_future_gives_its_output_and_drops_what_it_holds() {
        let context = &mut Context::from_waker(Waker::noop());
        assert_eq!(pin!(Boxed::new(async { 7 })).poll(context), Poll::Ready(7));

        let shared = Arc::new(());
        let mut waiting = Boxed::new(async {
            let _held = Arc::clone(&shared);
            pending::<()>().await;
        });
        assert_eq!(Arc::strong_count(&shared), 1);
        assert!(Pin::new(&mut waiting).poll(context).is_pending());
        assert_eq!(Arc::strong_count(&shared), 2);
        drop(waiting);
        assert_eq!(Arc::strong_count(&shared), 1);
    }
}
