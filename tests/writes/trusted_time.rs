//! All clocks of a cluster jump ahead. Nothing is given up for its age until the new time has held
//! for a day of running, or is confirmed. After a jump of more than a month, the earlier groups
//! wait for the confirmation.

use std::time::Duration;

use quorate_certs::{Existing, Role, UnixTime};
use quorate_client::{Client, Env, config::ClientConfig};
use quorate_protocol::{code::Code, id::NodeId};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan},
    limit::simulated,
    observe::{queues, total, wait_healthy, wait_until},
    ql::{notices, put, ql},
    seams::Skewed,
};
use tokio::time::sleep;

const ONE: NodeId = NodeId(1);
const THREE: NodeId = NodeId(3);
const HOUR: i64 = 3_600_000;
const DAY: i64 = 24 * HOUR;
const YEARS: i64 = 1_100 * DAY;
/// In this time the nodes read each other's clocks, and look for expired data several times.
const A_WHILE: Duration = Duration::from_secs(15);
/// At this rate of the clocks, a day takes 144 s.
const FAST_RATE: u32 = 600;

struct Scene {
    cluster: Cluster,
    client: Client,
    /// The right time at the beginning, in seconds.
    begun: u64,
}

impl Scene {
    /// A cluster that keeps points for 30 days, with one point of today and one that is 20 days
    /// old.
    async fn start(plan: Plan, seed: u64) -> Self {
        let plan = plan.configured(|_, config| {
            config.retention_check_s = 1;
            config.expiry_s = 1;
        });
        let mut cluster = Cluster::simulated_with(plan, seed).await;
        let client = cluster.client().await;
        ql(&client, "CREATE DATABASE metrics WITH DURATION 30d SHARD DURATION 1d NAME raw").await;
        let scene = Self { begun: client.env().clock.wall_ns() / 1_000_000_000, cluster, client };
        scene.put(0).await;
        scene.put(20).await;
        scene
    }

    /// The same cluster, once its clocks have been years ahead for a day.
    async fn after_a_day_ahead(nodes: u64, seed: u64) -> Self {
        let mut scene = Self::start(Plan { clock_rate: FAST_RATE, ..Plan::of(nodes) }, seed).await;
        scene.cluster.set_all_clocks(YEARS);
        scene.wait_for_a_day().await;
        assert_eq!(scene.points().await, 2, "{nodes} nodes");
        let alert = scene.alert().await;
        assert!(alert.contains("ahead by 1100 days"), "{alert}");
        scene
    }

    /// Waits until clocks at [`FAST_RATE`] trust their last jump.
    async fn wait_for_a_day(&self) {
        sleep(Duration::from_hours(26) / FAST_RATE).await;
        wait_until("the wait to end", async || self.notice().await.is_empty()).await;
        sleep(A_WHILE).await;
    }

    fn groups(&self) -> usize {
        self.cluster.node(ONE).map().policies().map(|policy| policy.groups.len()).sum()
    }

    async fn alert(&self) -> String {
        notices(&self.client, "time_unconfirmed").await
    }

    async fn put(&self, days_old: u64) {
        let line = format!("m v=1 {}", self.begun - days_old * 86_400);
        put(&self.client, "raw", &line).await.unwrap();
    }

    async fn points(&self) -> usize {
        ql(&self.client, "SELECT v FROM m").await.lines().count()
    }

    async fn notice(&self) -> String {
        notices(&self.client, "clock_jump").await
    }

    async fn cut_power(&mut self) {
        for node in self.cluster.ids() {
            self.cluster.crash(node, Keep::Synced);
        }
        for node in self.cluster.ids() {
            self.cluster.bury(node).await;
        }
    }

    async fn start_at(&mut self, ahead_ms: i64) {
        self.cluster.set_all_clocks(ahead_ms);
        for node in self.cluster.ids() {
            self.cluster.restart(node).await;
        }
        wait_healthy(&self.client, &self.cluster.ids()).await;
    }

    /// Runs a command. It checks certificates by its own clock, which is therefore the system's.
    async fn type_in(&mut self, command: &str) -> Result<(), String> {
        let dir = tempfile::tempdir().unwrap();
        let roles = [Role::Admin].into_iter().collect();
        let authority = self.cluster.authority();
        let now = UnixTime::now();
        let certs = authority.issue_client(dir.path(), "operator", roles, now, Existing::Refuse);
        let line =
            format!("quorate {command} --connect {} --certs", self.cluster.seeds().join(","));
        let mut words: Vec<_> = line.split(' ').map(str::to_owned).collect();
        words.push(certs.unwrap().display().to_string());
        let env = self.cluster.client_env();
        let ahead = Env::system().clock.wall_ns().cast_signed() - env.clock.wall_ns().cast_signed();
        let clock = std::sync::Arc::new(Skewed::new(env.clock, ahead / 1_000_000));
        quorate::in_process::run(words, Env { clock, ..env }).await
    }
}

#[test]
#[ignore = "slow"]
fn starts_with_a_fast_clock_delete_nothing_also_without_a_saved_time() {
    for (nodes, has_file) in [(1, true), (1, false), (3, true), (3, false)] {
        simulated(async {
            let mut scene = Scene::start(Plan::of(nodes), 7301).await;
            sleep(A_WHILE).await;
            for node in scene.cluster.ids() {
                scene.cluster.stop(node).await;
                if !has_file {
                    let path = scene.cluster.data(node).join("time");
                    scene.cluster.memory(node).replace(&path, Vec::new());
                }
            }
            for ahead in [YEARS, YEARS, 0] {
                scene.start_at(ahead).await;
                // This brings the wrong time into the metadata.
                ql(&scene.client, "CREATE DATABASE other").await;
                sleep(A_WHILE).await;
                assert_eq!(scene.points().await, 2, "{nodes} nodes, {has_file}, {ahead}");
                let notice = scene.notice().await;
                assert_eq!(notice.contains("ahead by 1100 days"), ahead > 0, "{notice}");
                if ahead > 0 {
                    scene.cut_power().await;
                }
            }
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn a_jump_in_the_first_second_of_a_node_deletes_nothing() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(1), 7305).await;
        scene.cluster.set_all_clocks(YEARS);
        sleep(A_WHILE).await;
        assert_eq!(scene.points().await, 2);
        scene.cluster.finish().await;
    });
}

#[test]
fn a_jump_costs_no_point_hint_or_deletion_until_it_is_confirmed() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(3), 7302).await;
        let up = [ONE, NodeId(2)];
        for old in [5, 6] {
            let time = scene.begun - old * 86_400;
            ql(&scene.client, &format!("DELETE FROM m WHERE time = {time}s")).await;
        }
        let records = |scene: &Scene| scene.cluster.node(ONE).map().deletions[0].len();
        let before = records(&scene);
        scene.cluster.stop(THREE).await;
        scene.put(1).await;
        sleep(A_WHILE).await;
        scene.cluster.set_all_clocks(YEARS);
        sleep(A_WHILE).await;
        // The client's clock is as wrong. It drops only the point that is really too old.
        scene.put(2).await;
        scene.put(31).await;
        assert_eq!((scene.points().await, records(&scene)), (4, before));
        let hints = total(&queues(&scene.client, &up).await.unwrap());
        assert!(hints.pending > 0 && hints.expired == 0, "{hints:?}");

        let client = scene.client.clone();
        let refused = client.admin().confirm_time(scene.begun * 1_000_000_000).await;
        assert_eq!(refused.unwrap_err().code(), Code::Invalid);
        let time = client.admin().cluster_time().await.unwrap();
        let roles = [Role::Write, Role::Read].into_iter().collect();
        let user = scene.cluster.authority().issue_client_in_memory("user", roles, UnixTime::now());
        let user = scene.cluster.client_as(user.unwrap(), ClientConfig::default()).await.unwrap();
        let refused = user.admin().confirm_time(time.now_ns).await;
        assert_eq!(refused.unwrap_err().code(), Code::Unauthorised);
        user.close().await;
        sleep(A_WHILE).await;
        assert_eq!(scene.points().await, 4);

        client.admin().confirm_time(time.now_ns).await.unwrap();
        sleep(A_WHILE).await;
        assert_eq!(scene.points().await, 0);
        // The node that has missed the confirmation learns it from the others.
        scene.cluster.restart(THREE).await;
        wait_healthy(&client, &scene.cluster.ids()).await;
        sleep(A_WHILE).await;
        assert_eq!(scene.notice().await, "");
        scene.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_that_was_off_for_months_works_at_once_and_says_what_waits() {
    for nodes in [1, 3] {
        simulated(async {
            let mut scene = Scene::start(Plan::of(nodes), 7303).await;
            scene.cut_power().await;
            scene.start_at(100 * DAY).await;
            scene.begun += 100 * 86_400;
            scene.put(0).await;
            scene.type_in("status --wait healthy").await.unwrap();
            // A new member has never seen the earlier time, and waits all the same.
            scene.cluster.join().await;
            sleep(A_WHILE).await;
            let notice = scene.notice().await;
            let waiting = notice.matches("keeps 2 expired shard groups").count();
            assert_eq!((waiting as u64, scene.points().await), (nodes + 1, 3), "{notice}");
            scene.type_in("node-ctl confirm-time --yes").await.unwrap();
            sleep(A_WHILE).await;
            scene.cut_power().await;
            scene.start_at(100 * DAY).await;
            sleep(A_WHILE).await;
            assert_eq!((scene.notice().await, scene.points().await), (String::new(), 1));
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn a_start_before_the_release_makes_retention_wait_for_nothing() {
    // The simulated clocks begin before the release, so the right time of this test lies years
    // ahead of them.
    const RIGHT: i64 = 3 * YEARS;
    simulated(async {
        let plan = Plan::of(1).configured(|_, config| config.future_limit_s = 365 * 86_400);
        let mut scene = Scene::start(plan, 7306).await;
        scene.cluster.set_all_clocks(RIGHT);
        sleep(A_WHILE).await;
        scene.cluster.confirm_time().await;
        sleep(A_WHILE).await;
        scene.begun += RIGHT.unsigned_abs() / 1_000;
        scene.put(0).await;
        scene.put(20).await;
        scene.cut_power().await;
        scene.start_at(0).await;
        sleep(2 * A_WHILE).await;
        assert!(notices(&scene.client, "clock").await.contains("no data expires"));
        // A sender with a right clock is not in the future, also if its point needs a new group.
        scene.put(21).await;
        scene.cluster.set_all_clocks(RIGHT);
        sleep(A_WHILE).await;
        assert_eq!((scene.notice().await, scene.points().await), (String::new(), 3));
        ql(&scene.client, "ALTER RETENTION POLICY raw ON metrics DURATION 7d").await;
        sleep(A_WHILE).await;
        assert_eq!(scene.points().await, 1);
        scene.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn the_day_adds_up_over_power_cuts_and_further_jumps() {
    for nodes in [1, 3] {
        simulated(async {
            let plan = Plan { clock_rate: FAST_RATE, ..Plan::of(nodes) };
            let mut scene = Scene::start(plan, 7304).await;
            let hours = |count: u64| sleep(Duration::from_secs(count * 3_600) / FAST_RATE);
            for (ahead, left) in [(15 * DAY, 2), (16 * DAY, 2), (YEARS, 1)] {
                scene.cut_power().await;
                scene.start_at(ahead).await;
                hours(9).await;
                assert_eq!(scene.points().await, left, "{nodes} nodes, {} days", ahead / DAY);
            }
            // A clock that stays wrong for a day is believed, but this jump was long.
            hours(15).await;
            wait_until("the wait to end", async || scene.notice().await.is_empty()).await;
            sleep(A_WHILE).await;
            assert_eq!(scene.points().await, 1);
            scene.cluster.finish().await;
        });
    }
}

#[test]
#[ignore = "slow"]
fn after_a_long_jump_only_the_earlier_groups_wait_until_the_time_is_confirmed() {
    for nodes in [1, 3] {
        simulated(async {
            let mut scene = Scene::after_a_day_ahead(nodes, 7307).await;
            let later = scene.begun + YEARS.unsigned_abs() / 1_000 + 86_400;
            put(&scene.client, "raw", &format!("m v=1 {later}")).await.unwrap();
            for second in [1, 2] {
                ql(&scene.client, &format!("DELETE FROM m WHERE time = {}s", later + second)).await;
            }
            let records = |scene: &Scene| scene.cluster.node(ONE).map().deletions[0].len();
            assert_eq!((scene.points().await, records(&scene)), (3, 2));

            // Two pauses of less than a month take the later group beyond its retention.
            for days in [20, 40] {
                scene.cut_power().await;
                scene.start_at(YEARS + days * DAY).await;
                scene.wait_for_a_day().await;
            }
            assert_eq!((scene.points().await, records(&scene)), (2, 1), "{nodes} nodes");

            // A new member has never seen the earlier time, and reports the wait all the same.
            scene.cluster.join().await;
            sleep(A_WHILE).await;
            let alert = scene.alert().await;
            let waiting = alert.matches("keeps 2 expired shard groups until").count();
            assert_eq!(waiting as u64, nodes + 1, "{alert}");

            // One node of four misses the confirmation.
            if nodes > 1 {
                scene.cluster.stop(THREE).await;
            }
            scene.type_in("node-ctl confirm-time --yes").await.unwrap();
            wait_until("the groups to go", async || scene.groups() == 0).await;
            if nodes > 1 {
                scene.cluster.restart(THREE).await;
                wait_healthy(&scene.client, &scene.cluster.ids()).await;
            }
            sleep(A_WHILE).await;
            let time = scene.client.admin().cluster_time().await.unwrap();
            assert_eq!((scene.alert().await, time.trusted_ns), (String::new(), time.now_ns));
            scene.cluster.finish().await;
        });
    }
}

#[test]
fn a_single_node_that_loses_its_saved_time_after_a_jump_still_waits() {
    simulated(async {
        let mut scene = Scene::start(Plan::of(1), 7309).await;
        scene.cluster.set_all_clocks(YEARS);
        sleep(A_WHILE).await;
        // This leaves the wrong time in the metadata.
        ql(&scene.client, "CREATE DATABASE later").await;

        scene.cluster.stop(ONE).await;
        let path = scene.cluster.data(ONE).join("time");
        scene.cluster.memory(ONE).replace(&path, Vec::new());
        scene.cluster.restart(ONE).await;
        sleep(A_WHILE).await;
        assert_eq!(scene.points().await, 2);
        scene.cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn the_wait_after_a_long_jump_survives_each_leader_and_ends_with_the_correction() {
    simulated(async {
        let mut scene = Scene::after_a_day_ahead(3, 7308).await;
        for node in scene.cluster.ids() {
            scene.cluster.stop(node).await;
            sleep(A_WHILE).await;
            // The other members make up for one lost file.
            if node == ONE {
                let path = scene.cluster.data(node).join("time");
                scene.cluster.memory(node).replace(&path, Vec::new());
            }
            scene.cluster.restart(node).await;
            wait_healthy(&scene.client, &scene.cluster.ids()).await;
            sleep(A_WHILE).await;
            assert_eq!(scene.points().await, 2, "after the restart of {node}");
        }

        scene.cluster.set_all_clocks(0);
        sleep(A_WHILE).await;
        assert_eq!((scene.alert().await, scene.points().await), (String::new(), 2));
        // Retention works again without a confirmation.
        ql(&scene.client, "ALTER RETENTION POLICY raw ON metrics DURATION 15d").await;
        sleep(A_WHILE).await;
        assert_eq!(scene.points().await, 1);
        scene.cluster.finish().await;
    });
}
