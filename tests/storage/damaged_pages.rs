//! Each page of a single node's shard is zeroed, gets a flipped bit, or becomes unreadable, while
//! the node runs or while it is stopped. Every query is complete or fails, every backup that
//! succeeds restores all values, and the node keeps serving its other shard.

use std::{
    fs::{self, File},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    process::Command,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use quorate_protocol::id::NodeId;
use quorate_tests::harness::{
    bad_sector::{BadSector, PAGE_BYTES},
    dice::Dice,
    limit::{real_within, soak_or},
    observe::wait_until,
    process::Processes,
};
use tempfile::TempDir;

use crate::command::metrics_and_health::get;

const ONE: NodeId = NodeId(1);
const BINARY: &str = env!("CARGO_BIN_EXE_quorate-under-test");
const CONFIG: &str = "
http = '127.0.0.1:0'
housekeeping_s = 1
[shard]
fold_age_ms = 5
dense_idle_ms = 500
dense_after_ms = 1000
[journal]
segment_bytes = 65536
";
const DAY_S: u64 = 86_400;

/// The databases, each of which has one shard.
const FINISHED: &str = "finished";
const OPEN: &str = "open";

/// They use the sorted keys, a posting list, all posting lists, and the names in the index.
const QUERIES: [&str; 4] = [
    "SELECT * FROM air GROUP BY *",
    "SELECT count(v), sum(v) FROM air WHERE room = 'r3'",
    "SELECT count(v) FROM air WHERE room !~ /7$/",
    "SHOW TAG VALUES FROM air WITH KEY = room",
];

#[derive(Clone, Copy, Debug)]
enum Damage {
    Zeroed,
    /// The number chooses the bit.
    Flipped(u64),
    Unreadable,
}

#[derive(Clone, Copy, Debug)]
struct Case {
    database: &'static str,
    page: u64,
    damage: Damage,
    while_running: bool,
    /// Whichever comes first may stop the shard, and so spare the other.
    backs_up_first: bool,
}

/// A shard of the stopped node that all cases begin with.
struct Shard {
    /// Its file, below the data directory.
    file: PathBuf,
    /// The time of its first point, in seconds.
    start: u64,
    answers: Vec<String>,
}

struct Original {
    cluster: Processes,
    finished: Shard,
    open: Shard,
}

async fn run(cluster: &Processes, words: &[&str]) -> Option<String> {
    let ended = cluster.quorate(words).await;
    (ended.code == Some(0)).then_some(ended.stdout)
}

async fn write(cluster: &Processes, database: &str, lines: &str, timeout: &str) -> Option<String> {
    let file = cluster.root().join("lines.lp");
    fs::write(&file, lines).unwrap();
    let file = file.to_str().unwrap();
    run(cluster, &["write", database, file, "--precision", "s", "--timeout", timeout]).await
}

async fn answers(cluster: &Processes, database: &str) -> Vec<Option<String>> {
    let mut answers = Vec::new();
    for query in QUERIES {
        answers.push(run(cluster, &["ql", database, query]).await);
    }
    answers
}

/// Fills a database. Some series have blocks of several pages, and the others make the tables
/// larger than one.
async fn fill(cluster: &Processes, database: &str, start: u64) -> Shard {
    run(cluster, &["db", "create", database, "--shard-duration", "1d"]).await.unwrap();
    let dice = Dice::new(1);
    let mut lines = String::new();
    for room in 0..300 {
        for row in 0..if room < 4 { 700 } else { 1 } {
            let time = start + 100 * row + dice.below(100);
            lines += &format!("air,room=r{room} v={}i {time}\n", dice.below(1 << 50));
        }
    }
    write(cluster, database, &lines, "30s").await.unwrap();

    let client = cluster.client().await;
    let map = client.map();
    let start_ns = i64::try_from(start).unwrap() * 1_000_000_000;
    let mut shards = map.shards().filter(|found| found.group.start == start_ns);
    let file = PathBuf::from(format!("shards/{}/data.mdb", shards.next().unwrap().shard.id));
    client.close().await;

    let answers = answers(cluster, database).await.into_iter().map(Option::unwrap).collect();
    Shard { file, start, answers }
}

impl Original {
    async fn make() -> Self {
        let mut cluster = Processes::start_with(BINARY, 1, CONFIG).await;
        let today = SystemTime::now().duration_since(UNIX_EPOCH).unwrap().as_secs() / DAY_S * DAY_S;
        let finished = fill(&cluster, FINISHED, today - 9 * DAY_S).await;
        let open = fill(&cluster, OPEN, today + DAY_S).await;

        wait_until("both shards are stored", async || {
            let (_, metrics) = get(cluster.http(ONE), "/metrics").await;
            let has = |line| metrics.lines().any(|found| found == line);
            has("quorate_shard_dense_passes_total 1") && has("quorate_shard_fresh_bytes 0")
        })
        .await;
        cluster.terminate(ONE).await;
        Self { cluster, finished, open }
    }

    fn shard(&self, database: &str) -> &Shard {
        if database == FINISHED { &self.finished } else { &self.open }
    }

    fn cases(&self) -> Vec<Case> {
        let dice = Dice::new(1);
        let mut cases = Vec::new();
        for database in [FINISHED, OPEN] {
            let file = self.cluster.data(ONE).join(&self.shard(database).file);
            for page in 0..fs::metadata(file).unwrap().len() / PAGE_BYTES {
                for while_running in [true, false] {
                    let flipped = Damage::Flipped(dice.below(u64::MAX));
                    for damage in [Damage::Zeroed, flipped, Damage::Unreadable] {
                        let backs_up_first = dice.below(2) == 0;
                        cases.push(Case { database, page, damage, while_running, backs_up_first });
                    }
                }
            }
        }
        cases
    }

    /// Copies the node's files with their times, by which it tells whether they have changed.
    fn copy(&self) -> TempDir {
        let root = TempDir::with_prefix("quorate-test-").unwrap();
        let mut copy = Command::new("cp");
        copy.arg("-a").args([self.cluster.pki(), self.cluster.data(ONE)]).arg(root.path());
        assert!(copy.status().unwrap().success());
        root
    }
}

impl Case {
    /// Damages the file as a disk would, which leaves its time of modification alone.
    fn apply(&self, path: &Path, sector: Option<&BadSector>) {
        if let Some(sector) = sector {
            return sector.lose(self.page);
        }
        let file = File::options().read(true).write(true).open(path).unwrap();
        let modified = file.metadata().unwrap().modified().unwrap();

        let mut page = vec![0; PAGE_BYTES as usize];
        if let Damage::Flipped(seed) = self.damage {
            file.read_exact_at(&mut page, self.page * PAGE_BYTES).unwrap();
            // Much of a page is unused, and has only zeros.
            let used: Vec<usize> = (0..page.len()).filter(|at| page[*at] != 0).collect();
            let dice = Dice::new(seed);
            page[dice.one(&used).unwrap_or(0)] ^= 1 << dice.below(8);
        }
        file.write_all_at(&page, self.page * PAGE_BYTES).unwrap();
        file.set_modified(modified).unwrap();
    }

    /// Returns whether a query has failed.
    async fn check_queries(&self, cluster: &Processes, original: &Original) -> bool {
        let found = answers(cluster, self.database).await;
        for (found, expected) in found.iter().zip(&original.shard(self.database).answers) {
            assert!(found.as_ref().is_none_or(|found| found == expected), "{self:?}: {found:?}");
        }
        found.contains(&None)
    }

    async fn check_backup(&self, cluster: &Processes, original: &Original) {
        let directory = cluster.root().join("backup");
        let directory = directory.to_str().unwrap();
        if run(cluster, &["backup", directory]).await.is_none() {
            return;
        }

        let words = ["restore", directory, "--database", self.database, "--as", "restored"];
        let restored = cluster.quorate(&words).await;
        assert_eq!(restored.code, Some(0), "{self:?}: {}", restored.stderr);
        let all = run(cluster, &["ql", "restored", QUERIES[0]]).await;
        let expected = &original.shard(self.database).answers[0];
        assert!(all.as_ref() == Some(expected), "{self:?}: the restore differs");
    }

    /// Returns whether the damage has failed a query, or `None` if it cannot be done here.
    async fn check(&self, original: &Original) -> Option<bool> {
        let shard = original.shard(self.database);
        let root = original.copy();
        let file = root.path().join("data-n1").join(&shard.file);
        let sector = match self.damage {
            Damage::Unreadable => Some(BadSector::mount(&file)?),
            _ => None,
        };

        if !self.while_running {
            self.apply(&file, sector.as_ref());
        }
        let mut cluster = Processes::reopen(BINARY, root, 1, CONFIG).await;
        // It is unmounted before the cluster's directory is removed.
        let sector = sector;
        if self.while_running {
            run(&cluster, &["ql", self.database, QUERIES[1]]).await.unwrap();
            self.apply(&file, sector.as_ref());
        }

        if self.backs_up_first {
            self.check_backup(&cluster, original).await;
        }
        let has_failed = self.check_queries(&cluster, original).await;
        if !self.backs_up_first {
            self.check_backup(&cluster, original).await;
        }

        let other = if self.database == FINISHED { OPEN } else { FINISHED };
        let served = run(&cluster, &["ql", other, QUERIES[1]]).await;
        let expected = &original.shard(other).answers[1];
        assert_eq!(served.as_ref(), Some(expected), "{self:?}:\n{}", cluster.log(ONE));

        // A late point, which an orderly stop folds, must not turn the damage into a silent loss.
        write(&cluster, self.database, &format!("late v=1 {}\n", shard.start), "1s").await;
        cluster.terminate(ONE).await;
        cluster.restart(ONE).await;
        self.check_queries(&cluster, original).await;
        Some(has_failed)
    }
}

#[test]
#[ignore = "slow"]
fn whatever_page_is_damaged_each_query_and_backup_is_complete_or_fails() {
    real_within(Duration::from_secs(soak_or(600, 4 * 3600)), async {
        let original = Original::make().await;
        let all = original.cases();
        assert!(all.len() > 200, "{} cases", all.len());

        // The step is a prime, so the sample has each kind of damage at both times.
        let mut failures = 0;
        for case in all.iter().step_by(soak_or(37, 1)) {
            let Some(has_failed) = case.check(&original).await else { return };
            failures += usize::from(has_failed);
        }
        assert!(failures > 2, "only {failures} cases have failed a query");
    });
}
