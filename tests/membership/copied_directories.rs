//! Copies of data directories. A process that has ended holds no copy back. A copy that replaces
//! its original is recognised as old, does no harm, and continues under a new id with all its data.
//! Copies of all nodes form a cluster.

use std::{net::Ipv4Addr, time::Duration};

use bytes::Bytes;
use quorate_client::{Client, Query, WriteOptions, transport::connection::RequestError};
use quorate_protocol::{
    change::Change,
    code::Code,
    consistency::Level,
    id::{MetaIndex, NodeId},
    map::ClusterMap,
    message::{Fence, HintAction, HintsDo, Notice, RaftRole, Scan},
};
use quorate_segment::disk::Disk;
use quorate_tests::harness::{
    cluster::{Cluster, Image, Plan, host},
    disk::Keep,
    history::Ledger,
    limit::{simulated, soak_or},
    load::{sample, write, write_some},
    net::SimNet,
    observe::{
        TIME_LIMIT, create_database, exports, healthy, leader, statuses, wait_drained, wait_for,
        wait_healthy, wait_until,
    },
    raw::Raw,
};
use tokio::time::{Instant, sleep};

const ONE: NodeId = NodeId(1);
const TWO: NodeId = NodeId(2);
const THREE: NodeId = NodeId(3);
const FOUR: NodeId = NodeId(4);

/// The notices of the members that answer.
async fn notices(client: &Client) -> Vec<(NodeId, Notice)> {
    let report = client.admin().cluster_status(Duration::from_secs(2)).await.unwrap();
    let said = report.members.into_iter().filter_map(|(node, said)| Some((node, said.ok()?)));
    let of = |(node, said): (NodeId, quorate_protocol::message::MemberReport)| {
        said.notices.into_iter().map(move |notice| (node, notice))
    };
    said.flat_map(of).collect()
}

async fn noticed(client: &Client, kind: &str) -> Vec<(NodeId, Notice)> {
    wait_for(kind, TIME_LIMIT, async || {
        let all = notices(client).await;
        let found: Vec<_> = all.iter().filter(|(_, notice)| notice.kind == kind).cloned().collect();
        if found.is_empty() { Err(format!("{all:?}")) } else { Ok(found) }
    })
    .await
}

/// Waits for a notice of this kind, and returns its text.
async fn noticed_with(client: &Client, kind: &str, says: &str) -> String {
    wait_for(says, TIME_LIMIT, async || {
        let said = noticed(client, kind).await.into_iter().map(|(_, notice)| notice.detail);
        let said: Vec<String> = said.collect();
        said.iter().find(|detail| detail.contains(says)).cloned().ok_or_else(|| format!("{said:?}"))
    })
    .await
}

async fn begin(nodes: u64, seed: u64) -> (Cluster, Client, Ledger) {
    let mut cluster = Cluster::simulated(nodes, seed).await;
    let client = cluster.client().await;
    create_database(&client, "db", u32::try_from(nodes).unwrap()).await;
    let ledger = Ledger::new();
    write_some(&client, 1, &ledger).await;
    (cluster, client, ledger)
}

#[test]
fn nobody_waits_for_a_process_that_has_ended() {
    simulated(async {
        let (mut cluster, client, _) = begin(3, 915).await;
        // An ordinary restart does not wait for any peer.
        cluster.stop(THREE).await;
        let begun = Instant::now();
        cluster.restart(THREE).await;
        assert!(begun.elapsed() < Duration::from_millis(20), "{:?}", begun.elapsed());
        wait_healthy(&client, &cluster.ids()).await;
        // One that has fallen silent, as after a kill: its successor comes up elsewhere, long
        // before anybody else has given the old one up.
        let at = Ipv4Addr::new(10, 0, 4, 2);
        cluster.isolate(THREE);
        cluster.net().partition(at, host(THREE));
        let begun = Instant::now();
        let next = cluster.duplicate(THREE, at).await.unwrap().unwrap();
        assert!(begun.elapsed() < Duration::from_millis(600), "{:?}", begun.elapsed());
        wait_for("the successor's connections", TIME_LIMIT, async || {
            let up = next.minors().len();
            if up == 2 { Ok(()) } else { Err(format!("{up} are up")) }
        })
        .await;
        next.shutdown().await;
        cluster.rejoin(THREE);
        wait_healthy(&client, &cluster.ids()).await;
        cluster.finish().await;
    });
}

#[test]
fn an_old_copy_in_the_place_of_a_directory_is_known_and_does_no_harm() {
    simulated(async {
        let (mut cluster, client, ledger) = begin(3, 920).await;
        assert!(client.settle(TIME_LIMIT).await);
        // The node gets no new id while two of five members are silent. They have no vote.
        let silent = [cluster.join().await, cluster.join().await];
        for node in silent {
            client.admin().change_metadata(Change::SetVoting { node, votes: false }).await.unwrap();
            let role = async || client.admin().node_status(node, TIME_LIMIT).await.unwrap().role;
            wait_until("a demotion", async || role().await == RaftRole::Learner).await;
        }
        wait_healthy(&client, &cluster.ids()).await;
        cluster.stop(THREE).await;
        let old = cluster.image(THREE);
        cluster.restart(THREE).await;
        wait_healthy(&client, &cluster.ids()).await;
        write_some(&client, 2, &ledger).await;
        assert!(client.settle(TIME_LIMIT).await);
        cluster.stop(THREE).await;
        let newest = cluster.image(THREE);
        for node in silent {
            cluster.stop(node).await;
        }
        cluster.restore(THREE, &old);
        cluster.restart(THREE).await;
        let said = noticed(&client, "old_copy").await;
        assert!(said.iter().all(|(node, notice)| *node == THREE && notice.stops), "{said:?}");
        let waits = noticed_with(&client, "old_copy", "start those that are down").await;
        assert!(waits.contains("put that back"), "{waits}");

        // No read counts the old copy as complete, at any level and with any nodes up.
        cluster.wait_up(&client, &[ONE, TWO, THREE]).await;
        let all = |level| Query { level, ..Query::all("db") };
        for _ in 0..10 {
            assert_eq!(count(&client, all(Level::One)).await, Ok(40));
        }
        assert!(count(&client, Query { node: Some(THREE), ..all(Level::One) }).await.is_err());
        // The writes that it stores count.
        let options = WriteOptions::at(Level::All);
        write(&client, "db", &[sample(3, 0)], &options, &ledger).await.unwrap();
        // And its replicas do not pass for sound.
        let report = client.admin().cluster_status(Duration::from_secs(2)).await.unwrap();
        let (_, own) = report.members.iter().find(|(node, _)| *node == THREE).unwrap();
        assert!(own.as_ref().unwrap().lacking.iter().any(|lacks| lacks.owner == THREE));

        // It does not vote, also after it has grown beyond what others remember, and started again.
        write_some(&client, 4, &ledger).await;
        write_some(&client, 5, &ledger).await;
        assert!(client.settle(TIME_LIMIT).await);
        cluster.stop(THREE).await;
        cluster.restart(THREE).await;
        noticed(&client, "old_copy").await;
        // A leader that ends without handing over leaves one vote of three.
        let lead = leader(&client, &[ONE, TWO]).await;
        cluster.crash(lead, Keep::Synced);
        let other = if lead == ONE { TWO } else { ONE };
        sleep(Duration::from_secs(30)).await;
        for status in statuses(&client, &[other, THREE]).await.unwrap().values() {
            assert!(status.leader.is_none() && status.role != RaftRole::Leader, "{status:?}");
        }
        cluster.restart(lead).await;
        wait_for("a leader", TIME_LIMIT, async || {
            let all = statuses(&client, &[ONE, TWO, THREE]).await?;
            if all.values().all(|report| report.leader.is_some()) {
                Ok(())
            } else {
                Err(format!("{all:?}"))
            }
        })
        .await;

        // The newest directory is recognised as current.
        cluster.stop(THREE).await;
        for node in silent {
            cluster.restart(node).await;
        }
        cluster.restore(THREE, &newest);
        cluster.restart(THREE).await;
        wait_healthy(&client, &cluster.ids()).await;
        sleep(Duration::from_secs(5)).await;
        assert!(notices(&client).await.is_empty());
        cluster.finish().await;
    });
}

/// So many rows.
async fn count(client: &Client, query: Query) -> Result<usize, String> {
    let mut rows = client.query(query).await.map_err(|error| error.to_string())?;
    let mut count = 0;
    while let Some(series) = rows.next().await {
        count += series.map_err(|error| error.to_string())?.1.len();
    }
    Ok(count)
}

#[test]
#[ignore = "slow"]
fn copies_of_all_nodes_or_of_a_majority_are_a_cluster() {
    for restored in [&[ONE, TWO, THREE][..], &[ONE, TWO]] {
        simulated(async {
            let (mut cluster, client, ledger) = begin(3, 930 + restored.len() as u64).await;
            assert!(client.settle(TIME_LIMIT).await);

            for id in cluster.ids() {
                cluster.stop(id).await;
            }
            let images: Vec<_> = restored.iter().map(|id| (*id, cluster.image(*id))).collect();

            for id in cluster.ids() {
                cluster.restart(id).await;
            }
            wait_healthy(&client, &cluster.ids()).await;
            write_some(&client, 2, &Ledger::new()).await;

            for id in cluster.ids() {
                cluster.stop(id).await;
            }
            for (id, image) in &images {
                cluster.restore(*id, image);
                cluster.restart(*id).await;
            }

            let client = cluster.client().await;
            wait_for("a leader", TIME_LIMIT, async || {
                let all = statuses(&client, restored).await?;
                if all.values().all(|report| report.leader.is_some()) {
                    Ok(())
                } else {
                    Err(format!("{all:?}"))
                }
            })
            .await;
            ledger.check(&exports(&client, "db", restored).await).assert_whole();

            write_some(&client, 3, &ledger).await;
            sleep(Duration::from_secs(5)).await;
            assert!(notices(&client).await.iter().all(|(_, notice)| notice.kind != "old_copy"));
            cluster.finish().await;
        });
    }
}

/// A cluster whose third node is started with an old copy of its directory, in which there are
/// writes that no other directory has, and others are lacking.
async fn put_back(seed: u64) -> (Cluster, Client, Ledger) {
    let (mut cluster, client, ledger) = begin(3, seed).await;
    assert!(client.settle(TIME_LIMIT).await);
    cluster.stop(ONE).await;
    cluster.stop(TWO).await;
    cluster.wait_up(&client, &[THREE]).await;

    for n in 0..20 {
        let one = WriteOptions::at(Level::One);
        write(&client, "db", &[sample(2, n)], &one, &ledger).await.unwrap();
    }
    assert!(client.settle(TIME_LIMIT).await);

    for target in [ONE, TWO] {
        let drop = HintsDo { target, action: HintAction::Drop, shard: None, force_any: false };
        client.admin().retry_or_drop_hints(THREE, drop, TIME_LIMIT).await.unwrap();
    }

    cluster.stop(THREE).await;
    let old: Image = cluster.image(THREE);

    for node in [ONE, TWO, THREE] {
        cluster.restart(node).await;
    }
    wait_healthy(&client, &cluster.ids()).await;
    write_some(&client, 3, &ledger).await;
    assert!(client.settle(TIME_LIMIT).await);

    // Others hear how far its directory reaches.
    sleep(Duration::from_secs(1)).await;
    cluster.crash(THREE, Keep::Synced);
    cluster.put_back(THREE, &old).await;
    cluster.restart(THREE).await;
    (cluster, client, ledger)
}

/// Waits until all that was acknowledged is on all of these nodes.
async fn wait_whole(client: &Client, ids: &[NodeId], ledger: &Ledger) {
    wait_for("everything on all nodes", TIME_LIMIT, async || {
        let verdict = ledger.check(&exports(client, "db", ids).await);
        if !verdict.missing.is_empty() || verdict.different.is_some() {
            return Err(verdict.to_string());
        }
        verdict.assert_whole();
        Ok(())
    })
    .await;
}

/// Waits until the third node has its next id and all are well, and everything is on all of them.
async fn goes_on(mut cluster: Cluster, client: &Client, ledger: &Ledger) {
    let ids = wait_for("a new id", TIME_LIMIT, async || {
        // As a service manager does.
        cluster.renew().await;
        let ids = cluster.ids();
        healthy(client, &ids).await?;
        if ids.contains(&THREE) { Err("it has the old one".to_owned()) } else { Ok(ids) }
    })
    .await;
    assert_eq!(ids, [ONE, TWO, FOUR], "it has got more than one");
    wait_drained(client, &ids).await;
    wait_whole(client, &ids, ledger).await;
    wait_for("no notices", TIME_LIMIT, async || {
        let all = notices(client).await;
        if all.is_empty() { Ok(()) } else { Err(format!("{all:?}")) }
    })
    .await;
    cluster.finish().await;
}

#[test]
fn an_old_directory_goes_on_under_a_new_id_and_nothing_that_it_has_is_lost() {
    simulated(async {
        let (cluster, client, ledger) = put_back(940).await;
        goes_on(cluster, &client, &ledger).await;
    });
}

/// Neither voter can lead without the other.
#[test]
fn two_voters_go_on_although_one_has_an_old_directory() {
    simulated(async {
        let (mut cluster, client, ledger) = begin(2, 945).await;
        assert!(client.settle(TIME_LIMIT).await);

        cluster.stop(TWO).await;
        let old = cluster.image(TWO);
        cluster.restart(TWO).await;
        wait_healthy(&client, &cluster.ids()).await;
        write_some(&client, 2, &ledger).await;
        create_database(&client, "later", 2).await;
        assert!(client.settle(TIME_LIMIT).await);

        // A leader that starts again goes on without an election. So the first node hands over.
        for (votes, role) in [(false, RaftRole::Learner), (true, RaftRole::Follower)] {
            client.admin().change_metadata(Change::SetVoting { node: ONE, votes }).await.unwrap();
            wait_for("its new role", TIME_LIMIT, async || {
                let now = client.admin().node_status(ONE, TIME_LIMIT).await.unwrap().role;
                if now == role { Ok(()) } else { Err(format!("{now:?}")) }
            })
            .await;
        }

        // Each hears how far the other's directory reaches.
        sleep(Duration::from_secs(1)).await;
        assert_eq!(
            client.admin().node_status(TWO, TIME_LIMIT).await.unwrap().role,
            RaftRole::Leader
        );

        cluster.stop(ONE).await;
        cluster.stop(TWO).await;
        cluster.put_back(TWO, &old).await;
        cluster.restart(ONE).await;
        cluster.restart(TWO).await;

        let ids = wait_for("a new id", TIME_LIMIT, async || {
            cluster.renew().await;
            let ids = cluster.ids();
            healthy(&client, &ids).await?;
            if ids.contains(&TWO) { Err("it has the old one".to_owned()) } else { Ok(ids) }
        })
        .await;
        assert_eq!(ids, [ONE, THREE]);
        wait_drained(&client, &ids).await;
        wait_whole(&client, &ids, &ledger).await;
        assert!(client.map().database_named("later").is_some());
        cluster.finish().await;
    });
}

#[test]
#[ignore = "slow"]
fn a_node_that_is_killed_on_its_way_to_a_new_id_gets_there() {
    let moments = [0, 30, 100, 300, 1_000, 1_050, 1_100, 1_200, 1_500, 2_500];
    for (seed, after) in (950..).zip(moments).step_by(soak_or(3, 1)) {
        simulated(async {
            let (mut cluster, client, ledger) = put_back(seed).await;
            let until = Instant::now() + Duration::from_millis(after);
            while Instant::now() < until {
                cluster.renew().await;
                sleep(Duration::from_millis(5)).await;
            }
            let now = *cluster.ids().last().unwrap();
            cluster.crash(now, Keep::Synced);
            cluster.restart(now).await;
            goes_on(cluster, &client, &ledger).await;
        });
    }
}

/// While no node can restore the missing data, the other owners must not keep reporting that they
/// have agreed.
#[test]
fn a_member_that_is_away_and_lacks_shards_costs_no_commands() {
    simulated(async {
        let (mut cluster, client, ledger) = put_back(980).await;
        wait_for("a new id in the map", TIME_LIMIT, async || {
            let has_it = client.map().node(FOUR).is_some();
            if has_it { Ok(()) } else { Err("it has the old one".to_owned()) }
        })
        .await;
        cluster.crash(THREE, Keep::Synced);
        sleep(Duration::from_secs(5)).await;
        let before = client.map().index;
        sleep(Duration::from_secs(30)).await;
        let commands = client.map().index.0 - before.0;
        assert!(commands < 5, "{commands} in 30 s");
        cluster.restart(THREE).await;
        goes_on(cluster, &client, &ledger).await;
    });
}

/// What a node answers to a reader of an earlier version who asks for all of the only shard.
async fn scan(cluster: &mut Cluster, map: &ClusterMap, node: NodeId) -> Result<usize, Code> {
    let reader = cluster.client_credentials("reader");
    let raw = Raw::new(cluster.client_env(), reader);
    let connection = raw.connect(map, node).await;
    let all = Scan {
        shard: map.shards().next().unwrap().shard.id,
        meta_index: MetaIndex(0),
        measurement: None,
        tags: Vec::new(),
        fields: Vec::new(),
        from: i64::MIN,
        to: i64::MAX,
        after: None,
        limit: 0,
        rows: 0,
    };
    let deadline = Instant::now() + TIME_LIMIT;
    let failed = |error: RequestError| error.code();
    let mut stream = connection.open_stream(&all, Bytes::new(), deadline).await.map_err(failed)?;
    let mut entries = 0;
    while let Some((rows, _)) = stream.next().await.map_err(failed)? {
        entries += rows.entries as usize;
    }
    Ok(entries)
}

/// The third node has just started with an old copy of its directory, and the others do not hear it
/// before [`hears`].
async fn begins_old(seed: u64) -> (Cluster, Client) {
    let (mut cluster, client, ledger) = begin(3, seed).await;
    assert!(client.settle(TIME_LIMIT).await);
    cluster.stop(THREE).await;
    let old = cluster.image(THREE);
    cluster.restart(THREE).await;
    wait_healthy(&client, &cluster.ids()).await;
    write_some(&client, 2, &ledger).await;
    assert!(client.settle(TIME_LIMIT).await);
    sleep(Duration::from_secs(1)).await;
    cluster.stop(THREE).await;
    cluster.put_back(THREE, &old).await;
    // Its first packets to them are lost.
    for other in [ONE, TWO] {
        cluster.net().partition(host(THREE), host(other));
    }
    cluster.restart(THREE).await;
    (cluster, client)
}

async fn hears(net: SimNet) {
    sleep(Duration::from_millis(50)).await;
    for other in [ONE, TWO] {
        net.heal(host(THREE), host(other));
    }
}

#[test]
fn an_old_directory_that_has_just_started_vouches_for_nothing() {
    simulated(async {
        let (mut cluster, client) = begins_old(971).await;
        let raw = Raw::new(cluster.client_env(), cluster.node_credentials("n9"));
        let map = client.map();
        let fence = async {
            let connection = raw.connect(&map, THREE).await;
            let request = Fence { meta_index: MetaIndex(0) };
            let deadline = Instant::now() + TIME_LIMIT;
            let answer = connection.request(&request, Bytes::new(), deadline).await;
            answer.map(drop).map_err(|error| error.code())
        };
        let (answer, ()) = tokio::join!(fence, hears(cluster.net().clone()));
        assert_eq!(
            answer,
            Err(Code::NotReady),
            "an old directory vouches for what it has forgotten"
        );
        cluster.finish().await;
    });
}

#[test]
fn who_has_just_started_answers_no_read_before_others_have_spoken() {
    simulated(async {
        let (mut cluster, client) = begins_old(970).await;
        let map = client.map();
        let hears = hears(cluster.net().clone());
        let (answer, ()) = tokio::join!(scan(&mut cluster, &map, THREE), hears);
        assert_eq!(answer, Err(Code::Io), "an old directory passes for whole");

        // A node that reaches no peer may be the only survivor.
        for node in cluster.ids() {
            cluster.stop(node).await;
        }
        cluster.restart(ONE).await;
        assert!(scan(&mut cluster, &map, ONE).await.is_ok_and(|entries| entries > 0));
        cluster.finish().await;
    });
}

#[test]
fn the_directory_of_a_node_that_was_replaced_answers_nobody_while_it_is_cut_off() {
    simulated(async {
        let beside = tempfile::tempdir().unwrap();
        let file = beside.path().join("cluster.json");
        let of_third = file.clone();
        let plan = Plan::of(3).configured(move |node, config| {
            if node >= THREE {
                config.cluster_file = Some(of_third.clone());
            }
        });
        let mut cluster = Cluster::simulated_with(plan, 980).await;
        let client = cluster.client().await;
        create_database(&client, "db", 3).await;
        write_some(&client, 1, &Ledger::new()).await;
        assert!(client.settle(TIME_LIMIT).await);
        cluster.stop(THREE).await;
        let old = cluster.image(THREE);
        let home = cluster.data(THREE).to_owned();
        assert_eq!(cluster.replace(THREE).await, FOUR);
        wait_for("its new id beside its certificates", TIME_LIMIT, async || {
            let text = std::fs::read_to_string(&file).map_err(|error| error.to_string())?;
            let said: serde_json::Value = serde_json::from_str(&text).unwrap();
            if said["ids"] == serde_json::json!([4]) { Ok(()) } else { Err(text) }
        })
        .await;

        cluster.stop(FOUR).await;
        cluster.put_back(FOUR, &old).await;
        // The image has the paths of the third node's directory.
        let disk = cluster.memory(FOUR);
        let directory = cluster.data(FOUR);
        for path in disk.paths() {
            let to = directory.join(path.strip_prefix(&home).unwrap());
            disk.create_directory(to.parent().unwrap()).unwrap();
            disk.replace(&to, disk.content(&path).unwrap());
        }
        for other in [ONE, TWO] {
            cluster.net().partition(host(FOUR), host(other));
        }
        cluster.restart(FOUR).await;
        sleep(Duration::from_secs(30)).await;
        let mut map = (*client.map()).clone();
        let there = map.node(FOUR).unwrap().addr.clone();
        map.nodes.iter_mut().find(|node| node.id == THREE).unwrap().addr = there;
        assert_eq!(scan(&mut cluster, &map, THREE).await, Err(Code::Io));
        cluster.finish().await;
    });
}
