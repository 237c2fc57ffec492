//! The second copy of the only voter has every reported change, and is used exactly then.

use std::{
    fs,
    path::PathBuf,
    sync::atomic::{AtomicU64, Ordering},
};

use quorate_test_support::small_disk::SmallDisk;

use super::*;
use crate::lmdb::{Audit, last_commit};

/// The offset of the transaction id in a meta page.
const COMMIT_ID_OFFSET: usize = 144;

/// A cluster whose first node keeps a copy.
struct Single {
    cluster: Cluster,
    original: PathBuf,
    copy: PathBuf,
    witnessed: Arc<AtomicU64>,
}

impl Single {
    /// Founds the cluster, and keeps no copy yet, like an earlier release.
    async fn without_copy(root: &Path) -> Self {
        let config = MetaConfig { reserve_bytes: 256 << 10, ..MetaConfig::default() };
        let original = root.join("meta");
        let mut cluster = Cluster::new(config);
        cluster.disks.insert(1, original.clone());
        cluster.bootstrap().await;
        Self { cluster, original, copy: root.join("copy"), witnessed: Arc::default() }
    }

    async fn start(root: &Path) -> Self {
        let single = Self::without_copy(root).await;
        single.keep_copy();
        single
    }

    fn meta(&self) -> Arc<Meta> {
        Arc::clone(&self.cluster.net.nodes.lock().unwrap()[&1])
    }

    fn keep_copy(&self) {
        let witnessed = Arc::clone(&self.witnessed);
        let witness = Box::new(move |commit| {
            witnessed.store(commit, Ordering::Relaxed);
            Ok(())
        });
        self.meta().keep_copy(&self.original, &self.copy, witness).unwrap();
    }

    async fn stop(&self) {
        self.meta().shutdown().await;
        self.cluster.kill(1);
    }

    fn verdict(&self) -> CopyVerdict {
        judge_copy(&self.original, &self.copy, Some(self.witnessed.load(Ordering::Relaxed)))
    }

    fn assert_equal(&self) {
        assert!(self.meta().has_copy());
        assert_eq!(last_commit(&self.copy).unwrap(), last_commit(&self.original).unwrap());
        assert!(records(&self.copy) == records(&self.original));
    }
}

fn file(dir: &Path) -> PathBuf {
    dir.join("data.mdb")
}

fn records(dir: &Path) -> impl PartialEq + use<> {
    Audit::begin(dir).unwrap().read_all().unwrap()
}

fn replaces(verdict: &CopyVerdict) -> bool {
    matches!(verdict, CopyVerdict::Replaces { .. })
}

fn is_unusable(verdict: &CopyVerdict) -> bool {
    matches!(verdict, CopyVerdict::Unusable { .. })
}

/// A change that comes to nothing, and takes five pages of the log.
fn large() -> Change {
    let policy = quorate_protocol::id::PolicyId(99);
    Change::CreateGroups { policy, times: vec![i64::MIN; 2_000] }
}

#[tokio::test(start_paused = true)]
async fn damage_of_any_page_is_harmless_or_the_copy_replaces_the_file() {
    let root = TempDir::new().unwrap();
    let single = Single::start(root.path()).await;
    single.cluster.propose(large()).await;
    single.cluster.propose(database("kept")).await;
    single.assert_equal();
    single.stop().await;
    assert_eq!(single.verdict(), CopyVerdict::NotNeeded);

    let intact = fs::read(file(&single.original)).unwrap();
    let page_bytes = rustix::param::page_size();
    let flipped = |at: usize, bit: usize| {
        let mut bytes = intact.clone();
        bytes[at] ^= 1 << bit;
        bytes
    };
    let mut damaged = Vec::new();
    for start in (0..intact.len()).step_by(page_bytes) {
        let end = start + page_bytes;
        damaged.push(intact[..start].to_vec());
        damaged.push([&intact[..start], &vec![0; page_bytes], &intact[end..]].concat());
        damaged.extend([flipped(start + 16, 1), flipped(end - 9, 4)]);
    }
    for page in 0..2 {
        damaged.extend((0..8).map(|bit| flipped(page * page_bytes + COMMIT_ID_OFFSET, bit)));
    }

    let mut replaced = 0;
    for (case, bytes) in damaged.iter().enumerate() {
        fs::write(file(&single.original), bytes).unwrap();
        match single.verdict() {
            CopyVerdict::Replaces { .. } => replaced += 1,
            CopyVerdict::NotNeeded => {
                assert!(records(&single.original) == records(&single.copy), "case {case}");
            }
            unusable => panic!("case {case}: {unusable:?}"),
        }
    }
    assert!(replaced > 30, "{replaced} of {}", damaged.len());
}

#[tokio::test(start_paused = true)]
async fn a_copy_that_may_lack_a_reported_change_is_not_used() {
    let root = TempDir::new().unwrap();
    let mut single = Single::start(root.path()).await;
    let old = fs::read(file(&single.copy)).unwrap();
    single.cluster.propose(database("first")).await;
    single.stop().await;
    let current = fs::read(file(&single.copy)).unwrap();

    // An original that has gone back in time is replaced, although it is intact.
    fs::write(file(&single.original), &old).unwrap();
    assert!(replaces(&single.verdict()));
    assert!(is_unusable(&judge_copy(&single.original, &single.copy, None)));

    // Only the witness can tell about a copy whose original is gone.
    fs::remove_file(file(&single.original)).unwrap();
    assert!(replaces(&single.verdict()));
    assert!(is_unusable(&judge_copy(&single.original, &single.copy, None)));
    for unfit in [&old[..], &current[..current.len() / 4]] {
        fs::write(file(&single.copy), unfit).unwrap();
        assert!(is_unusable(&single.verdict()));
    }

    // The original is one commit ahead after a crash between the two writes. With two, another
    // program has used it, even if a power cut has kept that program from erasing the witness.
    fs::write(file(&single.copy), &current).unwrap();
    fs::write(file(&single.original), &current).unwrap();
    for is_usable in [true, false] {
        single.cluster.open(1).await.note_minor(NodeId(1), 1).await;
        single.stop().await;
        assert_eq!(single.verdict(), CopyVerdict::NotNeeded);

        let ahead = fs::read(file(&single.original)).unwrap();
        fs::write(file(&single.original), &ahead[..2 * rustix::param::page_size()]).unwrap();
        assert_eq!(replaces(&single.verdict()), is_usable);
        fs::write(file(&single.original), ahead).unwrap();
    }

    single.cluster.open(1).await;
    single.keep_copy();
    single.assert_equal();
}

#[tokio::test(start_paused = true)]
async fn a_damaged_copy_is_made_anew_and_fails_no_change() {
    let root = TempDir::new().unwrap();
    let mut single = Single::start(root.path()).await;
    single.cluster.propose(database("first")).await;
    let damage = |dir: &Path| {
        use std::os::unix::fs::FileExt;
        let bytes = fs::read(file(dir)).unwrap();
        let open = fs::File::options().write(true).open(file(dir)).unwrap();
        for at in (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"first")) {
            open.write_all_at(b"F", at as u64).unwrap();
        }
    };

    damage(&single.copy);
    single.cluster.propose(database("second")).await;
    single.assert_equal();

    single.stop().await;
    damage(&single.copy);
    single.cluster.restart(1).await;
    single.keep_copy();
    single.cluster.propose(database("third")).await;
    single.assert_equal();

    // Damage of the original stops the node, and leaves the copy for the next start.
    damage(&single.original);
    let meta = single.meta();
    assert!(meta.propose(database("fourth"), soon()).await.is_err());
    until("the failure", || meta.restart_helps()).await;
    single.stop().await;
    assert!(replaces(&single.verdict()));
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_costs_at_most_the_copy_which_comes_back_by_itself() {
    let Some(disk) = SmallDisk::mount(8 << 20) else { return };
    let single = Single::without_copy(disk.path()).await;
    let meta = single.meta();

    disk.leave(0);
    single.keep_copy();
    single.cluster.propose(database("without a copy")).await;
    let trouble = meta.trouble().unwrap();
    assert!(trouble.full && !trouble.stops, "{trouble:?}");
    assert!(trouble.detail.contains("no second copy") && !single.copy.exists(), "{trouble:?}");

    disk.clear();
    until("the copy", || meta.trouble().is_none()).await;
    single.assert_equal();

    // Both files grow into their reserves.
    disk.leave(0);
    for _ in 0..3 {
        single.cluster.propose(large()).await;
    }
    single.assert_equal();
}
