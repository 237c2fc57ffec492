//! Batches the checks that the client's map is current. Such a check, a *confirmation*, needs a
//! majority of the nodes. Calls that need one at the same time, such as quorum reads, share a
//! single confirmation.
//!
//! Invariants: a call gets only the result of a confirmation that began after the call did, because
//! an earlier one may have missed a change. If no confirmation is running, a call starts its own at
//! once. No call waits for more than [`MAX_GATHER_DELAY`] before its confirmation begins, or
//! depends on another caller being polled.

use std::{sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use tokio::{sync::watch, time::timeout};

use super::current::UnconfirmedReason;

/// The longest time that a call waits for the running checks of the map to finish, before the next
/// check starts anyway. Without a limit, that wait would add a whole round trip on a slow link.
const MAX_GATHER_DELAY: Duration = Duration::from_millis(5);

type ConfirmationResult = Result<(), UnconfirmedReason>;
/// A shared check that the client's map is current, before that check has begun. It consists of the
/// check's time limit, and the channel that will carry its result.
type QueuedConfirmation = (Duration, watch::Receiver<Option<ConfirmationResult>>);

/// The confirmations of one client: those that are running, and the one that calls can still join.
#[derive(Default)]
pub(crate) struct MapConfirmations {
    /// The number of confirmations under way.
    running: watch::Sender<usize>,
    /// The shared confirmation that has not begun yet, if there is one.
    next: Mutex<Option<QueuedConfirmation>>,
}

/// A guard that counts one check of the client's map as running, until the guard is dropped.
pub(super) struct RunningConfirmation<'a>(&'a MapConfirmations);

/// Sends the result of a shared check of the client's map to the calls that wait for it. If this
/// sender is dropped without a result, each of those calls runs a check of its own.
pub(super) struct ConfirmationSender(watch::Sender<Option<ConfirmationResult>>);

impl MapConfirmations {
    fn begin(&self) -> RunningConfirmation<'_> {
        self.running.send_modify(|running| *running += 1);
        RunningConfirmation(self)
    }

    /// Joins the next shared check that the client's map is current, and returns its result. Only
    /// calls with the same time limit share a check. If this call is the first to join, it invokes
    /// `spawn`, which must start a task for [`Self::run`].
    ///
    /// An `Err` means that there is no check to share. The caller must then run its own check,
    /// while it holds the guard in the `Err`.
    pub(super) async fn share(
        &self,
        limit: Duration,
        spawn: impl FnOnce(ConfirmationSender),
    ) -> Result<ConfirmationResult, RunningConfirmation<'_>> {
        let (mut result, next) = {
            let mut waiting = self.next.locked();
            // `has_changed` fails if the sender was dropped. That check will never run, so it
            // cannot be joined.
            let open = waiting.clone().filter(|(_, result)| result.has_changed().is_ok());
            let is_running = *self.running.borrow() > 0;
            match open {
                // Join the check that is waiting to begin.
                Some((theirs, result)) if theirs == limit => (result, None),
                // The running checks began too early for this call, so prepare the next one.
                None if is_running => {
                    let (next, result) = watch::channel(None);
                    *waiting = Some((limit, result.clone()));
                    (result, Some(ConfirmationSender(next)))
                }
                // Either no check is running or waiting, or the waiting one has another time limit.
                _ => return Err(self.begin()),
            }
        };
        if let Some(next) = next {
            spawn(next);
        }
        // The channel changes only once, to the result. An error means that no result will come.
        let _ = result.changed().await;
        let outcome = result.borrow().clone();
        outcome.ok_or_else(|| self.begin())
    }

    /// Runs `confirmation`, a check that the client's map is current, and sends its result to all
    /// calls that share it. It first waits briefly, so that more calls can join. The future must do
    /// nothing before it is polled.
    pub(super) async fn run(
        &self,
        next: ConfirmationSender,
        confirmation: impl Future<Output = ConfirmationResult>,
    ) {
        let mut running = self.running.subscribe();
        let _ = timeout(MAX_GATHER_DELAY, running.wait_for(|running| *running == 0)).await;
        let _running = self.begin();
        // Close the check before it begins, so that no later call gets its result.
        *self.next.locked() = None;
        next.0.send_replace(Some(confirmation.await));
    }
}

impl Drop for RunningConfirmation<'_> {
    fn drop(&mut self) {
        self.0.running.send_modify(|running| *running -= 1);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::{
        task::JoinSet,
        time::{Instant, sleep},
    };

    use super::*;

    /// Makes a call at each of these times, with confirmations that take `takes`. Returns when each
    /// confirmation began, and when each call ended. All times are in ms.
    async fn calls(times: &[u64], takes: u64) -> (Vec<u128>, Vec<u128>) {
        let all = Arc::new(MapConfirmations::default());
        let start = Instant::now();
        let begun = Arc::new(Mutex::new(Vec::new()));
        let mut calls = JoinSet::new();

        for &time in times {
            let all = Arc::clone(&all);
            let begun = Arc::clone(&begun);
            let confirm = move || {
                let begun = Arc::clone(&begun);
                async move {
                    begun.lock().unwrap().push(start.elapsed().as_millis());
                    sleep(Duration::from_millis(takes)).await;
                    ConfirmationResult::Ok(())
                }
            };

            calls.spawn(async move {
                sleep(Duration::from_millis(time)).await;
                let owned = Arc::clone(&all);
                let confirmation = confirm();
                let spawn = move |next: ConfirmationSender| {
                    tokio::spawn(async move { owned.run(next, confirmation).await });
                };
                if let Err(_running) = all.share(Duration::from_secs(2), spawn).await {
                    let _ = confirm().await;
                }
                start.elapsed().as_millis()
            });
        }

        let ended = calls.join_all().await;
        let begun = begun.lock().unwrap().clone();
        (begun, ended)
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_calls_share_the_next_confirmation_and_never_one_that_has_begun() {
        assert_eq!(calls(&[0, 1, 2, 5, 20], 4).await, (vec![0, 4, 8, 20], vec![4, 8, 8, 12, 24]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_confirmation_holds_up_later_calls_only_for_a_moment() {
        assert_eq!(calls(&[0, 1, 2], 1_000).await, (vec![0, 6], vec![1_000, 1_006, 1_006]));
    }

    #[tokio::test]
    async fn a_call_confirms_alone_if_the_shared_confirmation_is_dropped() {
        let all = MapConfirmations::default();
        let limit = Duration::from_secs(2);
        let _first = all.begin();
        for _ in 0..2 {
            let mut is_spawned = false;
            assert!(all.share(limit, |_| is_spawned = true).await.is_err());
            assert!(is_spawned);
        }
    }
}
