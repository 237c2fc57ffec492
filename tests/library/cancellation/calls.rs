//! Administrative calls, connecting and closing may be cancelled at any point. The call can then be
//! made again, and the client holds nothing.

use std::time::Duration;

use futures_util::{FutureExt, TryFutureExt, future::LocalBoxFuture};
use metrics::{counter, with_local_recorder};
use quorate_client::{
    Client, Error, Level, WriteOptions,
    admin::{
        Definitions, DeleteQuery, DigestRange, PolicyOptions, RepairRange, ShardId, TokenRights,
        Wish,
    },
    config::ClientConfig,
    error::Code,
    read::Row,
    recorder::Recorder,
};
use quorate_influxql::{
    Bound, Context, Engine, InfluxQl, Limits, admin::ContinuousQuery, parse_commands,
};
use quorate_protocol::{
    definition::Edit,
    id::{NodeId, Sequence},
    message::{HintAction, HintsDo},
    select::Condition,
};
use quorate_tests::harness::{
    cluster::{Cluster, host},
    dice::Dice,
    gauges::Gauges,
    limit::{simulated, soak_or},
    load::{EPOCH, batch_of, sample},
    observe::{TIME_LIMIT, create_database, export, wait_until},
};
use tokio::time::sleep;

use super::{GivenUp, holds_nothing, persist};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const WAIT: Duration = Duration::from_secs(5);

/// The text of a call, and the call, which has not begun.
type Call<'a> = (&'static str, LocalBoxFuture<'a, Result<(), Code>>);

/// The administrative calls, in an order in which each finds what it needs. What they create is
/// called `name`.
fn calls<'a>(
    client: &'a Client,
    engine: &'a Engine,
    shard: ShardId,
    name: &'a str,
) -> Vec<Call<'a>> {
    let admin = client.admin();
    macro_rules! table {
        ($($call:expr,)*) => {
            vec![$((
                stringify!($call),
                async move { $call.await.map(drop).map_err(|error: Error| error.code()) }.boxed_local(),
            )),*]
        };
    }

    let retry = HintsDo { target: TWO, action: HintAction::Retry, shard: None, force_any: false };
    let user = Edit::CreateUser { name: name.to_owned(), password: None, admin: true };
    let now = client.env().clock.wall_ns();
    let text = format!(
        "CREATE CONTINUOUS QUERY q ON {name} BEGIN SELECT count(v) INTO c FROM m GROUP BY time(1h) END"
    );
    let continuous = ContinuousQuery::parse(&text).unwrap();
    let dropping = parse_commands("DROP MEASUREMENT cpu", &Bound::default()).unwrap().remove(0);
    let context = Context { database: Some("db".into()), ..Context::default() };
    let mut after_epoch = DeleteQuery::all("db");
    after_epoch.from = 1;
    let by_region = DeleteQuery::all("db").condition(Condition::tag("region", "north"));

    table![
        client.current_map(WAIT),
        admin.create_database(name),
        admin.create_database_with(name, &PolicyOptions::default()),
        admin.create_policy(name, "p", &PolicyOptions::default()),
        admin.create_policy(name, "q", &PolicyOptions::default()),
        admin.alter_policy(
            name,
            "p",
            &PolicyOptions { retention: Some(WAIT * 1_000_000), ..PolicyOptions::default() }
        ),
        admin.set_default_policy(name, "p"),
        admin.drop_policy(name, "q"),
        engine.create_continuous_query(&continuous, EPOCH, None).err_into::<Error>(),
        admin.databases(),
        admin.drop_database(name),
        admin.define(user),
        admin.definitions(),
        admin.create_token(name, &TokenRights::default().admin(true)),
        admin.grant_token(name, &TokenRights::default().admin(true)),
        admin.tokens(WAIT),
        admin.tokens_if_changed(0, WAIT),
        admin.revoke_token(name),
        admin.open_gateways(),
        admin.grants(WAIT),
        admin.export_metadata(WAIT),
        admin.cluster_status(WAIT),
        admin.cluster_time(),
        admin.confirm_time(now),
        admin.accept_versions(ONE),
        admin.recovery_status(WAIT),
        admin.failing_directions(&[ONE, TWO], WAIT).map(Ok::<_, Error>),
        admin.database_usage("db"),
        admin.preview_wish(Wish::Rebalance),
        admin.wish(Wish::StopAll),
        admin.moves(WAIT),
        admin.retry_or_drop_hints(ONE, retry, WAIT),
        admin.verify_hints(ONE, WAIT),
        admin.hint_fate(ONE, TWO, Sequence(1), WAIT),
        admin.transfer_hints(ONE, WAIT),
        admin.repair_marks(ONE, WAIT),
        admin.shard_states(ONE, WAIT),
        admin.shard_span(shard, ONE, WAIT),
        admin.quorum_digest(shard, ONE, DigestRange::default(), WAIT),
        admin.verify_shard(shard, ONE, WAIT),
        admin.repair_shard(shard, ONE, RepairRange::default(), |_| {}),
        admin.download_image(shard, ONE),
        engine.statistics().err_into::<Error>(),
        engine.loss_of(&dropping, &context).err_into::<Error>(),
        engine.influxql("db", "SELECT usage FROM cpu").fetch_all::<Row>().err_into::<Error>(),
        engine.influxql("db", "SELECT usage FROM cpu").fetch_optional::<Row>().err_into::<Error>(),
        engine.influxql("db", "SELECT usage INTO twin FROM cpu").execute().err_into::<Error>(),
        after_epoch.reaches_from_epoch_beyond_1970(client),
        by_region.check_tag_keys(client),
        admin.drop_measurements("db", vec!["twin".into()]),
        admin.drop_field_in_policy("db", "default", "cpu", "count"),
        admin.drop_field("db", "cpu", "state"),
        admin.drop_measurement("db", "cpu"),
        admin.delete(&DeleteQuery::all("db")),
        admin.deletions("db"),
    ]
}

#[test]
fn an_administrative_call_that_is_cancelled_leaves_nothing_held_and_can_be_made_again() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 9_120).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let engine = Engine::new(client.clone(), Limits::default());
        let write = async |n: u64| {
            let batch = batch_of(&[sample(1, n)]);
            let options = WriteOptions::at(Level::All);
            client.write("db", &batch, &options).await.unwrap().parts[0].shard
        };

        // A cancelled call has taken effect or not, so the next one ends like a first call or like
        // a second.
        let shard = write(0).await;
        let mut usual = Vec::new();
        let mut refused = Vec::new();
        let pairs = calls(&client, &engine, shard, "usual")
            .into_iter()
            .zip(calls(&client, &engine, shard, "usual"));
        for ((what, first), (_, second)) in pairs {
            let outcomes = [first.await, second.await];
            refused.extend(outcomes[0].err().map(|code| (what, code)));
            usual.push(outcomes);
        }
        assert!(refused.len() <= 3, "calls that are refused prove little: {refused:?}");

        let dice = Dice::new(9_120);
        let mut cancelled = 0;
        for round in 1..=soak_or(2, 20) {
            let shard = write(round).await;
            let name = format!("round{round}");
            let pairs = calls(&client, &engine, shard, &name)
                .into_iter()
                .zip(calls(&client, &engine, shard, &name));
            for (((what, first), (_, second)), usual) in pairs.zip(&usual) {
                // The first round drops every call at its first wait, and later rounds reach
                // further.
                let polls = 1 + dice.below(round * round) as usize;
                let late = dice.below(2) == 0;
                cancelled += usize::from(GivenUp::after(polls, late, first).await.is_none());

                // The nodes finish what they have begun.
                sleep(Duration::from_millis(50)).await;
                holds_nothing(&client, what).await;
                assert!(engine.running_queries().is_empty(), "{what}");
                let again = second.await;
                assert!(
                    again.is_ok() || usual.contains(&again),
                    "{what}, {polls} polls: {again:?}"
                );
            }
        }

        assert!(cancelled > usual.len(), "only {cancelled} calls were cancelled");
        write(100).await;
        assert_eq!(export(&client, "db", None).await.unwrap().lines().count(), 1);
        cluster.finish().await;
    });
}

#[test]
fn cancelled_calls_about_users_and_addresses_change_nothing_and_a_cancelled_report_is_written() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 9_123).await;
        let client = cluster.client().await;
        let dice = Dice::new(9_123);
        create_database(&client, "db", 3).await;
        let admin = client.admin();

        // The hash is computed in real time, so it may be ready before the call can be dropped.
        GivenUp::after(1, false, admin.hash_password("secret")).await;
        let hash = admin.hash_password("secret").await.unwrap();
        let stamp = hash.stamp;
        let user = Edit::CreateUser { name: "ada".to_owned(), password: Some(hash), admin: true };
        admin.define(user).await.unwrap();
        let check = async || admin.check_password("ada", "secret", TIME_LIMIT).await;
        assert_eq!(persist(&client, &dice, "a check", check).await.unwrap(), Some(stamp));

        let mut known = Definitions::default();
        let update = async || {
            assert!(known.list.is_empty(), "a cancelled call has changed the list");
            admin.update_definitions(&mut known, WAIT).await
        };
        persist(&client, &dice, "an update", update).await.unwrap();
        assert_eq!(known.users().count(), 1);

        let recorder = Recorder::builder().build();
        let writer = client.writer("db", client.writer_config());
        with_local_recorder(&recorder, || counter!("visits").increment(1));
        assert!(GivenUp::after(1, dice.below(2) == 0, recorder.report(&writer)).await.is_none());
        writer.close().await;
        assert!(export(&client, "db", None).await.unwrap().contains("visits"));

        // Only a node may ask for this. Another node answers at the address, so the dial fails at
        // once.
        let credentials = cluster.node_credentials("n4");
        let joining = cluster.client_as(credentials, ClientConfig::default()).await.unwrap();
        let addr = format!("{}:7100", host(TWO));
        let dial = async || joining.admin().dial_back(ONE, &addr, TIME_LIMIT).await;
        assert!(persist(&joining, &dice, "a dial", dial).await.unwrap().is_some());
        cluster.finish().await;
    });
}

#[test]
fn closing_that_is_cancelled_loses_no_point_and_can_be_finished() {
    simulated(async {
        let mut cluster = Cluster::simulated(3, 9_121).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        let dice = Dice::new(9_121);
        let mut points = 0_u64..;
        for polls in [1, 2, 3 + dice.below(6) as usize] {
            for finishes in [false, true] {
                let writer = client.writer("db", client.writer_config());
                let mut pending = writer.try_push(&sample(1, points.next().unwrap())).unwrap();
                let late = dice.below(2) == 0;
                assert!(GivenUp::after(1, false, &mut pending).await.is_none());
                if finishes {
                    GivenUp::after(polls, late, writer.finish()).await;
                    writer.finish().await.unwrap();
                } else {
                    GivenUp::after(polls, late, writer.close()).await;
                    writer.close().await;
                }
                pending.await.unwrap();
                GivenUp::after(polls, late, client.settle(TIME_LIMIT)).await;
                holds_nothing(&client, "a closed writer").await;
                assert_eq!(writer.waiting_bytes(), 0);
            }

            let closing = cluster.client().await;
            let writer = closing.writer("db", closing.writer_config());
            let pending = writer.try_push(&sample(1, points.next().unwrap())).unwrap();
            GivenUp::after(polls, dice.below(2) == 0, closing.close()).await;
            assert!(closing.close().await, "{polls} polls");
            pending.await.unwrap();
            assert_eq!(closing.admin().usage().budget_bytes, 0);
        }
        let stored = export(&client, "db", None).await.unwrap();
        assert_eq!(Some(stored.lines().count() as u64), points.next());
        cluster.finish().await;
    });
}

#[test]
fn connecting_that_is_cancelled_leaves_no_connection() {
    simulated(async {
        let gauges = Gauges::install();
        let mut cluster = Cluster::simulated(1, 9_122).await;
        let env = cluster.client_env();
        let credentials = cluster.client_credentials("tester");
        let builder = || {
            Client::builder()
                .seeds(cluster.seeds())
                .credentials(credentials.clone())
                .env(env.clone())
        };

        let dice = Dice::new(9_122);
        let before = gauges.sum("quorate_client_peers");
        for polls in 1.. {
            let connected = GivenUp::after(polls, dice.below(2) == 0, builder().connect()).await;
            let is_done = connected.transpose().unwrap().is_some();
            // The tasks of the dropped client get their turn.
            sleep(Duration::from_millis(10)).await;
            wait_until("no peer", async || gauges.sum("quorate_client_peers") <= before).await;
            if is_done {
                assert!(polls > 1);
                break;
            }
        }

        let lazy = builder().connect_lazy().unwrap();
        assert!(GivenUp::after(1, false, lazy.connected(WAIT)).await.is_none());
        lazy.connected(WAIT).await.unwrap();
        create_database(&lazy, "db", 1).await;
        assert!(lazy.close().await);
        cluster.finish().await;
    });
}
