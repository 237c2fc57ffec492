//! Subscriptions deliver every acknowledged batch once, whatever happens to the owner that they
//! follow. They report each gap, and they never slow a writer down.

mod conditions;
mod feed;
mod many;
mod moves;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use quorate_certs::{Role, UnixTime};
use quorate_client::{
    Client, WriteOptions,
    subscribe::{Event, Gap, GapReason, SubscribeOptions, Subscription},
    transport::connection::{ReplyStream, RequestError},
};
use quorate_node::config::Durability;
use quorate_protocol::{
    change::{Change, PolicySpec},
    code::Code,
    consistency::Level,
    id::{NodeId, Sequence},
    message::{Bodies, Follow, FollowShard, Followed},
    point::text::write_line,
    rows::Rows,
};
use quorate_segment::disk::Keep;
use quorate_tests::harness::{
    cluster::{Cluster, Plan, client_host, host},
    dice::Dice,
    history::Ledger,
    limit::{simulated, soak_or},
    load::{EPOCH, Writer, large, sample, write},
    observe::{
        TIME_LIMIT, create_database, export, wait_drained, wait_for, wait_healthy, wait_until,
    },
    raw::Raw,
};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

const WRITE_PAUSE: Duration = Duration::from_millis(5);
const HOUR: i64 = 3_600_000_000_000;

/// What a subscriber has heard.
#[derive(Default)]
struct Heard {
    rows: BTreeMap<Bytes, Vec<Rows>>,
    batches: BTreeSet<Bytes>,
    gaps: Vec<Gap>,
    twice: usize,
    /// The node that sent the last batch, the time of that batch, and the longest silence so far.
    source: Option<NodeId>,
    at: Option<Instant>,
    silence: Duration,
    end: Option<Option<Code>>,
}

impl Heard {
    fn take(&mut self, event: Event) {
        match event {
            Event::Batch(batch) => {
                self.twice += usize::from(!self.batches.insert(batch.bytes().clone()));
                for (key, rows) in batch.series().unwrap() {
                    self.rows.entry(key).or_default().push(rows);
                }
                let now = Instant::now();
                self.silence = self.silence.max(self.at.map_or(Duration::ZERO, |at| now - at));
                self.source = Some(batch.node());
                self.at = Some(now);
            }
            Event::Gap(gap) => self.gaps.push(gap),
            other => panic!("{other:?}"),
        }
    }

    /// The received rows in the form of an export.
    fn lines(&self) -> String {
        let mut out = Vec::new();
        for (key, parts) in &self.rows {
            let rows = Rows::merge(parts.clone()).collapse();
            for row in 0..rows.len() {
                let value = |column: usize| {
                    let column = &rows.columns[column];
                    Some((&column.name[..], column.get(row)?))
                };
                let mut fields: Vec<_> = (0..rows.columns.len()).filter_map(value).collect();
                fields.sort_by_key(|(name, _)| *name);
                write_line(&mut out, key, fields, rows.times[row]);
                out.push(b'\n');
            }
        }
        String::from_utf8(out).unwrap()
    }
}

/// A subscriber that always reads.
struct Listener {
    heard: Arc<Mutex<Heard>>,
    task: JoinHandle<()>,
}

impl Listener {
    fn start(mut subscription: Subscription) -> Self {
        let heard = Arc::new(Mutex::new(Heard::default()));
        let into = Arc::clone(&heard);
        let task = tokio::spawn(async move {
            let end = loop {
                match subscription.next().await {
                    Some(Ok(event)) => into.lock().unwrap().take(event),
                    Some(Err(error)) => {
                        assert!(subscription.next().await.is_none());
                        break Some(error.code());
                    }
                    None => break None,
                }
            };
            into.lock().unwrap().end = Some(end);
        });
        Self { heard, task }
    }

    async fn to(client: &Client, database: &str) -> Self {
        Self::start(client.subscribe(database, None).await.unwrap())
    }

    fn look<T>(&self, look: impl FnOnce(&Heard) -> T) -> T {
        look(&self.heard.lock().unwrap())
    }

    fn source(&self) -> NodeId {
        self.look(|heard| heard.source.unwrap())
    }

    /// Waits until the subscriber has received all stored rows, without duplicates or gaps.
    async fn whole(&self, client: &Client, database: &str) {
        self.all(client, database).await;
        self.look(|heard| assert_eq!((heard.twice, &heard.gaps[..]), (0, &[][..])));
    }

    async fn all(&self, client: &Client, database: &str) {
        let there = export(client, database, None).await.unwrap();
        assert!(!there.is_empty());
        wait_for("all that is there", TIME_LIMIT, async || {
            let heard = self.look(Heard::lines);
            let here = heard.lines().count();
            let all = there.lines().count();
            let gaps = self.look(|heard| heard.gaps.clone());
            if heard == there { Ok(()) } else { Err(format!("{here} lines of {all}, {gaps:?}")) }
        })
        .await;
    }
}

/// Two more clients. The harness has made the first client for itself.
async fn clients(cluster: &mut Cluster) -> (Client, Client) {
    (cluster.client().await, cluster.client().await)
}

/// Options with which a subscription never leaves an owner that is up.
fn patient() -> SubscribeOptions {
    SubscribeOptions { patience: Duration::from_secs(3_600), ..SubscribeOptions::default() }
}

fn writer(client: &Client, database: &str, number: u64, ledger: &Arc<Ledger>) -> Writer {
    Writer::start(client, database, number, 3, WRITE_PAUSE, WriteOptions::default(), ledger)
}

#[test]
fn whatever_is_written_comes_once_and_equals_the_export() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 801).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        for (database, replication) in [("one", 1), ("three", 3)] {
            create_database(&client, database, replication).await;

            // One group is there before the subscription, as is a row that it does not hear of.
            let listener = Listener::to(&reader, database).await;
            let writers: Vec<_> =
                (0..4).map(|number| writer(&client, database, number, &ledger)).collect();
            writers[3].acked(30).await;
            let second = reader.subscribe(database, None).await.unwrap();
            drop(second);
            for writer in writers {
                writer.stop().await;
            }
            listener.whole(&client, database).await;

            // Rows from before the subscription are not delivered.
            let late = Listener::to(&reader, database).await;
            let points: Vec<_> = (0..8).map(|n| sample(99, n)).collect();
            write(&client, database, &points, &WriteOptions::at(Level::All), &ledger)
                .await
                .unwrap();
            listener.whole(&client, database).await;
            let all = listener.look(|heard| heard.batches.clone());
            wait_until("the new ones", async || late.look(|heard| !heard.batches.is_empty())).await;
            sleep(Duration::from_secs(5)).await;
            late.look(|heard| {
                assert!(heard.batches.is_subset(&all) && heard.batches.len() < 10);
                assert_eq!(heard.lines().lines().count(), 8);
            });
        }
        cluster.finish().await;
    });
}

#[test]
fn a_large_write_of_many_parts_comes_whole() {
    simulated(async {
        let mut plan = Plan::of(3);
        plan.client.max_part_rows = 10;
        let mut cluster = Cluster::simulated_with(plan, 802).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 3).await;
        let listener = Listener::to(&reader, "db").await;
        let points: Vec<_> = (0..100).map(|n| sample(0, n)).collect();
        let ledger = Ledger::new();
        write(&client, "db", &points, &WriteOptions::default(), &ledger).await.unwrap();
        listener.whole(&client, "db").await;
        listener.look(|heard| assert_eq!(heard.batches.len(), 10));
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn nothing_is_missed_when_the_owner_that_is_followed_is_killed() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 803).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        create_database(&client, "db", 3).await;
        let listener = Listener::to(&reader, "db").await;
        let writer = writer(&client, "db", 0, &ledger);
        let mut sources = BTreeSet::new();
        // Each owner in turn, so that each goes on with what it has had of the others.
        for _ in 0..6 {
            writer.acked(30).await;
            let source = listener.source();
            sources.insert(source);
            cluster.crash(source, Keep::Synced);
            wait_until("another owner", async || listener.source() != source).await;
            writer.acked(30).await;
            cluster.restart(source).await;
            wait_healthy(&client, &cluster.ids()).await;
            cluster.wait_up(&reader, &cluster.ids()).await;
        }
        assert!(sources.len() > 1, "{sources:?}");
        writer.stop().await;
        listener.whole(&client, "db").await;
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_falls_silent_is_left_within_two_seconds() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 804).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        create_database(&client, "db", 3).await;
        let listener = Listener::to(&reader, "db").await;
        let writer = writer(&client, "db", 0, &ledger);
        writer.acked(30).await;
        let silent = listener.source();
        cluster.isolate(silent);
        wait_until("another owner", async || listener.source() != silent).await;
        writer.acked(100).await;
        cluster.rejoin(silent);
        cluster.wait_up(&reader, &cluster.ids()).await;
        writer.acked(30).await;
        writer.stop().await;
        listener.whole(&client, "db").await;
        let silence = listener.look(|heard| heard.silence);
        assert!(silence < Duration::from_secs(2), "nothing came for {silence:?}");
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn nothing_is_missed_whatever_becomes_of_one_owner_after_the_other() {
    for seed in 0..soak_or(1, 60) {
        simulated(async {
            let mut cluster = Cluster::simulated(3, 820 + seed).await;
            let (client, reader) = clients(&mut cluster).await;
            let ledger = Arc::new(Ledger::new());
            create_database(&client, "db", 3).await;
            create_database(&client, "two", 2).await;

            let listeners = [Listener::to(&reader, "db").await, Listener::to(&reader, "two").await];
            let slow = Duration::from_millis(40);
            let writers = ["db", "two"].map(|name| {
                let number = name.len() as u64;
                Writer::start(&client, name, number, 3, slow, WriteOptions::default(), &ledger)
            });
            for listener in &listeners {
                wait_until("some", async || listener.look(|heard| heard.source.is_some())).await;
            }

            let dice = Dice::new(seed);
            for _ in 0..4 {
                let node = NodeId(1 + dice.below(3));
                let fault = dice.below(5);
                let to_writer = client_host(2);
                let to_reader = client_host(3);
                match fault {
                    0 => cluster.crash(node, Keep::Synced),
                    1 => cluster.stop(node).await,
                    2 => cluster.isolate(node),
                    3 => cluster.net().partition(host(node), to_reader),
                    _ => cluster.net().partition(host(node), to_writer),
                }

                let moment = Duration::from_millis(dice.below(3_000));
                sleep(moment).await;
                // What is folded cannot be replayed.
                for other in cluster.ids().into_iter().filter(|other| *other != node) {
                    cluster.node(other).fold().await;
                }
                sleep(moment).await;

                match fault {
                    0 | 1 => cluster.restart(node).await,
                    _ => cluster.rejoin(node),
                }
                wait_healthy(&client, &cluster.ids()).await;
                cluster.wait_up(&reader, &cluster.ids()).await;
                sleep(moment).await;
            }

            for writer in writers {
                writer.stop().await;
            }
            wait_drained(&client, &cluster.ids()).await;
            // Of two owners one alone may be left with what it cannot tell any more.
            listeners[1].all(&client, "two").await;
            listeners[0].whole(&client, "db").await;
            cluster.finish().await;
        });
    }
}

#[test]
fn hints_that_the_only_followed_owner_gets_late_come_late() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 805).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        create_database(&client, "db", 3).await;
        let listener = Listener::start(reader.subscribe_with("db", None, patient()).await.unwrap());
        let writer = writer(&client, "db", 0, &ledger);
        writer.acked(20).await;
        // Only the writer cannot reach it: its subscriber has no reason to leave it.
        let source = listener.source();
        let to_writer = client_host(2);
        cluster.net().partition(host(source), to_writer);
        writer.acked(50).await;
        cluster.net().heal(host(source), to_writer);
        writer.stop().await;
        wait_drained(&client, &cluster.ids()).await;
        listener.whole(&client, "db").await;
        assert_eq!(listener.source(), source);
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_does_not_get_what_others_have_is_left() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 816).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        create_database(&client, "db", 3).await;
        let listener = Listener::to(&reader, "db").await;
        let writer = writer(&client, "db", 0, &ledger);
        writer.acked(20).await;
        let source = listener.source();
        cluster.isolate(source);
        cluster.net().heal(host(source), client_host(3));
        let others = async || listener.source() != source;
        timeout(Duration::from_secs(4), wait_until("another owner", others)).await.unwrap();
        writer.stop().await;
        listener.whole(&client, "db").await;
        cluster.rejoin(source);
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn what_the_killed_owner_never_had_comes_from_the_next_one() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 806).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        create_database(&client, "db", 3).await;
        let listener = Listener::start(reader.subscribe_with("db", None, patient()).await.unwrap());
        let writer = writer(&client, "db", 0, &ledger);
        writer.acked(20).await;
        // Only the subscriber reaches this node, so the node gets neither writes nor hints.
        let source = listener.source();
        let reader_host = client_host(3);
        cluster.isolate(source);
        cluster.net().heal(host(source), reader_host);
        writer.acked(50).await;
        let had = listener.look(|heard| heard.batches.len());
        sleep(Duration::from_secs(30)).await;
        assert_eq!((listener.source(), listener.look(|heard| heard.batches.len())), (source, had));
        cluster.crash(source, Keep::Synced);
        wait_until("another owner", async || listener.source() != source).await;
        writer.stop().await;
        listener.whole(&client, "db").await;
        cluster.finish().await;
    });
}

#[test]
fn an_only_owner_goes_on_where_it_was_after_a_restart() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 807).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Arc::new(Ledger::new());
        create_database(&client, "db", 1).await;
        let listener = Listener::to(&reader, "db").await;
        let writer = writer(&client, "db", 0, &ledger);
        for crash in [false, true] {
            writer.acked(20).await;
            let had = listener.look(|heard| heard.batches.len());
            if crash {
                cluster.crash(NodeId(1), Keep::Synced);
            } else {
                cluster.stop(NodeId(1)).await;
            }
            cluster.restart(NodeId(1)).await;
            wait_until("more", async || listener.look(|heard| heard.batches.len()) > had).await;
        }
        writer.stop().await;
        listener.whole(&client, "db").await;
        cluster.finish().await;
    });
}

#[test]
fn an_owner_that_has_stored_and_folded_unseen_is_a_gap() {
    simulated(async {
        let mut cluster = Cluster::simulated(1, 808).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Ledger::new();
        create_database(&client, "db", 1).await;
        let options = WriteOptions::default();
        write(&client, "db", &[sample(0, 0)], &options, &ledger).await.unwrap();

        let listener = Listener::to(&reader, "db").await;
        write(&client, "db", &[sample(0, 1)], &options, &ledger).await.unwrap();
        wait_until("a batch", async || listener.look(|heard| heard.batches.len()) == 1).await;

        let reader_host = client_host(3);
        cluster.net().partition(host(NodeId(1)), reader_host);
        wait_until("it is down", async || reader.admin().connected_nodes().is_empty()).await;
        write(&client, "db", &[sample(0, 2)], &options, &ledger).await.unwrap();
        cluster.node(NodeId(1)).fold().await;

        // The batches that the node kept for the subscriber are lost in its restart.
        cluster.stop(NodeId(1)).await;
        cluster.restart(NodeId(1)).await;
        cluster.net().heal(host(NodeId(1)), reader_host);
        cluster.wait_up(&reader, &[NodeId(1)]).await;

        let gaps = || listener.look(|heard| heard.gaps.clone());
        wait_until("a gap", async || !gaps().is_empty()).await;
        cluster.wait_up(&client, &[NodeId(1)]).await;
        let [gap] = &gaps()[..] else { panic!("{:?}", gaps()) };
        assert_eq!((gap.reason, gap.missed), (GapReason::Unknown, None));

        write(&client, "db", &[sample(0, 3)], &options, &ledger).await.unwrap();
        wait_until("the next", async || listener.look(|heard| heard.batches.len()) == 2).await;
        assert_eq!(gaps().len(), 1);
        cluster.finish().await;
    });
}

#[test]
fn new_groups_are_followed_from_their_beginning_and_policies_are_kept_apart() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 809).await;
        let (client, reader) = clients(&mut cluster).await;
        let ledger = Ledger::new();
        create_database(&client, "db", 3).await;
        let policy = PolicySpec {
            name: "hours".to_owned(),
            duration: 0,
            group_duration: HOUR.cast_unsigned(),
            replication: 1,
        };
        let database = "db".to_owned();
        client
            .admin()
            .change_metadata(Change::CreatePolicy { database, policy, default: false })
            .await
            .unwrap();

        let refused = reader.subscribe("db", Some("days")).await.unwrap_err();
        assert_eq!(refused.code(), Code::PolicyNotFound);
        let subscription = reader.subscribe("db", Some("hours")).await.unwrap();
        let hours = Listener::start(subscription);
        let standard = Listener::to(&reader, "db").await;

        let in_hours =
            WriteOptions { retention_policy: Some("hours".to_owned()), ..WriteOptions::default() };
        for hour in 0..12 {
            let points: Vec<_> = (0..9)
                .map(|n| {
                    let point = quorate_client::Point::builder("m").tag("t", format!("{n}"));
                    point.field("v", hour).at(EPOCH - hour * HOUR).unwrap()
                })
                .collect();
            write(&client, "db", &points, &in_hours, &ledger).await.unwrap();
            if hour % 4 == 0 {
                write(&client, "db", &[sample(0, 0)], &WriteOptions::default(), &ledger)
                    .await
                    .unwrap();
            }
        }

        wait_until("all rows", async || {
            hours.look(|heard| heard.lines().lines().count()) == 12 * 9
        })
        .await;
        standard.whole(&client, "db").await;
        hours.look(|heard| assert_eq!((heard.twice, &heard.gaps[..]), (0, &[][..])));
        assert_eq!(standard.look(|heard| heard.batches.len()), 3);

        // The policy goes: its subscription ends, the other one does not.
        let database = "db".to_owned();
        let name = "hours".to_owned();
        client.admin().change_metadata(Change::DropPolicy { database, name }).await.unwrap();
        timeout(TIME_LIMIT, hours.task).await.unwrap().unwrap();
        assert_eq!(hours.heard.lock().unwrap().end, Some(Some(Code::PolicyNotFound)));
        assert!(standard.look(|heard| heard.end.is_none()));

        client
            .admin()
            .change_metadata(Change::DropDatabase { name: "db".to_owned() })
            .await
            .unwrap();
        timeout(TIME_LIMIT, standard.task).await.unwrap().unwrap();
        assert_eq!(standard.heard.lock().unwrap().end, Some(Some(Code::DatabaseNotFound)));
        cluster.finish().await;
    });
}

/// The virtual time that `count` sequential writes take.
async fn time_of(client: &Client, from: u64, count: u64) -> Duration {
    time_of_large(client, from, count, 2_000).await
}

async fn time_of_large(client: &Client, from: u64, count: u64, bytes: usize) -> Duration {
    let begun = Instant::now();
    let ledger = Ledger::new();
    for n in from..from + count {
        let points = [large(n, bytes)];
        write(client, "db", &points, &WriteOptions::default(), &ledger).await.unwrap();
    }
    begun.elapsed()
}

#[test]
fn a_slow_consumer_is_told_what_it_missed_and_costs_a_writer_nothing() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 810).await;
        let (client, reader) = clients(&mut cluster).await;
        create_database(&client, "db", 3).await;
        time_of(&client, 0, 10).await;
        let alone = time_of(&client, 1_000, 200).await;

        let options = SubscribeOptions { buffer_bytes: 20_000, ..SubscribeOptions::default() };
        let mut stopped = reader.subscribe_with("db", None, options).await.unwrap();
        let followed = time_of(&client, 2_000, 200).await;
        assert!(followed < alone * 21 / 20, "{followed:?} with a subscriber, {alone:?} without");
        sleep(Duration::from_secs(1)).await;

        let mut told = 0;
        let mut bytes = 0;
        let mut missed = 0;
        while let Some(event) = stopped.try_next() {
            let event = event.unwrap();
            match &event {
                Event::Batch(batch) => {
                    told += 1;
                    bytes += batch.bytes().len();
                }
                Event::Gap(Gap { shard, reason: GapReason::Slow, missed: Some(some), .. }) => {
                    missed += some;
                    let gap = format!(r#"{{"shard":{shard},"reason":"slow","missed":{some}}}"#);
                    assert_eq!(
                        serde_json::to_string(&event).unwrap(),
                        format!(r#"{{"gap":{gap}}}"#)
                    );
                }
                other => panic!("{other:?}"),
            }
        }
        assert!(told > 2 && bytes <= 20_000, "{told} batches of {bytes} bytes");
        assert_eq!(told + missed, 200);

        let first = large(2_000 + told, 8).time();
        let last = large(2_199, 8).time();
        let missing = stopped.take_missing_times();
        assert_eq!((missing.len(), missing.first()), (1, Some(&(first..last + 1))));
        assert!(stopped.take_missing_times().is_empty());

        // The subscription continues after the gap.
        time_of(&client, 3_000, 3).await;
        for _ in 0..3 {
            let event = timeout(TIME_LIMIT, stopped.next()).await.unwrap().unwrap().unwrap();
            assert!(matches!(event, Event::Batch(_)), "{event:?}");
        }
        cluster.finish().await;
    });
}
