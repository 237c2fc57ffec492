//! Each page of a single node's shard is zeroed, gets a flipped bit, or becomes unreadable, while
//! the node runs or while it is stopped. Every query is complete or fails, every backup that
//! succeeds restores all values, and the node keeps serving its other shard. The same damage of its
//! metadata, or of the second copy of that, loses nothing and brings nothing back.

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
use tokio::time::timeout;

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
/// How long a change may take before its node is killed, which leaves its outcome open.
const CHANGE_PATIENCE: Duration = Duration::from_secs(2);

/// The databases, each of which has one shard.
const FINISHED: &str = "finished";
const OPEN: &str = "open";

/// A database that was dropped, and a token that was revoked, by the last changes of the metadata.
const DROPPED: &str = "dropped";
const REVOKED: &str = "revoked";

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

/// The file that is damaged.
#[derive(Clone, Copy, Debug)]
enum Target {
    /// The shard of this database.
    Shard(&'static str),
    /// This file of metadata, below the data directory.
    Metadata(&'static str),
}

#[derive(Clone, Copy, Debug)]
struct Case {
    target: Target,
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
    let words = ["write", database, file, "--precision", "s", "--timeout", timeout, "--retry", "0"];
    run(cluster, &words).await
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

        let changes: [&[&str]; 4] = [
            &["db", "create", DROPPED],
            &["token", "create", REVOKED, "--role", "admin"],
            &["db", "drop", DROPPED],
            &["token", "revoke", REVOKED],
        ];
        for words in changes {
            let ended = cluster.quorate(words).await;
            assert_eq!(ended.code, Some(0), "{}", ended.stderr);
        }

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

    /// The file of a target, below the data directory.
    fn file(&self, target: Target) -> &Path {
        match target {
            Target::Shard(database) => &self.shard(database).file,
            Target::Metadata(file) => Path::new(file),
        }
    }

    fn cases(&self, targets: [Target; 2]) -> Vec<Case> {
        let dice = Dice::new(1);
        let mut cases = Vec::new();
        for target in targets {
            let file = self.cluster.data(ONE).join(self.file(target));
            for page in 0..fs::metadata(file).unwrap().len() / PAGE_BYTES {
                for while_running in [true, false] {
                    let flipped = Damage::Flipped(dice.below(u64::MAX));
                    for damage in [Damage::Zeroed, flipped, Damage::Unreadable] {
                        let backs_up_first = dice.below(2) == 0;
                        cases.push(Case { target, page, damage, while_running, backs_up_first });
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
    async fn check_queries(
        &self,
        cluster: &Processes,
        original: &Original,
        database: &str,
    ) -> bool {
        let found = answers(cluster, database).await;
        for (found, expected) in found.iter().zip(&original.shard(database).answers) {
            assert!(found.as_ref().is_none_or(|found| found == expected), "{self:?}: {found:?}");
        }
        found.contains(&None)
    }

    async fn check_backup(&self, cluster: &Processes, original: &Original, database: &str) {
        let directory = cluster.root().join("backup");
        let directory = directory.to_str().unwrap();
        if run(cluster, &["backup", directory]).await.is_none() {
            return;
        }

        let words = ["restore", directory, "--database", database, "--as", "restored"];
        let restored = cluster.quorate(&words).await;
        assert_eq!(restored.code, Some(0), "{self:?}: {}", restored.stderr);
        let all = run(cluster, &["ql", "restored", QUERIES[0]]).await;
        let expected = &original.shard(database).answers[0];
        assert!(all.as_ref() == Some(expected), "{self:?}: the restore differs");
    }

    /// Returns whether the node has noticed the damage, or `None` if it cannot be done here.
    async fn check(&self, original: &Original) -> Option<bool> {
        let root = original.copy();
        let file = root.path().join("data-n1").join(original.file(self.target));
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
            let database = if let Target::Shard(database) = self.target { database } else { OPEN };
            run(&cluster, &["ql", database, QUERIES[1]]).await.unwrap();
            self.apply(&file, sector.as_ref());
        }

        Some(match self.target {
            Target::Shard(database) => self.check_shard(&mut cluster, original, database).await,
            Target::Metadata(_) => self.check_metadata(&mut cluster, original).await,
        })
    }

    /// Returns whether the damage has failed a query.
    async fn check_shard(
        &self,
        cluster: &mut Processes,
        original: &Original,
        database: &str,
    ) -> bool {
        if self.backs_up_first {
            self.check_backup(cluster, original, database).await;
        }
        let has_failed = self.check_queries(cluster, original, database).await;
        if !self.backs_up_first {
            self.check_backup(cluster, original, database).await;
        }

        let other = if database == FINISHED { OPEN } else { FINISHED };
        let served = run(cluster, &["ql", other, QUERIES[1]]).await;
        let expected = &original.shard(other).answers[1];
        assert_eq!(served.as_ref(), Some(expected), "{self:?}:\n{}", cluster.log(ONE));

        // A late point, which an orderly stop folds, must not turn the damage into a silent loss.
        let late = format!("late v=1 {}\n", original.shard(database).start);
        write(cluster, database, &late, "1s").await;
        cluster.terminate(ONE).await;
        cluster.restart(ONE).await;
        self.check_queries(cluster, original, database).await;
        has_failed
    }

    /// Returns whether the node has replaced one of the two files.
    async fn check_metadata(&self, cluster: &mut Processes, original: &Original) -> bool {
        // A change meets the damage of a running node, whose process may end from it.
        let created = timeout(CHANGE_PATIENCE, run(cluster, &["db", "create", "late"])).await;
        let is_created = matches!(created, Ok(Some(_)));
        cluster.end(ONE).await;
        cluster.restart(ONE).await;

        let context = || format!("{self:?}:\n{}", cluster.log(ONE));
        for database in [FINISHED, OPEN] {
            let found = run(cluster, &["ql", database, QUERIES[0]]).await;
            assert!(found.as_ref() == Some(&original.shard(database).answers[0]), "{}", context());
        }
        let databases = run(cluster, &["db", "ls"]).await.unwrap();
        assert!(!databases.contains(DROPPED), "{}", context());
        assert!(!is_created || databases.contains("late"), "{}", context());
        let tokens = run(cluster, &["token", "ls", "--json"]).await.unwrap();
        assert!(!tokens.contains(&format!("\"{REVOKED}\"")), "{}", context());

        assert!(run(cluster, &["db", "create", "next"]).await.is_some(), "{}", context());
        assert!(cluster.data(ONE).join("meta.copy/data.mdb").exists(), "{}", context());
        cluster.log(ONE).contains("second copy")
    }
}

/// Checks every `step`th case, and that the node has noticed the damage of several.
fn check_sample(targets: [Target; 2], step: usize) {
    real_within(Duration::from_secs(soak_or(600, 4 * 3600)), async {
        let original = Original::make().await;
        let all = original.cases(targets);
        assert!(all.len() > 5 * step, "{} cases", all.len());

        // The step is a prime, so the sample has each kind of damage at both times.
        let mut noticed = 0;
        for case in all.iter().step_by(soak_or(step, 1)) {
            let Some(is_noticed) = case.check(&original).await else { return };
            noticed += usize::from(is_noticed);
        }
        assert!(noticed > 2, "the node has noticed only {noticed} cases");
    });
}

#[test]
#[ignore = "slow"]
fn whatever_page_is_damaged_each_query_and_backup_is_complete_or_fails() {
    check_sample([FINISHED, OPEN].map(Target::Shard), 37);
}

#[test]
#[ignore = "slow"]
fn whatever_page_of_the_metadata_is_damaged_nothing_is_lost_or_comes_back() {
    check_sample(["meta/data.mdb", "meta.copy/data.mdb"].map(Target::Metadata), 13);
}
