//! The extra threads of one job: an ordered parallel map, and a thread of lower priority.
//!
//! Invariant: results are taken in the order of their items, on the calling thread, so the number
//! of threads changes nothing but the time. The threads of the map inherit the priority of the
//! caller. All extra threads have ended when the call returns.

use std::{
    collections::BTreeMap,
    sync::{Mutex, mpsc},
    thread,
};

use quorate_memory::MutexExt;

/// Runs `make` for each item on `threads` helpers, and passes the results to `take` until that
/// fails. With one thread, the caller does everything. Helpers do not wait for `take`, so all
/// results together must fit into memory.
pub(crate) fn in_order<T: Send, R: Send, E>(
    threads: usize,
    items: impl Iterator<Item = T> + Send,
    make: impl Fn(T) -> R + Sync,
    mut take: impl FnMut(R) -> Result<(), E>,
) -> Result<(), E> {
    let items = Mutex::new(items.enumerate().fuse());
    let next = || {
        let (at, item) = items.locked().next()?;
        Some((at, make(item)))
    };

    let helpers = if threads > 1 { threads } else { 0 };

    thread::scope(|scope| {
        let (done, results) = mpsc::channel();
        for done in std::iter::repeat_n(done, helpers) {
            let made = std::iter::from_fn(&next);

            // A helper stops when the items run out, or when `take` has failed and the receiver is
            // gone.
            let help = move || made.map(|result| done.send(result)).find(Result::is_err).is_none();
            // If a thread cannot start, the other threads do its share.
            let name = format!("{}-helper", thread::current().name().unwrap_or("store"));
            let _ = thread::Builder::new().name(name).spawn_scoped(scope, help);
        }

        // Results arrive in any order, so each waits here until the earlier ones were taken. The
        // calling thread makes the remaining items itself if there are no helpers.
        let mut early = BTreeMap::new();
        let mut wanted = 0;
        for (at, result) in results.into_iter().chain(std::iter::from_fn(&next)) {
            early.insert(at, result);
            while let Some(result) = early.remove(&wanted) {
                take(result)?;
                wanted += 1;
            }
        }
        Ok(())
    })
}

/// Runs `work` at a priority that is lower by `nice`, and waits for it. That takes a new thread,
/// because a thread cannot raise its priority again. If none can start, the caller does the work.
pub(crate) fn at_lower_priority<T: Send>(name: &str, nice: u8, work: impl Fn() -> T + Sync) -> T {
    // On other systems, `nice` would lower the priority of the whole process.
    if nice == 0 || !cfg!(target_os = "linux") {
        return work();
    }

    let lowered = || {
        let _ = rustix::process::nice(nice.into());
        let done = work();
        // The allocator keeps freed memory for each thread, and only that thread can return it.
        quorate_memory::release();
        done
    };
    thread::scope(|scope| {
        match thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, lowered) {
            Ok(thread) => thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)),
            Err(_) => work(),
        }
    })
}

#[cfg(test)]
mod tests {
    use std::sync::Barrier;

    use super::*;

    #[test]
    fn results_come_in_order_until_the_first_failure() {
        for threads in [1, 3] {
            // The first items end only if they all run at once.
            let together = Barrier::new(threads);
            let mut taken = Vec::new();
            let make = |item: usize| {
                if item < threads {
                    together.wait();
                }
                item
            };
            let take = |item| {
                taken.push(item);
                if item == 50 { Err(item) } else { Ok(()) }
            };
            assert_eq!(in_order(threads, 0..100, make, take), Err(50));
            assert_eq!(taken, (0..=50).collect::<Vec<_>>());
        }
    }
}
