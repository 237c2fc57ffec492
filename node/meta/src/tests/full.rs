//! Nodes whose metadata is on a disk that is full: they wait, the others notice nothing but a node
//! that is down, and afterwards everything goes on by itself.

use quorate_test_support::small_disk::SmallDisk;

use super::*;

/// A cluster whose first nodes have small disks.
async fn cluster(disks: &[SmallDisk]) -> Cluster {
    let config = MetaConfig { reserve_bytes: 128 << 10, ..MetaConfig::default() };
    let mut cluster = Cluster::new(config);
    for (id, disk) in (1..).zip(disks) {
        cluster.disks.insert(id, disk.path().join("meta"));
    }
    cluster.bootstrap().await;
    for id in 2..=3 {
        cluster.join(id).await;
    }
    cluster.all_vote(3).await;
    cluster
}

fn disks(count: usize) -> Option<Vec<SmallDisk>> {
    (0..count).map(|_| SmallDisk::mount(4 << 20)).collect()
}

fn meta(cluster: &Cluster, id: u64) -> Arc<Meta> {
    Arc::clone(&cluster.net.nodes.lock().unwrap()[&id])
}

fn waits(meta: &Meta) -> bool {
    meta.trouble().is_some_and(|trouble| trouble.stops)
}

/// Has a node lead.
async fn lead(cluster: &Cluster, id: u64) -> u64 {
    let wanted = meta(cluster, id);
    for _ in 0..20 {
        if let Some(other) = cluster.leader().filter(|leader| id_of(leader) != id) {
            other.hand_over_to(&BTreeSet::from([NodeId(id)])).await;
        }
        tokio::time::sleep(Duration::from_secs(4)).await;
        if let Some(term) = wanted.leads() {
            return term;
        }
    }
    panic!("node {id} does not lead");
}

/// A change that comes to nothing, and takes five pages of the log.
fn large() -> Change {
    Change::CreateGroups {
        policy: quorate_protocol::id::PolicyId(99),
        times: vec![i64::MIN; 2_000],
    }
}

#[tokio::test(start_paused = true)]
#[ignore = "slow"]
async fn a_follower_with_a_full_disk_is_as_if_down_and_comes_back_without_an_election() {
    let Some(disks) = disks(1) else { return };
    let mut cluster = cluster(&disks).await;
    let term = lead(&cluster, 2).await;
    let full = meta(&cluster, 1);
    disks[0].leave(0);
    for n in 0.. {
        cluster.propose(large()).await;
        if waits(&full) {
            assert!(n > 2, "nothing was in reserve");
            break;
        }
        assert!(n < 200, "the disk is never full");
    }
    let trouble = full.trouble().unwrap();
    assert!(trouble.full && trouble.detail.contains("free 1 MiB"), "{}", trouble.detail);
    assert!(full.leaderless().is_some());
    // It still knows whom to ask.
    let asked = full.propose(database("x"), soon()).await;
    assert!(matches!(asked, Err(MetaError::Forward { leader }) if leader.id == NodeId(2)));
    let quiet = Instant::now() + Duration::from_secs(600);
    let mut last = MetaIndex(0);
    while Instant::now() < quiet {
        last = cluster.propose(database(&format!("b{last}"))).await.index;
        tokio::time::sleep(Duration::from_secs(20)).await;
    }
    assert!(waits(&full) && full.map().index < last);
    assert_eq!(meta(&cluster, 2).leads(), Some(term), "the others were disturbed");

    // A process that begins with a full disk waits as well.
    drop(full);
    cluster.kill(1);
    let full = cluster.restart(1).await;
    until("it waits again", || waits(&full)).await;
    // Longer than Raft's timeouts.
    tokio::time::sleep(Duration::from_secs(60)).await;

    disks[0].clear();
    cluster.same_everywhere(last).await;
    until("a leader is known", || full.leaderless().is_none()).await;
    tokio::time::sleep(Duration::from_secs(30)).await;
    assert_eq!(meta(&cluster, 2).leads(), Some(term), "it campaigned against a leader that lives");
    assert_eq!((full.trouble(), full.failure()), (None, None));
    // It counts again, also as a candidate.
    cluster.kill(2);
    let proposed = cluster.propose(database("without the old leader")).await;
    cluster.same_everywhere(proposed.index).await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_with_a_full_disk_is_replaced() {
    let Some(disks) = disks(1) else { return };
    let cluster = cluster(&disks).await;
    lead(&cluster, 1).await;
    disks[0].leave(0);
    let full = meta(&cluster, 1);
    let others = async {
        until("it waits", || waits(&full)).await;
        let begun = Instant::now();
        let led = || [2, 3].iter().any(|id| meta(&cluster, *id).leads().is_some());
        until("another leads", led).await;
        assert!(begun.elapsed() < Duration::from_secs(8), "{:?}", begun.elapsed());
    };
    let writes = async {
        loop {
            // The last ones may be in the log of a leader that nobody follows any more.
            let deadline = Instant::now() + Duration::from_secs(2);
            let _ = full.propose(large(), deadline).await;
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::select! { () = others => {}, () = writes => {} }
    let proposed = cluster.propose(database("with another leader")).await;
    assert!(waits(&full));
    disks[0].clear();
    cluster.same_everywhere(proposed.index).await;
    assert_eq!(full.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn when_all_disks_were_full_all_goes_on_as_soon_as_there_is_room() {
    let Some(disks) = disks(3) else { return };
    let cluster = cluster(&disks).await;
    lead(&cluster, 1).await;
    for disk in disks.iter() {
        disk.leave(0);
    }
    let metas = cluster.metas();
    let waiting = || metas.iter().filter(|meta| waits(meta)).count();
    let known = cluster.propose(database("known")).await;
    for n in 0.. {
        for meta in &metas {
            let deadline = Instant::now() + Duration::from_secs(2);
            let _ = meta.propose(large(), deadline).await;
        }
        if waiting() > 1 {
            break;
        }
        assert!(n < 400, "the disks are never full");
        // While nobody leads, nothing is taken.
        tokio::time::sleep(Duration::from_millis(250)).await;
    }
    tokio::time::sleep(Duration::from_secs(600)).await;
    assert!(waiting() > 1);

    disks.iter().for_each(SmallDisk::clear);
    let begun = Instant::now();
    let proposed = cluster.propose(database("with room")).await;
    assert!(begun.elapsed() < Duration::from_secs(15), "{:?}", begun.elapsed());
    cluster.same_everywhere(proposed.index).await;
    let Outcome::Database(id) = known.outcome else { panic!("{known:?}") };
    assert!(metas[0].map().databases.iter().any(|database| database.id == id), "it was lost");
    let well = || metas.iter().all(|meta| meta.trouble().is_none() && meta.failure().is_none());
    until("all is well", well).await;
}
