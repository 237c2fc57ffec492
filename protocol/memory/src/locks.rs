//! Takes the locks of the standard library without regard to poisoning, so that a panic in one
//! request does not fail all later ones.
//!
//! This is here because this crate lies below all those that start threads.

use std::sync::{LockResult, Mutex, MutexGuard, PoisonError};

/// Locks a mutex, also if a thread has panicked while it held it.
pub trait MutexExt<T> {
    /// Waits for the lock.
    fn locked(&self) -> MutexGuard<'_, T>;
}

impl<T> MutexExt<T> for Mutex<T> {
    #[inline]
    fn locked(&self) -> MutexGuard<'_, T> {
        ignore_poison(self.lock())
    }
}

/// Does the same as [`MutexExt`] for other calls, such as those of an `RwLock` or a `Condvar`.
#[inline]
pub fn ignore_poison<T>(result: LockResult<T>) -> T {
    result.unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use std::panic::catch_unwind;

    use super::*;

    #[test]
    fn a_mutex_stays_usable_after_a_panic() {
        let mutex = Mutex::new(7);
        let _ = catch_unwind(|| {
            let _held = mutex.locked();
            panic!("the holder fails");
        });
        assert!(mutex.is_poisoned());
        assert_eq!(*mutex.locked(), 7);
    }
}
