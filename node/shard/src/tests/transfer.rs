//! The file of a finished shard reaches another store whole, or leaves that store unchanged.

use std::{fs, path::Path, sync::Arc};

use bytes::Bytes;
use quorate_protocol::{
    id::{FieldId, Sequence, Version},
    map::Field,
    message::Image,
    schema::FieldType,
};
use quorate_test_support::small_disk::SmallDisk;
use tempfile::TempDir;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use super::support::*;
use crate::{
    DigestFilter, EnvError, ImageHome, ShardError, ShardStore,
    executor::Executor,
    fault::{Fault, Step},
};

/// A store whose shard has had its dense pass.
struct Source {
    store: ShardStore,
    journal: Journal,
    dir: TempDir,
}

impl Source {
    fn new() -> Self {
        let dir = scratch();
        let mut source = Self { store: open(tiny(), dir.path()), journal: Journal::default(), dir };
        (0..3).for_each(|time| source.write(time));
        assert_eq!(source.describe(), None, "the shard is not finished");
        now(source.store.densify(SHARD)).unwrap();
        source
    }

    fn write(&mut self, time: i64) {
        let cells: Vec<Cell> = (0..6).map(|at| cell(at, time, at as u8 % 2, time)).collect();
        self.journal.append(&self.store, SHARD, batch(SHARD, 10 + time as u64, &cells));
    }

    fn describe(&self) -> Option<Image> {
        now(self.store.describe_image(SHARD)).unwrap()
    }

    fn read(&self, image: &Image) -> Result<Bytes, ShardError> {
        now(self.store.read_image(SHARD, image.stamp, (0, image.bytes as u32)))
    }

    fn file(&self) -> Bytes {
        self.read(&self.describe().unwrap()).unwrap()
    }
}

/// The only shard of a database with the fields of [`Source::write`].
fn home() -> ImageHome {
    let field = |id, name: &'static str, kind| {
        (FieldId(id), Field { id: FieldId(id), name: name.into(), kind })
    };
    let fields = [field(1, "f0", FieldType::Integer), field(2, "f1", FieldType::Float)].into();
    ImageHome { shards: 1, index: 0, fields, unlisted_below: FieldId(2) }
}

/// Sends the second half of a file first.
fn upload(
    store: &ShardStore,
    file: &Bytes,
    checksum: u128,
    home: ImageHome,
) -> Result<(), ShardError> {
    let incoming = now(store.receive_image(SHARD, file.len() as u64))?;
    let half = file.len() / 2;
    now(store.write_image(Arc::clone(&incoming), half as u64, file.slice(half..), true))?;
    now(store.write_image(Arc::clone(&incoming), 0, file.slice(..half), false))?;
    now(store.install_image(now(store.verify_image(incoming, checksum, home))?))
}

fn install(store: &ShardStore, file: &Bytes) -> Result<(), ShardError> {
    upload(store, file, xxh3_128(file), home())
}

fn has_leftovers(root: &Path) -> bool {
    let mut paths = fs::read_dir(root).unwrap().map(|entry| entry.unwrap().path());
    paths.any(|path| path.extension().is_some_and(|extension| extension == "incoming"))
}

#[test]
fn an_image_joins_the_fresh_batches_and_hides_no_record_of_the_journal() {
    let source = Source::new();
    let dir = scratch();
    let image = source.describe().unwrap();
    let file = source.file();
    assert_eq!((image.checksum, image.values), (xxh3_128(&file), 18));
    let store = open(tiny(), dir.path());
    let mut journal = Journal::default();
    let later = batch(SHARD, 99, &[cell(0, 0, 0, 5), cell(9, 1, 0, 6)]);
    journal.append(&store, SHARD, later.clone());
    install(&store, &file).unwrap();
    let mut model = source.journal.content(SHARD);
    add_batch(&mut model, &later);
    assert_content(&scan(&store, SHARD), &model);
    // The source had applied three records, and this store has applied none.
    drop(store);
    let store = open(tiny(), dir.path());
    assert_eq!(store.highest_version(), Version(12));
    assert_eq!(store.digest(SHARD, DigestFilter::default()).unwrap()[0].digest, image.digest);
    journal.replay(&store, Sequence(0));
    fold(&store, SHARD).unwrap();
    assert_content(&scan(&store, SHARD), &model);
    assert_whole(&store);
    assert!(matches!(install(&store, &file), Err(ShardError::NotEmpty(SHARD))));
    assert_content(&scan(&store, SHARD), &model);
    assert!(!has_leftovers(dir.path()));
}

/// A node may receive thousands of shards in a minute, and each open one takes memory.
#[test]
fn an_installed_image_is_not_kept_open() {
    let source = Source::new();
    let dir = scratch();
    let store = open(tiny(), dir.path());
    install(&store, &source.file()).unwrap();
    assert_eq!(store.stats().open, 0);
    assert_content(&scan(&store, SHARD), &source.journal.content(SHARD));
}

#[test]
fn a_transfer_ends_when_the_file_changes_and_holds_nothing_up() {
    let mut source = Source::new();
    let first = source.describe().unwrap();
    source.write(3);
    assert_eq!(source.describe(), None, "the file lacks a fresh batch");
    assert_eq!(xxh3_128(&source.read(&first).unwrap()), first.checksum);
    fold(&source.store, SHARD).unwrap();
    assert!(matches!(source.read(&first), Err(ShardError::ImageChanged(SHARD))));
    let second = source.describe().unwrap();
    assert_eq!(second.values, 24);
    now(source.store.densify(SHARD)).unwrap();
    assert!(matches!(source.read(&second), Err(ShardError::ImageChanged(SHARD))));
    let third = source.describe().unwrap();
    assert_eq!(third.digest, second.digest);
    now(source.store.drop_shard(SHARD)).unwrap();
    assert!(matches!(source.read(&third), Err(ShardError::ImageChanged(SHARD))));
}

#[test]
fn a_crash_at_any_step_leaves_all_rows_of_an_image_or_none() {
    let source = Source::new();
    let file = source.file();
    let model = source.journal.content(SHARD);
    let steps = [Step::Commit, Step::Committed, Step::Replace, Step::Replaced];
    for (at, step) in steps.into_iter().enumerate() {
        let dir = scratch();
        let trap = Arc::new(Trap { at, fault: Some(Fault::Stop), ..Trap::default() });
        let probe = Arc::clone(&trap) as _;
        let store = ShardStore::open_probed(tiny(), dir.path(), Executor::Inline, probe).unwrap();
        // A process that is killed cleans nothing up.
        std::mem::forget(now(store.receive_image(SHARD, 10)).unwrap());
        assert!(matches!(install(&store, &file), Err(ShardError::Interrupted)));
        assert_eq!(trap.steps.lock().unwrap().last(), Some(&step));
        drop(store);
        let store = open(tiny(), dir.path());
        assert!(!has_leftovers(dir.path()) && !store.lacks(SHARD));
        assert_eq!(store.has_runs(SHARD), step == Step::Replaced);
        if step != Step::Replaced {
            assert!(scan(&store, SHARD).is_empty());
            install(&store, &file).unwrap();
        }
        assert_content(&scan(&store, SHARD), &model);
    }
}

/// The checksum is that of the damaged file, as if the damage were older than the transfer.
#[test]
fn a_flipped_bit_is_refused_or_changes_no_value() {
    let source = Source::new();
    let file = source.file();
    let model = source.journal.content(SHARD);
    let used: Vec<usize> = (0..file.len()).filter(|at| file[*at] != 0).collect();
    let rounds = if soak() { 20_000_u64 } else { 100 };
    let mut refused = 0;
    for round in 0..rounds {
        let draw = xxh3_64(&round.to_le_bytes()) as usize;
        let mut damaged = file.to_vec();
        damaged[used[(draw >> 3) % used.len()]] ^= 1 << (draw % 8);
        let dir = scratch();
        let damaged = Bytes::from(damaged);
        let store = open(tiny(), dir.path());
        let on_its_way = upload(&store, &damaged, xxh3_128(&file), home());
        assert!(matches!(on_its_way, Err(ShardError::BadImage { .. })));
        match install(&store, &damaged) {
            Ok(()) => assert_content(&scan(&store, SHARD), &model),
            Err(ShardError::BadImage { .. }) => refused += 1,
            Err(other) => panic!("round {round}: {other}"),
        }
        assert!(store.unreadable().is_empty() && !has_leftovers(dir.path()));
    }
    assert!(refused > rounds / 5, "{refused}");
}

#[test]
fn a_damaged_file_is_not_offered() {
    let source = Source::new();
    let path = source.dir.path().join("7/data.mdb");
    let mut file = source.file().to_vec();
    let names: Vec<usize> =
        (0..file.len()).filter(|at| file[*at..].starts_with(b"\x02f1")).collect();
    for at in &names {
        file[at + 2] ^= 2;
    }
    now(source.store.close());
    fs::write(path, file).unwrap();
    let store = open(tiny(), source.dir.path());
    let error = now(store.describe_image(SHARD)).unwrap_err();
    assert!(error.to_string().contains("a block is damaged"), "{error}");
    assert!(store.losses().suspicion(SHARD).is_some());
}

#[test]
fn a_file_that_does_not_belong_into_the_shard_is_refused() {
    let file = Source::new().file();
    let dir = scratch();
    let store = open(tiny(), dir.path());
    let refusal = |file: &Bytes, home| match upload(&store, file, xxh3_128(file), home) {
        Err(ShardError::BadImage { why, .. }) => why,
        other => panic!("{other:?}"),
    };

    assert!(
        refusal(&file, ImageHome { shards: 5, ..home() }).contains("does not belong to this shard")
    );
    let mut unknown = home();
    let mut retyped = home();
    let mut dropped = home();
    unknown.fields.remove(&FieldId(2));
    assert!(refusal(&file, unknown).contains("'f1'"));
    retyped.fields.get_mut(&FieldId(1)).unwrap().kind = FieldType::Float;
    assert!(refusal(&file, retyped).contains("'f0'"));
    for garbage in [Bytes::new(), file.slice(..file.len() / 2), vec![7; 20_000].into()] {
        refusal(&garbage, home());
    }

    let incoming = now(store.receive_image(SHARD, 4)).unwrap();
    for offset in [1, u64::MAX] {
        let written = now(store.write_image(Arc::clone(&incoming), offset, "rows".into(), false));
        assert!(matches!(written, Err(ShardError::BadImage { .. })));
    }
    assert!(!store.has_runs(SHARD));

    dropped.fields.remove(&FieldId(2));
    dropped.unlisted_below = FieldId(3);
    upload(&store, &file, xxh3_128(&file), dropped).unwrap();
}

#[test]
fn a_full_disk_refuses_an_image_at_once_and_takes_it_later() {
    let Some(disk) = SmallDisk::mount(2 << 20) else { return };
    let source = Source::new();
    let root = disk.path().join("shards");
    let file = source.file();
    let store = open(tiny(), &root);
    disk.leave(file.len() as u64 / 2);
    let refused = now(store.receive_image(SHARD, file.len() as u64)).map(drop);
    assert!(matches!(refused, Err(ShardError::Env(EnvError::Full { .. }))), "{refused:?}");
    assert!(!has_leftovers(&root));
    disk.clear();
    install(&store, &file).unwrap();
    assert_content(&scan(&store, SHARD), &source.journal.content(SHARD));
}

/// A deletion takes its version from the highest one, and would otherwise miss the image's rows.
#[test]
fn the_versions_of_an_image_count_without_a_restart() {
    let dir = scratch();
    let store = open(tiny(), dir.path());
    install(&store, &Source::new().file()).unwrap();
    assert_eq!(store.highest_version(), Version(12));
}
