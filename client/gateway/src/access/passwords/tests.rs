//! Tests of fleets and of wrong passwords, under a paused clock.
//!
//! Invariant: the node here computes one hash at a time, as a real one does. The password of every
//! user is `right`.

use std::{
    net::Ipv4Addr,
    sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use futures_util::future::join_all;
use quorate_client::admin::Token;
use tokio::time::sleep;

use super::*;

const HASH_TIME: Duration = Duration::from_millis(120);

#[derive(Default)]
struct Node {
    hashing: tokio::sync::Mutex<()>,
    hashes: AtomicU32,
    fails: AtomicBool,
}

struct Scene {
    node: Arc<Node>,
    passwords: PasswordVerifier,
}

impl Scene {
    fn new() -> Self {
        let node = Arc::<Node>::default();
        let shared = Arc::clone(&node);
        let nodes: CheckAtNode = Box::new(move |login, _| {
            let node = Arc::clone(&shared);
            Box::pin(async move {
                if node.fails.load(Relaxed) {
                    return Err("down".to_owned());
                }
                let _turn = node.hashing.lock().await;
                node.hashes.fetch_add(1, Relaxed);
                sleep(HASH_TIME).await;
                Ok((login.secret == "right").then(|| token_hash(&login.user)))
            })
        });
        Self { node, passwords: PasswordVerifier::with_node_check(7, nodes) }
    }

    /// The status of a login from a host, as a user who was last changed at an index.
    async fn status_at(&self, host: u32, user: u32, since: u64, secret: &str) -> u16 {
        let login = PresentedLogin { user: user.to_string(), secret: secret.to_owned() };
        let rights = Arc::new(Token { hash: token_hash(&login.user), ..Token::lock() });
        let account = CachedAccount { rights, since: MetaIndex(since) };
        match self.passwords.check(Ipv4Addr::from_bits(host).into(), login, &account).await {
            Ok(true) => 204,
            Ok(false) => 401,
            Err(refusal) => refusal.status.as_u16(),
        }
    }

    async fn status(&self, host: u32, user: u32, secret: &str) -> u16 {
        self.status_at(host, user, 1, secret).await
    }

    /// Sends so many different wrong passwords at once, and then the right one.
    async fn burst(&self, host: u32, count: u32) -> Vec<u16> {
        let secrets: Vec<_> = (0..count).map(|at| at.to_string()).chain(["right".into()]).collect();
        join_all(secrets.iter().map(|secret| self.status(host, 0, secret))).await
    }

    fn hashes(&self) -> u32 {
        self.node.hashes.load(Relaxed)
    }
}

#[tokio::test(start_paused = true)]
async fn a_fleet_costs_one_hash_for_its_password_whether_that_is_right_or_outdated() {
    let scene = Scene::new();
    for (secret, status, hashes) in [("outdated", 401, 1), ("right", 204, 2)] {
        let together = join_all((0..600).map(|host| scene.status(host, 0, secret))).await;
        assert_eq!(together, [status; 600]);
        assert_eq!((scene.status(600, 0, secret).await, scene.hashes()), (status, hashes));
    }
}

#[tokio::test(start_paused = true)]
async fn a_hundred_users_are_checked_although_their_requests_have_gone() {
    for hosts in [1, 100] {
        let scene = Scene::new();
        let all = || join_all((0..100).map(|user| scene.status(user % hosts, user, "right")));
        let first = all().await;
        assert!(first.contains(&503) && first.iter().all(|status| [204, 503].contains(status)));
        sleep(Duration::from_secs(10)).await;
        assert_eq!((all().await, scene.hashes()), (vec![204; 100], 100));
    }
}

#[tokio::test(start_paused = true)]
async fn a_login_waits_for_its_own_slow_hash_but_not_for_that_of_another() {
    let scene = Scene::new();
    let busy = async {
        let _turn = scene.node.hashing.lock().await;
        sleep(3 * QUEUE_TIMEOUT).await;
    };
    let logins = join_all([0, 0, 1].map(|user| scene.status(1, user, "right")));
    assert_eq!(tokio::join!(busy, logins).1, [204, 204, 503]);
}

#[tokio::test(start_paused = true)]
async fn a_remembered_password_does_not_help_an_address_over_its_limit() {
    let scene = Scene::new();
    assert_eq!(scene.status(1, 0, "right").await, 204);
    let statuses = scene.burst(2, 20).await;
    assert_eq!((&statuses[..5], &statuses[5..]), (&[401; 5][..], &[503; 16][..]));
    assert_eq!((scene.status(2, 0, "right").await, scene.hashes()), (503, 6));
    // The wrong passwords of another address are no exception, and count.
    assert_eq!(scene.burst(3, 20).await, statuses);

    // An address goes on with what it has shown before.
    scene.burst(1, 20).await;
    assert_eq!([scene.status(1, 0, "right").await, scene.status(1, 1, "right").await], [204, 503]);
    sleep(ATTEMPT_INTERVAL).await;
    assert_eq!([scene.status(2, 0, "a").await, scene.status(2, 0, "b").await], [401, 503]);
    sleep(ATTEMPT_INTERVAL).await;
    assert_eq!(scene.status(2, 0, "right").await, 204);
}

#[tokio::test(start_paused = true)]
async fn a_wrong_password_counts_although_its_sender_hangs_up() {
    let scene = Scene::new();
    assert_eq!(scene.status(1, 0, "right").await, 204);
    assert_eq!(scene.burst(2, 5).now_or_never(), None);
    sleep(6 * HASH_TIME).await;
    assert_eq!(scene.status(2, 0, "right").await, 503);
}

#[tokio::test(start_paused = true)]
async fn one_outdated_password_keeps_no_neighbour_out() {
    let scene = Scene::new();
    for user in 1..20 {
        let outdated = join_all((0..500).map(|_| scene.status(1, 0, "outdated")));
        let (outdated, neighbour) = tokio::join!(outdated, scene.status(1, user, "right"));
        assert_eq!((outdated, neighbour), (vec![401; 500], 204));
    }
    assert_eq!(scene.hashes(), 20);
}

#[tokio::test(start_paused = true)]
async fn a_check_that_fails_is_no_wrong_password_and_no_faster_guess() {
    let scene = Scene::new();
    assert_eq!(scene.status(1, 0, "right").await, 204);
    scene.node.fails.store(true, Relaxed);
    assert_eq!(scene.burst(2, 20).await, [503; 21]);
    assert_eq!(join_all((1..13).map(|user| scene.status(3, user, "right"))).await, [503; 12]);
    scene.node.fails.store(false, Relaxed);
    sleep(ATTEMPT_INTERVAL).await;
    assert_eq!(join_all((1..13).map(|user| scene.status(3, user, "right"))).await, [204; 12]);
}

#[tokio::test(start_paused = true)]
async fn a_change_of_a_user_ends_only_the_wrong_answers() {
    let scene = Scene::new();
    for (since, hashes) in [(1, 2), (1, 2), (2, 3)] {
        assert_eq!(scene.status_at(1, 0, since, "right").await, 204);
        assert_eq!((scene.status_at(1, 0, since, "other").await, scene.hashes()), (401, hashes));
    }
}

#[tokio::test(start_paused = true)]
async fn full_queues_refuse_for_the_moment_and_show_nobody_which_password_is_right() {
    let scene = Scene::new();
    assert_eq!(scene.status(0, 0, "right").await, 204);
    let stalled = scene.node.hashing.lock().await;
    let crowd = (1..3_000)
        .map(|user| (user % 2 + 1, user))
        .chain((3..3_000).map(|number| (number, number)));
    let statuses = join_all(crowd.map(|(host, user)| scene.status(host, user, "right"))).await;
    assert!(statuses.iter().all(|status| *status == 503));
    assert_eq!(scene.passwords.checker.state.locked().queued_logins, MAX_QUEUED_LOGINS);
    assert_eq!(
        [scene.status(0, 0, "right").await, scene.status(5_000, 0, "right").await],
        [204, 503]
    );
    drop(stalled);
    sleep(3_000 * HASH_TIME).await;
    let state = scene.passwords.checker.state.locked();
    assert_eq!((state.queued_logins, state.pending_checks.len()), (0, 0));
}
