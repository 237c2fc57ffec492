//! Environments grow, and survive a failed resize, a full disk and an interrupted creation.

use std::{fs, sync::mpsc, thread, time::Duration};

use quorate_test_support::small_disk::SmallDisk;

use super::*;

const LIMITS: EnvLimits = EnvLimits { map_bytes: 128 << 10, max_map_bytes: 4 << 20, readers: 16 };

fn rows(env: &Environment<1>) -> u64 {
    env.read(|txn, [table]| table.len(txn).map_err(|e| env.wrap(e))).unwrap()
}

fn fill(env: &Environment<1>, from: u32, count: u32) -> Result<(), EnvError> {
    env.write(|txn, [table]| {
        for key in from..from + count {
            table.put(txn, &key.to_be_bytes(), &[7; 3000])?;
        }
        Ok(())
    })
}

#[test]
fn a_full_map_grows_and_the_write_succeeds() {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    let before = env.map_bytes();
    fill(&env, 0, 300).unwrap();
    assert!(env.map_bytes() > before);
    assert_eq!(rows(&env), 300);
}

#[test]
fn a_transaction_may_change_and_free_thousands_of_pages() {
    const KEYS: u32 = 30_000;
    let dir = tempfile::tempdir().unwrap();
    let limits = EnvLimits { map_bytes: 64 << 20, max_map_bytes: usize::MAX, ..LIMITS };
    let env = Environment::open(dir.path(), limits, ["t"]).unwrap();
    let keys = || (0..KEYS).map(|at| at.wrapping_mul(0x9e37_79b9).to_be_bytes());
    env.write(|txn, [table]| keys().try_for_each(|key| table.put(txn, &key, &[7; 800]))).unwrap();
    env.write(|txn, [table]| keys().skip(1).try_for_each(|key| table.delete(txn, &key).map(drop)))
        .unwrap();
    assert_eq!(rows(&env), 1);
    env.audit(|_| true).unwrap();
}

#[test]
fn a_write_that_waits_for_an_audit_holds_up_no_read() {
    // The write has to open the environment for writing, or to grow its map.
    let lazily =
        |path: &Path, limits, names| Environment::open_lazily(path, limits, names, Arc::default());
    for open in [lazily, Environment::open] {
        let dir = tempfile::tempdir().unwrap();
        fill(&Environment::open(dir.path(), LIMITS, ["t"]).unwrap(), 0, 1).unwrap();
        let env = &open(dir.path(), LIMITS, ["t"]).unwrap();
        thread::scope(|threads| {
            let during_audit = |_: &[u8]| {
                threads.spawn(move || fill(env, 1, 100).unwrap());
                // If the write takes longer to get to its lock, the test shows less, but does not
                // fail.
                thread::sleep(Duration::from_millis(100));
                let (send, read) = mpsc::channel();
                threads.spawn(move || send.send(rows(env)));
                assert_eq!(read.recv_timeout(Duration::from_secs(60)), Ok(1));
                true
            };
            env.audit(during_audit).unwrap();
        });
        assert_eq!(rows(env), 101);
    }
}

#[test]
fn the_cap_is_a_typed_error_and_what_was_committed_stays() {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 0, 100).unwrap();
    let error = fill(&env, 100, 5000).unwrap_err();
    assert!(matches!(error, EnvError::Full { .. }), "{error}");
    fill(&env, 100, 10).unwrap();
    assert_eq!(rows(&env), 110);
}

#[test]
fn a_path_is_not_opened_twice_and_opens_again_after_closing() {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 0, 300).unwrap();
    assert!(Environment::open(dir.path(), LIMITS, ["t"]).is_err());
    drop(env);
    // The file is larger than the configured map by now.
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 300, 300).unwrap();
}

#[test]
fn a_map_that_cannot_be_made_larger_leaves_an_environment_that_goes_on() {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 0, 20).unwrap();
    // This size exceeds the address space.
    let error = env.resize(1 << 60).unwrap_err();
    assert!(!error.is_permanent(), "{error}");
    assert_eq!(rows(&env), 20);
    assert!(env.resize(1 << 60).is_err());
    fill(&env, 20, 300).unwrap();
    assert_eq!(rows(&env), 320);
}

#[test]
fn an_environment_that_is_opened_again_has_what_was_committed() {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 0, 300).unwrap();
    env.reopen().unwrap();
    assert_eq!(rows(&env), 300);
    fill(&env, 300, 10).unwrap();
    assert_eq!(rows(&env), 310);
}

#[test]
fn what_is_in_reserve_can_be_written_while_the_disk_is_full() {
    let Some(disk) = SmallDisk::mount(4 << 20) else { return };
    let env = Environment::open(disk.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 0, 10).unwrap();
    env.reserve(512 << 10).unwrap();
    let length = fs::metadata(disk.path().join("data.mdb")).unwrap().len();
    assert!(length < 256 << 10, "LMDB sees a longer file: {length}");
    disk.leave(0);
    let mut count = 10;
    let error = loop {
        match fill(&env, count, 10) {
            Ok(()) => count += 10,
            Err(error) => break error,
        }
    };
    assert!(matches!(error, EnvError::Full { .. }), "{error}");
    // Each row takes a page, and some more pages are rewritten.
    assert!((110..140).contains(&count), "{count} rows");
    assert!(matches!(env.reserve(512 << 10), Err(EnvError::Full { .. })));
    assert_eq!(rows(&env), u64::from(count));
    disk.clear();
    env.reserve(512 << 10).unwrap();
    fill(&env, count, 10).unwrap();
    assert_eq!(rows(&env), u64::from(count) + 10);
}

#[test]
fn a_file_to_which_nothing_was_committed_is_recreated_and_a_damaged_lock_file_is_harmless() {
    let dir = tempfile::tempdir().unwrap();
    fs::write(dir.path().join("data.mdb"), [0; 4096]).unwrap();
    fs::write(dir.path().join("lock.mdb"), [0x5a; 9000]).unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    fill(&env, 0, 10).unwrap();
    assert_eq!(rows(&env), 10);
}

/// Turns a file without commits into what a machine with another page size creates.
#[expect(clippy::host_endian_bytes, reason = "LMDB's files have the byte order of their machine")]
fn create_with_pages_of(dir: &Path, page_bytes: usize) {
    drop(open(dir, 1 << 20, 1, 1).unwrap());
    let file = dir.join(files::DATA_FILE);
    let own = fs::read(&file).unwrap();
    let mut other = vec![0; 2 * page_bytes];
    for (from, to) in own.chunks(own.len() / 2).zip(other.chunks_mut(page_bytes)) {
        to[..page::META_BYTES].copy_from_slice(&from[..page::META_BYTES]);
        to[page::TREES_OFFSET..][..4]
            .copy_from_slice(&u32::try_from(page_bytes).unwrap().to_ne_bytes());
    }
    fs::write(file, other).unwrap();
}

#[test]
fn a_file_from_a_machine_with_another_page_size_keeps_its_length_and_takes_writes() {
    for page_bytes in [4 << 10, 16 << 10, 32 << 10] {
        let dir = tempfile::tempdir().unwrap();
        create_with_pages_of(dir.path(), page_bytes);
        for round in 1..=2 {
            let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
            let used = env.with(|opened| Ok::<_, EnvError>(opened.used_bytes())).unwrap();
            assert_eq!(used, fs::metadata(dir.path().join(files::DATA_FILE)).unwrap().len());
            fill(&env, 100 * round, 100).unwrap();
            assert_eq!(rows(&env), u64::from(100 * round));
        }
    }
}
