//! Tests of directories that need no cluster. `tests/backup.rs` has those with one.

use std::{
    fs,
    num::NonZeroUsize,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_protocol::{
    aggregate::Windows,
    id::{ClusterId, DatabaseId, Epoch, FieldId, GroupId, MetaIndex, PolicyId, ShardId, Version},
    map::{Database, Group, Policy, Shard},
    restore::Metadata,
    rows::{Column, Presence, Rows, Values, digest::Sum},
};
use quorate_test_support::spec;
use tempfile::TempDir;
use xxhash_rust::xxh3::xxh3_128;

use crate::{
    Error,
    directory::BackupDirectory,
    format::{
        DataFileKind, FileFingerprint, FileName, RowsFileEntry, ShardEntry, ShardFileIndex,
        SnapshotManifest,
        rows::{RowsFileEncoder, read_entries},
        seal, seal_as, unseal,
    },
    list, prune, verify,
};

const CLUSTER: ClusterId = ClusterId(0xc1);
const SHARD: ShardId = ShardId(7);

fn rows(times: &[i64], values: Values) -> Rows {
    let column =
        Column { field: FieldId(1), name: "v".into(), present: Presence::all(times.len()), values };
    Rows { times: times.to_vec(), versions: vec![Version(9); times.len()], columns: vec![column] }
}

/// The rows file for one series, in buckets of 16 ns.
fn encode(rows: &Rows) -> (Vec<u8>, RowsFileEntry) {
    let mut encoder = RowsFileEncoder::new(Windows::new(16));
    let mut file = Vec::new();
    encoder.add(b"m,t=a", rows, &mut file);
    let fingerprint = FileFingerprint { bytes: file.len() as u64, checksum: xxh3_128(&file) };
    (file, encoder.finish(fingerprint))
}

/// Writes an index for snapshot `number`, with one rows file for each of these times.
fn write_shard(directory: &Arc<BackupDirectory>, number: u64, times: &[i64]) -> ShardEntry {
    let write = |time: &i64| {
        let (file, piece) = encode(&rows(&[*time], Values::Integer(vec![1])));
        let mut draft = directory.draft().unwrap();
        draft.write(&file).unwrap();
        assert_eq!(draft.publish(SHARD, DataFileKind::Rows).unwrap(), piece.file);
        piece
    };
    let index = ShardFileIndex::Rows(times.iter().map(write).collect());
    let checksum = directory.write_index(SHARD, number, &index).unwrap();
    ShardEntry { shard: SHARD, number, checksum, is_exact: true }
}

/// A backup with these snapshots, each given by its only database and the times of its rows files.
fn backup_of(snapshots: &[(Option<&str>, &[i64])]) -> TempDir {
    let root = TempDir::new().unwrap();
    let directory = BackupDirectory::for_backup(root.path(), CLUSTER).unwrap();
    for (number, (only, times)) in (1..).zip(snapshots) {
        let only = only.map(str::to_owned);
        let shards = vec![write_shard(&directory, number, times)];
        directory
            .write_manifest(
                number,
                &SnapshotManifest { only, shards, ..SnapshotManifest::default() },
            )
            .unwrap();
    }
    root
}

fn files(directory: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { files(&path) } else { vec![path] }).collect()
}

fn rows_files(root: &TempDir) -> Vec<PathBuf> {
    let is_rows = |path: &PathBuf| path.extension().is_some_and(|extension| extension == "rows");
    files(root.path()).into_iter().filter(is_rows).collect()
}

fn keep(count: usize) -> NonZeroUsize {
    NonZeroUsize::new(count).unwrap()
}

#[test]
fn the_files_are_those_of_the_specification() {
    let (file, piece) = encode(&rows(&[1, 2, 20], Values::Integer(vec![5, 6, 7])));
    let rows_name = piece.file.name(SHARD, DataFileKind::Rows);
    let of_rows = seal(&ShardFileIndex::Rows(vec![piece])).unwrap();

    let image = |format| ShardFileIndex::Image {
        file: FileFingerprint { bytes: 4096, checksum: 1 },
        sum: Sum { values: 2, digest: 3 },
        format,
    };
    let [of_image, of_later_image] = [1, 2].map(|format| {
        let file = image(format).seal().unwrap();
        assert_eq!(ShardFileIndex::unseal(&file, Path::new("f")).unwrap(), image(format));
        file
    });

    let entry = |file: &[u8]| ShardEntry {
        shard: SHARD,
        number: 2,
        checksum: xxh3_128(file),
        is_exact: true,
    };
    let manifest = SnapshotManifest {
        began_ns: 1_700_000_000_000_000_000,
        only: None,
        values: 2,
        bytes: 4096,
        copied_bytes: 0,
        shards: vec![entry(&of_image)],
        metadata: Metadata {
            cluster: CLUSTER,
            name: "c".to_owned(),
            index: MetaIndex(12),
            next_field: FieldId(2),
            ..Metadata::default()
        },
        ..SnapshotManifest::default()
    };

    let newest = SnapshotManifest { revoked: Some(Vec::new()), ..manifest.clone() };

    let path = |name: FileName| format!("data/{name}");
    let expected = [
        (path(rows_name), file),
        (path(entry(&of_rows).index()), of_rows),
        (path(entry(&of_image).index()), of_image),
        ("snapshots/000003.manifest".to_owned(), seal(&manifest).unwrap()),
        (path(entry(&of_later_image).index()), of_later_image),
        ("snapshots/000004.manifest".to_owned(), newest.seal().unwrap()),
    ];

    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let vectors = spec::vectors("backup");
    assert_eq!(
        vectors
            .iter()
            .map(|vector| (vector.one("path").to_owned(), hex(&vector.bytes)))
            .collect::<Vec<_>>(),
        expected.map(|(path, bytes)| (path, hex(&bytes)))
    );
}

/// Each form is the fields of the manifest, and as many of the lists as its release knew.
#[test]
fn manifests_of_all_formats_are_read() {
    let complete = SnapshotManifest { values: 7, ..SnapshotManifest::default() };
    let incomplete = SnapshotManifest { lost: vec![SHARD], ..complete.clone() };
    let read = |file: std::io::Result<Vec<u8>>, is_complete| {
        SnapshotManifest::unseal(&file.unwrap(), Path::new("f"), is_complete).unwrap()
    };

    let first = (&incomplete, &incomplete.lost);
    let empty: &[u8] = &[];
    assert_eq!(read(seal(&complete), true), complete);
    assert_eq!(read(seal(&first), false), incomplete);
    assert_eq!(read(seal_as(2, &(first, [empty; 2])), false), incomplete);
    assert_eq!(read(seal_as(3, &(first, [empty; 3])), false), incomplete);
    assert_eq!(read(seal_as(4, &(first, [empty; 3])), false), incomplete);
    assert_eq!(read(seal_as(4, &(first, [empty; 4])), false), incomplete);

    let newest = SnapshotManifest { revoked: Some(Vec::new()), ..incomplete.clone() };
    assert_eq!(read(newest.seal(), false), newest);
}

#[test]
fn a_later_format_is_not_taken_for_damage() {
    let mut file = seal(&1_u8).unwrap();
    file[8] = 2;
    assert!(matches!(unseal::<u8>(&file, Path::new("f")), Err(Error::Damaged(_))));
    file.truncate(file.len() - 16);
    file.extend(xxh3_128(&file).to_le_bytes());
    assert!(matches!(unseal::<u8>(&file, Path::new("f")), Err(Error::Newer(_))));
}

#[test]
fn a_rows_file_gives_the_buckets_that_count_in_blocks_that_fit_into_frames() {
    let times: Vec<_> = (0..48).collect();
    let text = |time: &i64| vec![*time as u8; if *time < 40 { 1 } else { 600 << 10 }].into();
    let all = rows(&times, Values::String(times.iter().map(text).collect()));
    let (file, mut piece) = encode(&all);
    let read = |piece: &RowsFileEntry| {
        let entries = read_entries(&mut &file[..], piece, usize::MAX).unwrap();
        assert!(entries.iter().all(|(key, block)| key == "m,t=a" && block.len() <= 1 << 20));
        Rows::merge(entries.iter().map(|(_, block)| Rows::decode(block).unwrap()).collect())
    };
    assert!(read(&piece) == all);
    piece.buckets.remove(1);
    assert!(read(&piece) == Rows::merge(vec![all.slice(0, 16), all.slice(32, 48)]));
    assert!(read_entries(&mut &file[..file.len() - 1], &piece, usize::MAX).is_err());
}

#[test]
fn verify_finds_a_flipped_bit_in_every_byte_and_every_missing_file() {
    let root = backup_of(&[(None, &[0]), (None, &[0, 100])]);
    let sound = verify(root.path(), |_| {}).unwrap();
    assert_eq!((sound.files, sound.intact, sound.damage), (6, vec![1, 2], vec![]));
    for path in files(root.path()) {
        let original = fs::read(&path).unwrap();
        let is_found = || {
            let verified = verify(root.path(), |_| {}).unwrap();
            verified.damage.iter().map(|damage| &damage.path).collect::<Vec<_>>() == [&path]
                && !verified.broken.is_empty()
        };
        for at in 0..original.len() {
            let mut flipped = original.clone();
            flipped[at] ^= 1 << (at % 8);
            fs::write(&path, flipped).unwrap();
            assert!(is_found(), "{path:?}, byte {at}");
        }
        if path.parent() == Some(&root.path().join("data")) {
            fs::remove_file(&path).unwrap();
            assert!(is_found(), "{path:?}");
        }
        fs::write(&path, original).unwrap();
    }
}

#[test]
fn prune_keeps_the_newest_of_each_kind_and_the_files_of_an_interrupted_run() {
    let root = backup_of(&[(Some("a"), &[0]), (None, &[100, 200]), (None, &[100, 300])]);
    write_shard(&BackupDirectory::for_backup(root.path(), CLUSTER).unwrap(), 4, &[400]);
    let foreign = ["notes", "data/7-notes.rows", "snapshots/2.manifest", "partial/notes"];
    for name in &foreign {
        fs::write(root.path().join(name), "mine").unwrap();
    }

    let planned = prune(root.path(), keep(1), true).unwrap();
    assert_eq!((list(root.path()).unwrap().len(), rows_files(&root).len()), (3, 6));
    assert_eq!(prune(root.path(), keep(1), false).unwrap(), planned);
    assert_eq!((planned.kept, planned.removed), (vec![1, 3], vec![2]));
    assert_eq!(rows_files(&root).len(), 5);
    assert_eq!(verify(root.path(), |_| {}).unwrap().intact, [1, 3]);
    assert!(foreign.iter().all(|name| root.path().join(name).exists()));
}

/// Each snapshot lists the shards that it has and those that are lost. Shard 1 is of one database,
/// and all others of another.
fn kept_of(snapshots: &[(&[u64], &[u64])]) -> Vec<u64> {
    let root = TempDir::new().unwrap();
    let directory = BackupDirectory::for_backup(root.path(), CLUSTER).unwrap();
    for (number, (all, lost)) in (1..).zip(snapshots) {
        let entry = |id: &u64| {
            let checksum =
                directory.write_index(ShardId(*id), number, &ShardFileIndex::Rows(Vec::new()));
            ShardEntry { shard: ShardId(*id), number, checksum: checksum.unwrap(), is_exact: true }
        };
        let databases = vec![database(1, &all[..1]), database(2, &all[1..])];
        let manifest = SnapshotManifest {
            shards: all.iter().map(entry).collect(),
            lost: lost.iter().copied().map(ShardId).collect(),
            metadata: Metadata { databases, ..Metadata::default() },
            ..SnapshotManifest::default()
        };
        directory.write_manifest(number, &manifest).unwrap();
        // Earlier versions read only the files of this name, so they never take an incomplete
        // snapshot for a complete one.
        let name = format!("snapshots/{number:06}.manifest");
        assert_eq!(root.path().join(name).exists(), lost.is_empty());
    }
    drop(directory);
    let kept = prune(root.path(), keep(1), false).unwrap().kept;
    assert_eq!(verify(root.path(), |_| {}).unwrap().intact, kept);
    kept
}

fn database(id: u32, shards: &[u64]) -> Arc<Database> {
    let shard = |id: &u64| Shard { id: ShardId(*id), epoch: Epoch(1), owners: Vec::new() };
    let group = Group {
        shards: shards.iter().map(shard).collect(),
        id: GroupId(id.into()),
        start: 0,
        end: 1,
        truncation: None,
    };
    let policy = Policy {
        id: PolicyId(id),
        name: "p".to_owned(),
        duration: 0,
        group_duration: 1,
        replication: 1,
        groups: vec![Arc::new(group)],
        deleted: Vec::new(),
    };
    let name = id.to_string();
    let default_policy = policy.id;
    let policies = vec![Arc::new(policy)];
    Arc::new(Database {
        id: DatabaseId(id),
        name,
        default_policy,
        policies,
        measurements: Vec::new(),
    })
}

#[test]
fn prune_keeps_the_last_complete_snapshot_of_the_cluster_of_each_database_and_of_each_shard() {
    let two: &[u64] = &[1, 2];
    let three: &[u64] = &[1, 2, 3];
    let four: &[u64] = &[1, 2, 3, 4];
    let history: [(&[u64], &[u64]); 8] = [
        (two, &[]),
        (two, &[]),
        (two, &[1]),
        (two, &[1]),
        (three, &[1, 3]),
        (four, &[1, 3]),
        (four, &[1, 3, 4]),
        (four, &[1, 3, 4]),
    ];
    assert_eq!(kept_of(&history), [2, 4, 6, 8]);
    assert_eq!(kept_of(&[(two, &[]), (two, &[1]), (two, &[])]), [3]);
}

#[test]
fn prune_removes_nothing_for_a_snapshot_that_lacks_a_file() {
    let root = backup_of(&[(None, &[]), (None, &[0])]);
    fs::remove_file(&rows_files(&root)[0]).unwrap();
    assert!(matches!(prune(root.path(), keep(1), false), Err(Error::Damaged(_))));
    assert_eq!(verify(root.path(), |_| {}).unwrap().intact, [1]);
}

#[test]
fn a_backup_runs_beside_readers_and_a_prune_runs_alone() {
    let root = backup_of(&[(None, &[0])]);
    let in_use =
        |result: Result<Arc<BackupDirectory>, Error>| matches!(result, Err(Error::InUse { .. }));
    let excluded = || {
        let path = root.path();
        let backup = in_use(BackupDirectory::for_backup(path, CLUSTER));
        let reader = in_use(BackupDirectory::for_reading(path));
        [backup, reader, in_use(BackupDirectory::for_pruning(path))]
    };
    let holding = |_held: Arc<BackupDirectory>| excluded();
    assert_eq!(
        holding(BackupDirectory::for_backup(root.path(), CLUSTER).unwrap()),
        [true, false, true]
    );
    assert_eq!(holding(BackupDirectory::for_reading(root.path()).unwrap()), [false, false, true]);
    assert_eq!(holding(BackupDirectory::for_pruning(root.path()).unwrap()), [true; 3]);
    assert_eq!(excluded(), [false; 3]);
}

#[test]
fn other_directories_are_refused_and_left_alone() {
    let root = backup_of(&[(None, &[0])]);
    assert!(matches!(
        BackupDirectory::for_backup(root.path(), ClusterId(2)),
        Err(Error::OtherCluster(_))
    ));
    let home = TempDir::new().unwrap();
    fs::write(home.path().join("notes"), "mine").unwrap();
    assert!(matches!(BackupDirectory::for_backup(home.path(), CLUSTER), Err(Error::Foreign(_))));
    assert!(matches!(prune(home.path(), keep(1), false), Err(Error::NoBackup(_))));
    assert_eq!(fs::read_dir(home.path()).unwrap().count(), 1);
}

#[test]
fn only_the_owner_can_read_the_files_and_drafts_leave_nothing() {
    let root = backup_of(&[(None, &[0])]);
    let before = files(root.path());
    assert!(
        before.iter().all(|path| fs::metadata(path).unwrap().permissions().mode() & 0o077 == 0)
    );
    fs::write(root.path().join("partial/0"), "left by a killed run").unwrap();
    let directory = BackupDirectory::for_backup(root.path(), CLUSTER).unwrap();
    assert_eq!(files(root.path()).len(), before.len());
    directory.draft().unwrap().write(b"given up").unwrap();
    assert_eq!(files(root.path()).len(), before.len());
}
