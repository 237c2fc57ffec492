//! Groups, bounds, closing and dying, on a thread and in the caller.

use std::{
    sync::mpsc,
    task::{Context, Waker},
};

use super::*;

/// Remembers group sizes; waits for a permit before each group.
struct Sums {
    groups: Arc<Mutex<Vec<usize>>>,
    gate: mpsc::Receiver<()>,
}

impl Log for Sums {
    type Item = u64;
    type Output = u64;

    fn commit(&mut self, group: Vec<u64>) -> Vec<u64> {
        let _ = self.gate.recv();
        assert!(!group.contains(&u64::MAX), "told to die");
        self.groups.lock().unwrap().push(group.len());
        group.into_iter().map(|item| item * 2).collect()
    }
}

const LIMITS: Limits = Limits { group_bytes: 1 << 20, queue_bytes: 8 * PERMIT_BYTES };

type Started = (Arc<Committer<Sums>>, mpsc::Sender<()>, Arc<Mutex<Vec<usize>>>);

fn start(executor: Executor) -> Started {
    let (open, gate) = mpsc::channel();
    let groups = Arc::new(Mutex::new(Vec::new()));
    let log = Sums { groups: Arc::clone(&groups), gate };
    let committer = Committer::start(log, executor, "sums", LIMITS).unwrap();
    (Arc::new(committer), open, groups)
}

#[tokio::test]
async fn waiting_items_share_a_group_and_the_queue_is_bounded_in_bytes() {
    let (committer, open, groups) = start(Executor::Thread);
    let tasks: Vec<_> = (0..20u64)
        .map(|item| {
            let committer = Arc::clone(&committer);
            tokio::spawn(async move { committer.submit(item, PERMIT_BYTES).await })
        })
        .collect();
    let CommitMode::Thread(front) = &committer.mode else { unreachable!() };
    while front.room.available_permits() > 0 {
        tokio::task::yield_now().await;
    }
    drop(open);
    for (item, task) in (0..).zip(tasks) {
        assert_eq!(task.await.unwrap(), Ok(item * 2));
    }
    let groups = groups.lock().unwrap();
    assert_eq!(groups.iter().sum::<usize>(), 20);
    assert!(groups.len() < 20, "no two items shared a group: {groups:?}");
    assert!(groups.iter().all(|size| *size <= 8), "more waited than allowed: {groups:?}");
}

#[tokio::test]
async fn without_room_an_item_is_refused_at_once_and_untouched() {
    let (committer, open, groups) = start(Executor::Thread);
    let waiting = tokio::spawn({
        let committer = Arc::clone(&committer);
        async move { committer.try_submit(1, 7 * PERMIT_BYTES).await }
    });
    tokio::task::yield_now().await;
    assert_eq!(committer.try_submit(2, 2 * PERMIT_BYTES).await, Err(TrySubmitError::Full));
    drop(open);
    assert_eq!(waiting.await.unwrap(), Ok(2));
    assert_eq!(groups.lock().unwrap().iter().sum::<usize>(), 1);
    committer.close().await;
    let closed = TrySubmitError::Submit(SubmitError::Closed);
    assert_eq!(committer.try_submit(2, 1).await, Err(closed));
}

#[tokio::test]
async fn an_unwanted_item_is_committed_only_if_it_need_not_wait_for_room() {
    let (committer, open, groups) = start(Executor::Thread);
    let queued = tokio::spawn({
        let committer = Arc::clone(&committer);
        async move { committer.submit_unless(1, 7 * PERMIT_BYTES, async {}).await }
    });
    tokio::task::yield_now().await;
    assert_eq!(
        committer.submit_unless(2, 2 * PERMIT_BYTES, async {}).await,
        Err(TrySubmitError::Full)
    );
    let wanted = committer.submit_unless(3, 2 * PERMIT_BYTES, std::future::pending());
    let (wanted, ()) = tokio::join!(wanted, async move { drop(open) });
    assert_eq!((queued.await.unwrap(), wanted), (Ok(2), Ok(6)));
    assert_eq!(groups.lock().unwrap().iter().sum::<usize>(), 2);
}

/// Remembers each group.
struct Groups(Arc<Mutex<Vec<Vec<u64>>>>);

impl Log for Groups {
    type Item = u64;
    type Output = u64;

    fn commit(&mut self, group: Vec<u64>) -> Vec<u64> {
        let mut seen = self.0.lock().unwrap();
        seen.push(group.clone());
        group
    }
}

#[tokio::test]
async fn a_caller_that_is_dropped_before_it_wakes_the_thread_holds_up_no_other() {
    let log = Groups(Arc::default());
    let seen = Arc::clone(&log.0);
    let committer = Committer::start(log, Executor::Thread, "groups", LIMITS).unwrap();
    let CommitMode::Thread(front) = &committer.mode else { panic!("no thread") };
    while !front.shared.state.locked().must_wake {
        thread::yield_now();
    }

    let mut first = Box::pin(committer.submit(1, 1));
    let mut second = Box::pin(committer.submit(2, 1));
    let mut context = Context::from_waker(Waker::noop());
    assert!(first.as_mut().poll(&mut context).is_pending());
    assert!(second.as_mut().poll(&mut context).is_pending());
    drop(first);

    assert_eq!(second.await, Ok(2));
    assert_eq!(*seen.lock().unwrap(), [[1, 2]]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_callers_keep_their_order() {
    let seen = Arc::new(Mutex::new(Vec::new()));
    let log = Groups(Arc::clone(&seen));
    let committer = Arc::new(Committer::start(log, Executor::Thread, "groups", LIMITS).unwrap());

    let tasks: Vec<_> = (0..8)
        .map(|task| {
            let committer = Arc::clone(&committer);
            tokio::spawn(async move {
                for item in 0..200 {
                    let item = task * 1000 + item;
                    assert_eq!(committer.submit(item, 1).await, Ok(item));
                }
            })
        })
        .collect();
    for task in tasks {
        task.await.unwrap();
    }
    committer.close().await;

    let seen = seen.lock().unwrap();
    let items: Vec<u64> = seen.concat();
    assert_eq!(items.len(), 1600);
    for task in 0..8 {
        let of_task = items.iter().filter(|item| **item / 1000 == task);
        assert!(of_task.is_sorted(), "task {task}");
    }
}

#[tokio::test]
async fn closing_commits_what_was_submitted_and_refuses_the_rest() {
    for executor in [Executor::Thread, Executor::Inline] {
        let (committer, open, _) = start(executor);
        for _ in 0..10 {
            open.send(()).unwrap();
        }
        let waiting = tokio::spawn({
            let committer = Arc::clone(&committer);
            async move { committer.submit(4, 1).await }
        });
        tokio::task::yield_now().await;
        committer.close().await;
        committer.close().await;
        assert_eq!(waiting.await.unwrap(), Ok(8));
        assert_eq!(committer.submit(1, 1).await, Err(SubmitError::Closed));
    }
}

#[tokio::test]
async fn a_dying_thread_is_not_taken_for_a_closed_one() {
    let (committer, open, _) = start(Executor::Thread);
    drop(open);
    assert_eq!(committer.submit(u64::MAX, 1).await, Err(SubmitError::Died));
    assert_eq!(committer.submit(1, 1).await, Err(SubmitError::Died));
    committer.close().await;
}

#[tokio::test]
async fn an_item_larger_than_the_queue_still_passes() {
    let (committer, open, _) = start(Executor::Thread);
    drop(open);
    assert_eq!(committer.submit(3, 100 * PERMIT_BYTES).await, Ok(6));
}
