//! No unreadable page ends the process or reaches LMDB, and foreign signals leave the handler in
//! place. An empty file that is mapped over a page raises `SIGBUS`, as a bad sector does.

use std::{
    env, fs,
    ops::Bound,
    os::{fd::AsRawFd, unix::process::ExitStatusExt},
    process::Command,
};

use heed::RwTxn;

use super::*;
use crate::lmdb::{EnvError, EnvLimits, Environment, Table, files::DATA_FILE};

const LIMITS: EnvLimits = EnvLimits { map_bytes: 4 << 20, max_map_bytes: 4 << 20, readers: 16 };
const KEYS: u16 = 160;

type Change = fn(&mut RwTxn<'_>, &Table) -> heed::Result<()>;

/// Maps an unreadable page over `address`, or anywhere for 0, and returns its addresses.
fn map_unreadable(address: usize) -> Range<usize> {
    let file = tempfile::tempfile().unwrap();
    let bytes = rustix::param::page_size();
    let flags = libc::MAP_SHARED | if address == 0 { 0 } else { libc::MAP_FIXED };
    let wanted = ptr::without_provenance_mut(address);
    // SAFETY: the address is free, or belongs to a map that the test owns.
    let start = unsafe { libc::mmap(wanted, bytes, libc::PROT_READ, flags, file.as_raw_fd(), 0) };
    assert_ne!(start, libc::MAP_FAILED);
    start.expose_provenance()..start.addr() + bytes
}

fn read_byte(address: usize) -> u8 {
    // SAFETY: the tests pass only addresses that they have mapped.
    unsafe { ptr::with_exposed_provenance::<u8>(address).read_volatile() }
}

/// Keys are long, so that few of them need three levels.
fn key(number: u16) -> Vec<u8> {
    number.to_be_bytes().repeat(250)
}

fn delete(
    txn: &mut RwTxn<'_>,
    table: &Table,
    mut numbers: impl Iterator<Item = u16>,
) -> heed::Result<()> {
    numbers.try_for_each(|number| table.delete(txn, &key(number)).map(drop))
}

/// The content of a file with large values, leaves that are unevenly full, and a free list.
fn filled_file() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
    let value = |number: u16| vec![1; if number % 40 == 9 { 3000 } else { 10 }];
    env.write(|txn, [table]| (0..KEYS).try_for_each(|at| table.put(txn, &key(at), &value(at))))
        .unwrap();
    env.write(|txn, [table]| delete(txn, table, (30..60).filter(|at| at % 3 > 0))).unwrap();
    fs::read(dir.path().join(DATA_FILE)).unwrap()
}

#[test]
fn a_write_beside_any_unreadable_page_fails_or_does_not_need_it() {
    let changes: [Change; 8] = [
        |txn, table| delete(txn, table, 0..50),
        |txn, table| delete(txn, table, 60..130),
        |txn, table| delete(txn, table, (55..125).rev()),
        |txn, table| delete(txn, table, (100..KEYS).rev()),
        |txn, table| table.put(txn, &key(89), &[2; 5000]),
        |txn, table| table.clear(txn),
        |txn, table| {
            let entries = table.range(txn, &(Bound::Excluded(&key(70)[..]), Bound::Unbounded))?;
            entries.take(30).try_for_each(|entry| entry.map(drop))
        },
        |txn, table| {
            table.last(txn)?;
            (70..80).try_for_each(|at| table.get_lower_than(txn, &key(at)).map(drop))
        },
    ];

    let content = filled_file();
    let dir = tempfile::tempdir().unwrap();
    for (number, change) in changes.iter().enumerate() {
        let mut failures = 0;
        for offset in (0..content.len()).step_by(rustix::param::page_size()) {
            fs::write(dir.path().join(DATA_FILE), &content).unwrap();
            let env = Environment::open(dir.path(), LIMITS, ["t"]).unwrap();
            map_unreadable(env.map.addresses().start + offset);

            match env.write(|txn, [table]| change(txn, table)) {
                Ok(()) => {}
                Err(EnvError::Unreadable { at, .. }) if at == offset as u64 => failures += 1,
                Err(error) => panic!("change {number}, offset {offset}: {error}"),
            }
        }
        assert!(failures > 2, "change {number} has met only the meta pages");
    }
}

#[test]
fn zeros_wait_for_a_running_call_into_lmdb_and_no_later_call_begins() {
    let faults = MapFaults::default();
    let page = map_unreadable(0);

    thread::scope(|threads| {
        let reader = faults.without_zeros(|| {
            let reader = threads.spawn(|| faults.watch(page.clone(), || read_byte(page.start)));
            while faults.unreadable_offset().is_none() {
                thread::yield_now();
            }
            // If the reader takes longer, the test shows less, but does not fail.
            thread::sleep(Duration::from_millis(50));
            assert!(!reader.is_finished());
            Ok(reader)
        });
        assert_eq!(reader.unwrap().join().unwrap(), 0);
    });
    assert!(faults.without_zeros(|| Ok(())).is_err());
}

#[test]
fn a_map_stays_watched_within_the_watch_of_another() {
    let (outer, inner) = (MapFaults::default(), MapFaults::default());
    let page = map_unreadable(0);
    outer.watch(page.clone(), || inner.watch(0..0, || read_byte(page.start)));
    assert_eq!((outer.unreadable_offset(), inner.unreadable_offset()), (Some(0), None));
}

/// The handler of an application that survives faults in maps of its own.
extern "C" fn application_handler(_: c_int, info: *mut libc::siginfo_t, _: *mut c_void) {
    let flags = libc::MAP_PRIVATE | libc::MAP_ANON | libc::MAP_FIXED;
    // SAFETY: the test faults only at the start of a page that it has mapped.
    unsafe { libc::mmap((*info).si_addr(), 1, libc::PROT_READ, flags, -1, 0) };
}

/// Meets a foreign `SIGBUS`, and then a fault in a watched map.
fn meet_foreign_signal(case: &str) {
    let no_core = libc::rlimit { rlim_cur: 0, rlim_max: 0 };
    let mut action = current_action();
    match case {
        "handled fault" => action.sa_sigaction = application_handler as Handler as usize,
        "sent, ignored" => action.sa_sigaction = libc::SIG_IGN,
        "sent, default" => action.sa_sigaction = libc::SIG_DFL,
        // Rust's own handler stays.
        _ => {}
    }
    action.sa_flags |= libc::SA_SIGINFO;
    // SAFETY: both values are valid, and this process runs no other test.
    unsafe {
        libc::setrlimit(libc::RLIMIT_CORE, &raw const no_core);
        libc::sigaction(libc::SIGBUS, &raw const action, ptr::null_mut());
    }

    let faults = MapFaults::default();
    let own = map_unreadable(0);
    faults.watch(own.clone(), || {
        if case.starts_with("sent") {
            // SAFETY: the signal goes to this thread.
            unsafe { libc::raise(libc::SIGBUS) };
        } else if case == "fault in LMDB" {
            faults.without_zeros(|| Ok(read_byte(own.start))).unwrap();
        } else {
            read_byte(map_unreadable(0).start);
        }
        assert_eq!(faults.unreadable_offset(), None);
        read_byte(own.start);
    });
    assert_eq!(faults.unreadable_offset(), Some(0));
}

#[test]
fn a_foreign_signal_has_its_usual_effect_and_leaves_the_handler_in_place() {
    const CASE: &str = "QUORATE_TEST_SIGNAL";
    if let Ok(case) = env::var(CASE) {
        return meet_foreign_signal(&case);
    }

    // A process installs the handler only once, so each case runs this test in a new one.
    let survived = ["handled fault", "sent", "sent, ignored"].map(|case| (case, None));
    let fatal = ["fault", "fault in LMDB", "sent, default"].map(|case| (case, Some(libc::SIGBUS)));
    for (case, signal) in survived.into_iter().chain(fatal) {
        let mut command = Command::new(env::current_exe().unwrap());
        let output = command.arg("a_foreign_signal").env(CASE, case).output().unwrap();
        let status = output.status;
        assert_eq!((status.signal(), status.success()), (signal, signal.is_none()), "{case}");
    }
}
