//! Tests of a spool on disks that stop, fail, fill up and lose unsynced data.

use std::{
    collections::{BTreeSet, VecDeque},
    ops::Range,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use quorate_protocol::{batch::Batch, code::Code, id::Version, point::Point};
use quorate_segment::{
    Header, RecordMeta, Writer,
    disk::{Disk, FaultDisk, Keep, MemoryDisk, Open},
    header::Parsed,
    tail::Tail,
};

use super::{
    Executor, Spool, SpoolEntry, SpoolError, SpoolOwner, SpoolStore,
    catalog::{SpoolCursor, StoredEntry},
    entry::SpoolTotals,
    log::KeepError,
    store::RecoveredSpool,
};
use crate::core::versions::VersionRenewal;

const DIRECTORY: &str = "/spool";
/// Gives each simulated process its own salt, because two processes may use the same segment
/// number.
static SALT: AtomicU64 = AtomicU64::new(1);

fn owner(database: &str) -> SpoolOwner {
    SpoolOwner { cluster: "tested".to_owned(), database: database.to_owned() }
}

/// Opens a spool whose size limit is so small that a segment holds about ten points.
fn open(disk: impl Disk + 'static) -> Result<(SpoolStore, RecoveredSpool), SpoolError> {
    let spool = Spool::at(DIRECTORY).files(Arc::new(disk), Executor::Inline).max_bytes(32 << 10);
    SpoolStore::open(&spool, &owner("db"), SALT.fetch_add(1, Ordering::Relaxed))
}

fn entry(n: i64) -> SpoolEntry {
    let mut batch = Batch::new();
    batch.push(&Point::builder("m").tag("some", "tag").field("v", n).at(n).unwrap());
    SpoolEntry::new(&batch, &vec![vec![0]], Version(n.unsigned_abs()), None)
}

fn number(entry: &SpoolEntry) -> i64 {
    let n = i64::try_from(entry.version.0).unwrap();
    assert_eq!(entry.lines, format!("m,some=tag v={n}i {n}\n"), "altered points came back");
    n
}

/// Reads records from a spool in the way that the replay does.
struct Reading {
    cursor: SpoolCursor,
    ready: VecDeque<StoredEntry>,
}

impl Reading {
    fn new(recovered: RecoveredSpool) -> Self {
        Self { cursor: recovered.cursor, ready: recovered.first.into() }
    }

    async fn next(&mut self, store: &SpoolStore) -> Option<i64> {
        if self.ready.is_empty() {
            let (cursor, stored) = store.read(self.cursor).await;
            self.cursor = cursor;
            self.ready = stored.into();
        }
        let StoredEntry { entry, .. } = self.ready.pop_front()?;
        store.catalog.ended(entry.points, 0);
        Some(number(&entry))
    }

    /// Finishes all records that were read.
    async fn end(&self, store: &SpoolStore) {
        let next = self.ready.front().map_or(self.cursor.sequence, |next| next.sequence);
        store.ended(next).await;
    }

    async fn rest(mut self, store: &SpoolStore) -> Vec<i64> {
        let mut all = Vec::new();
        while let Some(n) = self.next(store).await {
            all.push(n);
        }
        self.end(store).await;
        all
    }
}

/// The application's view of its points.
#[derive(Default)]
struct Book {
    pushed: BTreeSet<i64>,
    /// Points that were acknowledged as spooled, and have not been written since.
    owed: BTreeSet<i64>,
}

/// A process that spools these points and sends some, until it is killed.
async fn live(disk: &FaultDisk, numbers: Range<i64>, book: &mut Book) {
    let Ok((store, recovered)) = open(disk.clone()) else { return };
    let mut reading = Reading::new(recovered);
    for n in numbers {
        book.pushed.insert(n);
        if store.keep(entry(n), 0, None).await.is_ok() {
            book.owed.insert(n);
        }
        if n % 3 == 0
            && let Some(sent) = reading.next(&store).await
        {
            book.owed.remove(&sent);
            reading.end(&store).await;
        }
    }
}

#[tokio::test]
async fn killed_at_every_step_it_has_what_was_told_to_be_spooled() {
    let whole = FaultDisk::new(Arc::new(MemoryDisk::new()));
    live(&whole, 1..40, &mut Book::default()).await;
    let steps = whole.operations();
    assert!(steps > 100, "{steps}");

    for step in 0..=steps {
        for keep in
            [Keep::All, Keep::Synced, Keep::First(150), Keep::Last(150), Keep::Sectors(step)]
        {
            let mut book = Book::default();
            let mut memory = MemoryDisk::new();
            // The second process is killed too, at a different step, and the third one survives.
            for (numbers, step) in [(1..40, step), (40..80, steps - step)] {
                let disk = FaultDisk::new(Arc::new(memory.clone()));
                disk.stop_after(step);
                live(&disk, numbers, &mut book).await;
                memory = memory.crash(keep);
            }

            let (store, recovered) = open(memory.clone()).unwrap();
            let waiting = store.stats().points;
            let rest = Reading::new(recovered).rest(&store).await;
            let at = format!("step {step}, {keep:?}");
            assert_eq!(waiting, rest.len() as u64, "{at}");
            let rest: BTreeSet<i64> = rest.into_iter().collect();
            assert!(book.owed.is_subset(&rest), "{at}: {:?} are lost", &book.owed - &rest);
            assert!(rest.is_subset(&book.pushed), "{at}: invented");
            assert_eq!((store.stats().points, store.stats().damaged), (0, 0), "{at}");
        }
    }
}

fn files(disk: &MemoryDisk) -> Vec<String> {
    let name = |path: PathBuf| path.strip_prefix(DIRECTORY).unwrap().display().to_string();
    disk.paths().into_iter().map(name).filter(|name| name != "identity" && name != "sent").collect()
}

#[tokio::test]
async fn a_damaged_record_costs_itself_and_its_file_is_kept() {
    let memory = MemoryDisk::new();
    let (store, _) = open(memory.clone()).unwrap();
    for n in 1..=40 {
        store.keep(entry(n), 0, None).await.unwrap();
    }
    drop(store);
    let first = Path::new(DIRECTORY).join(&files(&memory)[0]);
    let mut bytes = memory.content(&first).unwrap();
    let at = bytes.windows(6).position(|word| word == b" v=5i ").unwrap();
    bytes[at + 3] ^= 1;
    memory.replace(&first, bytes);
    let (store, recovered) = open(memory.clone()).unwrap();
    let rest = Reading::new(recovered).rest(&store).await;
    assert_eq!(rest, (1..=40).filter(|n| *n != 5).collect::<Vec<_>>());
    assert_eq!((store.stats().damaged, store.stats().points), (1, 0));
    assert_eq!(files(&memory), ["damaged-00000000000000000001"]);
    // The leftover file counts towards the spool's size, but has no other effect.
    drop(store);
    let (store, recovered) = open(memory.clone()).unwrap();
    assert!(store.stats().bytes > 500);
    store.keep(entry(41), 0, None).await.unwrap();
    assert_eq!(Reading::new(recovered).rest(&store).await, [41]);
}

#[tokio::test]
async fn a_file_stays_until_its_last_record_was_sent() {
    for sent in 1..30 {
        let memory = MemoryDisk::new();
        let (store, recovered) = open(memory.clone()).unwrap();
        for n in 1..=30 {
            store.keep(entry(n), 0, None).await.unwrap();
        }
        assert!(files(&memory).len() > 1);
        let mut reading = Reading::new(recovered);
        for n in 1..=sent {
            assert_eq!(reading.next(&store).await, Some(n));
        }
        reading.end(&store).await;

        let (store, recovered) = open(memory.crash(Keep::All)).unwrap();
        let rest = Reading::new(recovered).rest(&store).await;
        assert_eq!(rest, (sent + 1..=30).collect::<Vec<_>>());
    }
}

#[tokio::test]
async fn a_file_with_a_damaged_header_is_kept() {
    let memory = MemoryDisk::new();
    let (store, _) = open(memory.clone()).unwrap();
    store.keep(entry(1), 0, None).await.unwrap();
    drop(store);
    let first = Path::new(DIRECTORY).join(&files(&memory)[0]);
    let mut bytes = memory.content(&first).unwrap();
    bytes[..128].fill(0xa5);
    memory.replace(&first, bytes);

    open(memory.clone()).unwrap();
    assert_eq!(files(&memory), ["damaged-00000000000000000001"]);
}

#[tokio::test]
async fn a_flipped_bit_in_the_last_record_is_damage_after_a_kill() {
    let memory = MemoryDisk::new();
    let (store, _) = open(memory.clone()).unwrap();
    store.keep(entry(5), 0, None).await.unwrap();
    let path = Path::new(DIRECTORY).join(&files(&memory)[0]);
    let mut bytes = memory.content(&path).unwrap();
    bytes[128 + 50] ^= 1;
    memory.replace(&path, bytes);
    assert_eq!(open(memory).unwrap().0.stats().damaged, 1);
}

#[tokio::test]
async fn an_unfinished_group_is_no_damage_and_its_intact_records_are_sent() {
    let memory = MemoryDisk::new();
    let (store, _) = open(memory.clone()).unwrap();
    store.keep(entry(1), 0, None).await.unwrap();

    let file = memory.open(&Path::new(DIRECTORY).join(&files(&memory)[0]), Open::Existing).unwrap();
    let Parsed::Header(header) = Header::read(&*file).unwrap() else { panic!("no header") };
    let end = Tail::read(&*file, &header, 0).unwrap().end;
    let mut writer = Writer::resume(file, header, end);
    let mut totals = SpoolTotals::default().with(&entry(1));
    for n in 2..=30_i64 {
        let meta = RecordMeta { sequence: n.unsigned_abs(), ..RecordMeta::default() };
        writer.push(&meta, &entry(n).encode(totals));
        totals = totals.with(&entry(n));
    }
    writer.write().unwrap();

    let mut with_gaps = 0;
    for seed in 0..40 {
        let cut = memory.crash(Keep::Sectors(seed));
        let first = open(cut.clone()).unwrap();
        let later = open(cut.crash(Keep::Synced)).unwrap();
        let mut sent = Vec::new();
        for (store, recovered) in [first, later] {
            sent.push(Reading::new(recovered).rest(&store).await);
            assert_eq!((store.stats().points, store.stats().damaged), (0, 0), "seed {seed}");
        }

        assert!(
            sent[0] == sent[1] && sent[0][0] == 1 && sent[0].is_sorted(),
            "seed {seed}: {sent:?}"
        );
        if sent[0].last() != Some(&(sent[0].len() as i64)) {
            assert_eq!(files(&cut), ["unfinished-00000000000000000001"], "seed {seed}");
            with_gaps += 1;
        }
    }
    assert!(with_gaps > 10, "{with_gaps}");
}

#[tokio::test]
async fn a_full_spool_refuses_by_name_and_takes_more_when_something_was_sent() {
    let (store, recovered) = open(MemoryDisk::new()).unwrap();
    let mut kept = 0;
    let refused = loop {
        match store.keep(entry(kept + 1), 0, None).await {
            Ok(()) => kept += 1,
            Err(refused) => break refused,
        }
        assert!(store.stats().bytes <= 32 << 10);
    };
    assert!(kept > 100, "{kept}");
    assert_eq!(refused.code(), Code::Busy);
    assert!(refused.to_string().contains("/spool is full"), "{refused}");
    assert_eq!(Reading::new(recovered).rest(&store).await.len() as i64, kept);
    assert_eq!(store.stats().bytes, 0, "everything was sent");
    store.keep(entry(1), 0, None).await.unwrap();
}

#[tokio::test]
async fn no_room_and_failures_of_the_disk_are_told_and_take_nothing_along() {
    let memory = MemoryDisk::new();
    let disk = FaultDisk::new(Arc::new(memory.clone()));
    let (store, _) = open(disk.clone()).unwrap();
    store.keep(entry(1), 0, None).await.unwrap();
    disk.set_room(Some(50));
    assert!(matches!(store.keep(entry(2), 0, None).await, Err(KeepError::DiskFull(_))));
    disk.set_room(None);
    store.keep(entry(3), 0, None).await.unwrap();
    disk.fail_sync(1);
    let failed = store.keep(entry(4), 0, None).await.unwrap_err();
    assert_eq!(failed.code(), Code::Io);
    assert!(failed.to_string().contains("/spool cannot be written"), "{failed}");
    store.keep(entry(5), 0, None).await.unwrap();
    assert_eq!(files(&memory).len(), 2, "a file was used after a failed sync");
    for keep in [Keep::All, Keep::Synced, Keep::Last(60)] {
        let (store, recovered) = open(memory.crash(keep)).unwrap();
        assert_eq!(Reading::new(recovered).rest(&store).await, [1, 3, 5], "{keep:?}");
        assert_eq!(store.stats().damaged, 0, "{keep:?}");
    }
}

#[tokio::test]
async fn a_spool_leaves_room_to_set_refused_points_aside() {
    let disk = FaultDisk::new(Arc::new(MemoryDisk::new()));
    let (store, _) = open(disk.clone()).unwrap();
    disk.set_room(Some(28 << 10));
    let mut kept = 0;
    let refused = loop {
        match store.keep(entry(kept + 1), 0, None).await {
            Ok(()) => kept += 1,
            Err(refused) => break refused,
        }
    };
    assert!(kept > 50, "{kept}");
    assert!(matches!(refused, KeepError::DiskFull(_)), "{refused}");
    let advice = refused.explanation().advice;
    assert!(advice.iter().any(|advice| advice.to_string().contains("'refused'")), "{advice:?}");
    let all = vec![b'#'; usize::try_from(store.stats().bytes).unwrap()];
    store.keep_refused(all).await.unwrap();
    disk.set_room(None);
    store.keep(entry(kept + 1), 0, None).await.unwrap();
}

#[tokio::test]
async fn new_versions_follow_the_tickets_and_outlive_a_power_cut() {
    let memory = MemoryDisk::new();
    let (store, _) = open(memory.clone()).unwrap();
    // The third write was appended before the second.
    for (version, ticket) in [(10, 0), (9_001, 2), (9_000, 1)] {
        store.keep(entry(version), ticket, None).await.unwrap();
    }
    let limit = Version(100);
    let highest = Version(9_001);
    let top = Version(50);
    store.renew(VersionRenewal { limit, highest, end: 3, top }).await;
    store.keep(entry(51), 3, None).await.unwrap();
    let versions = async |memory: MemoryDisk| {
        let (store, recovered) = open(memory).unwrap();
        let all = recovered.first.into_iter().chain(store.read(recovered.cursor).await.1);
        (all.map(|stored| store.version(&stored).0).collect::<Vec<_>>(), recovered.versions.end().0)
    };
    assert_eq!(versions(memory.crash(Keep::Synced)).await, (vec![10, 49, 48, 51], 51));
    memory.replace(&Path::new(DIRECTORY).join("renewed"), vec![1; 36]);
    assert_eq!(versions(memory).await, (vec![10, 9_001, 9_000, 51], 9_001));
}

#[tokio::test]
async fn only_its_owner_may_use_a_directory() {
    let memory = MemoryDisk::new();
    let (store, _) = open(memory.clone()).unwrap();
    store.keep(entry(1), 0, None).await.unwrap();
    drop(store);
    let refusal = |owner: &SpoolOwner| {
        let spool = Spool::at(DIRECTORY).files(Arc::new(memory.clone()), Executor::Inline);
        format!("{:#}", SpoolStore::open(&spool, owner, 7).map(|_| ()).unwrap_err())
    };
    assert_eq!(
        refusal(&owner("other")),
        "spool /spool is for database db of cluster tested, \
         but this writer is for database other of cluster tested; help: use another directory"
    );
    let elsewhere = SpoolOwner { cluster: "a\nb".to_owned(), ..owner("db") };
    assert!(refusal(&elsewhere).contains("for database db of cluster a\\nb;"));
    let identity = Path::new(DIRECTORY).join("identity");
    let text = memory.content(&identity).unwrap();
    assert_eq!(text, b"quorate spool 1\ncluster tested\ndatabase db\n");
    memory.replace(&identity, b"quorate spool 2\nwhatever\n".to_vec());
    assert!(refusal(&owner("db")).contains("upgrade"));
    memory.replace(&identity, Vec::new());
    assert!(refusal(&owner("db")).contains("'identity' is missing or damaged"));
    memory.remove(&identity).unwrap();
    assert!(refusal(&owner("db")).contains("'identity' is missing or damaged"));
    memory.replace(&identity, text);
    assert_eq!(open(memory).unwrap().0.stats().points, 1);
}
