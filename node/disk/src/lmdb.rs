//! Opens, grows and closes the LMDB environments of shards and metadata.
//!
//! Damage that comes after the audit fails a transaction: `checksums` knows the last commit and its
//! pages, `checked_table` checks them before they are used, and `faults` survives an unreadable
//! page. Once a map is watched for such pages, LMDB reads it only in `MapFaults::without_zeros`.
//!
//! Invariants: write transactions run only with default flags, so that every commit is synced (no
//! writable map, no `NO_SYNC`). An `EnvPathClaim` keeps a process from opening a path twice. The
//! map is resized only while this process has no transaction, because every transaction holds a
//! shared lock in [`Environment`]. If a map cannot grow, the environment is closed, and the next
//! transaction opens it again. LMDB maps only files that have passed an [`Audit`]. An environment
//! that is open for reading only has no lock file, so it is closed and opened again, without any
//! transaction, before a write.
//!
//! `map` knows where the file is mapped, and `read_around` decides what a page fault reads.
//! `prefetch` asks for pages in advance, and `file_reader` reads without the map. `cold` has the
//! methods of [`Environment`] that use them.
#![allow(unsafe_code)]

mod audit;
mod checked_table;
mod checksums;
mod cold;
mod error;
mod faults;
mod file_reader;
mod files;
mod lock;
mod map;
mod page;
mod prefetch;
mod read_around;

use std::{
    fs::File,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, RwLock, RwLockWriteGuard,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use heed::{
    CommitOrAbort, Env, EnvFlags, EnvOpenOptions, MdbError, RoTxn, RwTxn, WithoutTls, types::Bytes,
};
use quorate_memory::{MutexExt, ignore_poison};

pub use self::error::EnvError;
pub use self::{
    audit::{Audit, last_commit, last_commits},
    files::{is_uninitialized, read_through},
    lock::{lock_bytes, move_lock, remove_lock},
};
use self::{
    checked_table::{CheckedPages, MappedPages, RawTable, TxnKind},
    checksums::Mismatch,
    faults::MapFaults,
    lock::{EnvPathClaim, SHARED_MEMORY},
    map::FileMap,
};
#[doc(hidden)]
pub use self::{
    checked_table::{Entries, Table},
    checksums::PageChecksums,
    file_reader::{FileReader, read_once},
    map::RecentReads,
    prefetch::{DiskWaits, Prefetcher, prefetch_after},
};
pub use crate::platform::allocate;
use crate::{
    disk::is_full,
    platform::{page_cache, user_address_space},
};

/// The size limits of an environment.
#[derive(Clone, Copy, Debug)]
pub struct EnvLimits {
    /// The initial map size, in bytes. It takes only address space until it is used.
    pub map_bytes: usize,
    /// The maximum map size, in bytes.
    pub max_map_bytes: usize,
    /// The maximum number of concurrent read transactions.
    pub readers: u32,
}

/// The result of opening an environment for reading only.
pub enum ReadOnly<T> {
    /// The environment is open, and has all tables.
    Whole(T),
    /// Nothing was ever committed to it.
    Unwritten,
    /// A table is missing.
    Incomplete,
}

/// How a transaction visits the pages of the file.
#[doc(hidden)]
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessPattern {
    /// It looks up few entries, or has a [`Prefetcher`]. A page fault reads one page.
    Lookup,
    /// It may visit many pages. A page fault also reads the pages around it.
    Bulk,
}

/// The body of a write transaction.
type WriteTxnBody<'a, const N: usize> =
    dyn FnMut(&mut RwTxn<'_>, &[Table; N]) -> heed::Result<()> + 'a;

/// Why a write transaction failed.
enum WriteFailure {
    /// The map is full: grow and try again.
    Map,
    Body(heed::Error),
    Commit(heed::Error),
}

/// An open LMDB environment and its tables.
struct OpenEnv<const N: usize> {
    env: Env<WithoutTls>,
    tables: [RawTable; N],
    /// This field comes last, so that it is dropped after the environment is closed.
    _claim: EnvPathClaim,
}

/// An open environment with `N` tables, whose map grows on demand.
pub struct Environment<const N: usize> {
    /// Every transaction holds this lock shared, and a resize holds it exclusively. It is `None`
    /// after a failed resize, because LMDB's pointers are then invalid.
    opened: RwLock<Option<OpenEnv<N>>>,
    /// Long reads hold this lock shared, and a thread that wants `opened` exclusively takes it
    /// first. A thread that waits for `opened` itself holds up all new transactions, so it must not
    /// do that for as long as an audit takes.
    long_reads: RwLock<()>,
    /// A write transaction holds this lock, so that no thread waits for another within LMDB.
    writer: Mutex<()>,
    /// False while the environment is open for reading only. It changes only under the exclusive
    /// lock.
    is_writable: AtomicBool,
    path: PathBuf,
    limits: EnvLimits,
    /// The names of the tables.
    names: [&'static str; N],
    /// The offset up to which disk space is allocated for the file.
    allocated_bytes: AtomicU64,
    map: FileMap,
    checksums: Arc<PageChecksums>,
    faults: Arc<MapFaults>,
}

impl<const N: usize> OpenEnv<N> {
    fn open(
        path: &Path,
        limits: EnvLimits,
        names: [&str; N],
        checksums: &PageChecksums,
    ) -> Result<Self, EnvError> {
        let wrap = |source| open_error(path, source);
        let dbs = u32::try_from(N).unwrap_or(u32::MAX);
        let claim = EnvPathClaim::take(path).map_err(wrap)?;
        checksums.check_closed(path)?;
        let is_new = files::create_data(path, write_meta_pages).map_err(wrap)?;

        let mut map = round_up(limits.map_bytes);
        loop {
            let open_in =
                |directory: &Path| open_with(directory, map, dbs, limits.readers, map_flags());
            let env = claim.with_lock_file(Path::new(SHARED_MEMORY), limits.readers, open_in);
            let env = env.map_err(wrap)?;

            // A table that is missing from a used file has a damaged name. Creating it would hide
            // its entries.
            let tables = match env.info().last_txn_id {
                0 if is_new => create_tables(&env, names),
                // The file's name must be durable before its first commit, also if an earlier
                // process has created it.
                0 => files::sync_name(path).and_then(|()| create_tables(&env, names)),
                _ => open_tables(&env, names)
                    .and_then(|tables| Ok(tables.ok_or(MdbError::Corrupted)?)),
            };
            match tables {
                Ok(tables) => {
                    let opened = Self { env, tables, _claim: claim };
                    opened.extend_short_file().map_err(wrap)?;
                    return Ok(opened);
                }
                Err(heed::Error::Mdb(MdbError::MapFull)) if map < limits.max_map_bytes => {
                    map = round_up(map.saturating_mul(2));
                }
                Err(error) => return Err(wrap(error)),
            }
        }
    }

    fn open_read_only(
        path: &Path,
        names: [&str; N],
        checksums: &PageChecksums,
    ) -> Result<ReadOnly<Self>, EnvError> {
        let wrap = |source| open_error(path, source);
        let claim = EnvPathClaim::take(path).map_err(wrap)?;
        checksums.check_closed(path)?;
        let file = File::open(path.join(files::DATA_FILE)).map_err(|e| wrap(e.into()))?;
        let length = file.metadata().map_err(|e| wrap(e.into()))?.len();
        files::prefetch_meta_pages(&file);
        drop(file);

        let map = round_up(usize::try_from(length).unwrap_or(usize::MAX));
        let mut options = EnvOpenOptions::new().read_txn_without_tls();
        options.map_size(map).max_dbs(u32::try_from(N).unwrap_or(u32::MAX));
        // SAFETY: without a lock file, LMDB does not know of other processes; the caller has said
        // that there are none. The file is not written to here, and not mapped for writing.
        let env = unsafe {
            options.flags(EnvFlags::READ_ONLY | EnvFlags::NO_LOCK | map_flags());
            options.open(path)
        };
        let env = env.map_err(wrap)?;
        if env.info().last_txn_id == 0 {
            return Ok(ReadOnly::Unwritten);
        }
        let Some(tables) = open_tables(&env, names).map_err(wrap)? else {
            return Ok(ReadOnly::Incomplete);
        };
        Ok(ReadOnly::Whole(Self { env, tables, _claim: claim }))
    }

    /// Begins a read transaction, and returns it with the id of its commit.
    fn read_txn(&self) -> heed::Result<(RoTxn<'_, WithoutTls>, usize)> {
        let txn = match self.env.read_txn() {
            Err(heed::Error::Mdb(MdbError::ReadersFull)) => {
                self.env.clear_stale_readers()?;
                self.env.read_txn()?
            }
            other => other?,
        };
        let id = txn.id();
        Ok((txn, id))
    }

    /// Extends a file that ends before its last page. The audit has shown that the missing pages
    /// are free.
    fn extend_short_file(&self) -> heed::Result<()> {
        let file = self.env.try_clone_inner_file()?;
        let used = self.used_bytes();
        if file.metadata()?.len() < used {
            file.set_len(used)?;
        }
        Ok(())
    }

    /// The end of the last page that was ever used, in bytes.
    fn used_bytes(&self) -> u64 {
        let pages = self.env.info().last_page_number as u64 + 1;
        // A file keeps the page size of the machine that has created it.
        pages * u64::from(self.env.unnamed_database_stat().page_size)
    }
}

/// Opens or creates the LMDB files in the directory `path`.
pub fn open(path: &Path, map: usize, dbs: u32, readers: u32) -> heed::Result<Env<WithoutTls>> {
    open_with(path, map, dbs, readers, EnvFlags::empty())
}

/// The flags with which LMDB makes a map that [`FileMap`] expects.
const fn map_flags() -> EnvFlags {
    if page_cache::TAKES_ADVICE { EnvFlags::NO_READ_AHEAD } else { EnvFlags::empty() }
}

fn open_with(
    path: &Path,
    map: usize,
    dbs: u32,
    readers: u32,
    flags: EnvFlags,
) -> heed::Result<Env<WithoutTls>> {
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    options.map_size(map).max_dbs(dbs).max_readers(readers);
    // SAFETY: a map is undefined behaviour only if something other than LMDB writes to the file
    // while it is open. The file lies in the node's data directory, which one node locks for
    // itself, and an `EnvPathClaim` or heed refuses a second opening in this process. The flags
    // are only advice.
    unsafe { options.flags(flags).open(path) }
}

/// Lets LMDB create `file` with its two meta pages, and syncs them.
fn write_meta_pages(file: &Path) -> heed::Result<()> {
    let mut options = EnvOpenOptions::new().read_txn_without_tls();
    // SAFETY: nobody else opens this file, as in `open`, and it gets no transaction that a lock
    // would have to protect.
    let env = unsafe { options.flags(EnvFlags::NO_SUB_DIR | EnvFlags::NO_LOCK).open(file) };
    env?.force_sync()
}

/// Initialises an empty `data.mdb`, which thus keeps its preallocated space. The caller must
/// discard the file after a crash.
#[doc(hidden)]
pub fn initialize_in_place(path: &Path) -> Result<(), EnvError> {
    write_meta_pages(&path.join(files::DATA_FILE)).map_err(|source| open_error(path, source))
}

/// Gives the memory of closed environments back to the operating system. LMDB allocates the pages
/// of a writable environment with the C library's `malloc`, and glibc keeps freed memory that lies
/// between blocks in use.
pub fn release_memory() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    {
        // SAFETY: this is glibc's signature, and any thread may call the function at any time.
        unsafe extern "C" {
            safe fn malloc_trim(pad: usize) -> std::ffi::c_int;
        }
        malloc_trim(0);
    }
}

/// Classifies a failure to open the environment at `path`.
fn open_error(path: &Path, source: heed::Error) -> EnvError {
    let path = path.to_owned();
    if disk_full(&source) || (matches!(source, heed::Error::Io(_)) && files::no_room(&path)) {
        return EnvError::Full { path, cause: "the disk is full" };
    }
    EnvError::Open { path, source }
}

impl<const N: usize> Environment<N> {
    /// Opens or creates the environment and its databases; the directory must exist. A file that is
    /// truncated, whose pages are damaged or that lacks a database is refused with
    /// [`EnvError::Damaged`].
    pub fn open(
        path: &Path,
        limits: EnvLimits,
        names: [&'static str; N],
    ) -> Result<Self, EnvError> {
        let data = path.join(files::DATA_FILE);
        if data.exists() && !is_uninitialized(&data) {
            Audit::begin(path)?.run(&names)?.check_large(|_| true)?;
        }
        Self::open_audited(path, limits, names, Arc::default())
    }

    /// As [`Self::open`], for a new file or one that the caller has audited. The file must match
    /// what `checksums` knows of it from an earlier opening.
    pub fn open_audited(
        path: &Path,
        limits: EnvLimits,
        names: [&'static str; N],
        checksums: Arc<PageChecksums>,
    ) -> Result<Self, EnvError> {
        let opened = OpenEnv::open(path, limits, names, &checksums)?;
        Ok(Self { is_writable: true.into(), ..Self::of(opened, path, limits, names, checksums)? })
    }

    /// As [`Self::open_audited`], but changes no file until the first write. Until then the
    /// environment takes one file descriptor and a few kilobytes, instead of three descriptors and
    /// up to some megabytes.
    pub fn open_lazily(
        path: &Path,
        limits: EnvLimits,
        names: [&'static str; N],
        checksums: Arc<PageChecksums>,
    ) -> Result<Self, EnvError> {
        match OpenEnv::open_read_only(path, names, &checksums)? {
            ReadOnly::Whole(opened) => Self::of(opened, path, limits, names, checksums),
            ReadOnly::Unwritten | ReadOnly::Incomplete => {
                Self::open_audited(path, limits, names, checksums)
            }
        }
    }

    fn of(
        opened: OpenEnv<N>,
        path: &Path,
        limits: EnvLimits,
        names: [&'static str; N],
        checksums: Arc<PageChecksums>,
    ) -> Result<Self, EnvError> {
        let mut environment = Self {
            opened: RwLock::new(None),
            long_reads: RwLock::default(),
            writer: Mutex::default(),
            is_writable: false.into(),
            path: path.to_owned(),
            limits,
            names,
            allocated_bytes: AtomicU64::new(0),
            map: FileMap::default(),
            checksums,
            faults: Arc::default(),
        };
        environment.opened = RwLock::new(Some(environment.located(opened)?));
        Ok(environment)
    }

    /// Makes the map of an environment that was just opened the current one.
    fn located(&self, opened: OpenEnv<N>) -> Result<OpenEnv<N>, EnvError> {
        self.map.locate(&opened.env).map_err(|source| open_error(&self.path, source))?;
        self.watched(|| {
            let caught_up = self.checksums.catch_up(self.pages(&opened), &self.names);
            caught_up.map_err(|why| self.damaged(why))
        })?;
        Ok(opened)
    }

    /// The pages of the open environment.
    fn pages<'a>(&self, _opened: &'a OpenEnv<N>) -> MappedPages<'a> {
        // SAFETY: the map changes only while nothing borrows the open environment.
        unsafe { MappedPages::new(self.map.addresses(), self.map.page_bytes()) }
    }

    /// Runs `work`, which reads the map. It fails if any page of the map has been unreadable.
    fn watched<T>(&self, work: impl FnOnce() -> Result<T, EnvError>) -> Result<T, EnvError> {
        self.check_readable()?;
        let done = self.faults.watch(self.map.addresses(), work);
        self.check_readable().and(done)
    }

    /// Runs a call into LMDB that reads only the meta pages of the map.
    fn on_meta_pages<T>(
        &self,
        opened: &OpenEnv<N>,
        call: impl FnOnce() -> heed::Result<T>,
    ) -> heed::Result<T> {
        for page in 0..page::META_PAGES {
            faults::touch(self.pages(opened).bytes(page, page::META_BYTES).unwrap_or_default());
        }
        self.faults.without_zeros(call)
    }

    fn check_readable(&self) -> Result<(), EnvError> {
        let Some(at) = self.faults.unreadable_offset() else { return Ok(()) };
        let path = self.path.join(files::DATA_FILE);
        Err(EnvError::Unreadable { path, at, source: rustix::io::Errno::IO.into() })
    }

    fn damaged(&self, why: Mismatch) -> EnvError {
        EnvError::Damaged { path: self.path.join(files::DATA_FILE), why }
    }

    fn open_for_writing(&self) -> Result<OpenEnv<N>, EnvError> {
        OpenEnv::open(&self.path, self.limits, self.names, &self.checksums)
    }

    /// Whether the environment is open for writing.
    pub fn is_writable(&self) -> bool {
        self.is_writable.load(Ordering::Acquire)
    }

    /// Opens the environment for writing, unless it is already. After a failure, reads still work.
    fn make_writable(&self) -> Result<(), EnvError> {
        if self.is_writable() {
            return Ok(());
        }
        let mut exclusive = self.exclusive();
        if !self.is_writable() {
            // Close it first, because a path cannot be open twice.
            *exclusive = None;
            *exclusive = Some(self.located(self.open_for_writing()?)?);
            self.is_writable.store(true, Ordering::Release);
        }
        Ok(())
    }

    fn open_again(&self) -> Result<OpenEnv<N>, EnvError> {
        if self.is_writable() {
            return self.open_for_writing();
        }
        match OpenEnv::open_read_only(&self.path, self.names, &self.checksums)? {
            ReadOnly::Whole(opened) => Ok(opened),
            _ => Err(open_error(&self.path, MdbError::Corrupted.into())),
        }
    }

    /// The size of the map, in bytes. This never waits.
    pub fn map_bytes(&self) -> usize {
        self.map.bytes()
    }

    /// The end of the last page that was ever used, in bytes.
    pub fn used_bytes(&self) -> Result<u64, EnvError> {
        self.with(|opened| self.used_bytes_of(opened))
    }

    fn used_bytes_of(&self, opened: &OpenEnv<N>) -> Result<u64, EnvError> {
        self.on_meta_pages(opened, || Ok(opened.used_bytes())).map_err(|error| self.wrap(error))
    }

    /// Runs `work` while the map cannot be resized. It opens the environment first if that is
    /// closed.
    fn with<T>(
        &self,
        work: impl FnOnce(&OpenEnv<N>) -> Result<T, EnvError>,
    ) -> Result<T, EnvError> {
        loop {
            let opened = ignore_poison(self.opened.read());
            if let Some(opened) = &*opened {
                return self.watched(|| work(opened));
            }
            drop(opened);
            // No long read needs waiting for while the environment is closed, and this thread may
            // be one.
            let mut exclusive = ignore_poison(self.opened.write());
            if exclusive.is_none() {
                *exclusive = Some(self.located(self.open_again()?)?);
            }
        }
    }

    /// Waits until no transaction runs, and keeps new ones out while the guard lives.
    fn exclusive(&self) -> RwLockWriteGuard<'_, Option<OpenEnv<N>>> {
        let _no_long_reads = ignore_poison(self.long_reads.write());
        ignore_poison(self.opened.write())
    }

    /// Closes the environment and opens it again at its last commit, because LMDB takes no more
    /// writes after [`EnvError::Sync`]. If opening fails, the next transaction tries again.
    pub fn reopen(&self) -> Result<(), EnvError> {
        let mut exclusive = self.exclusive();
        // Close it first, because a path cannot be open twice.
        *exclusive = None;
        let opened = self.open_for_writing()?;
        // The meta page of a commit that LMDB has rolled back may have reached the disk. The sync
        // replaces it before the pages of that commit are overwritten.
        opened.env.force_sync().map_err(|error| self.wrap(error))?;
        *exclusive = Some(self.located(opened)?);
        Ok(())
    }

    /// Allocates `bytes` of disk space after the last page of the file, unless half of that is
    /// still allocated. LMDB can grow into this space even while the disk is full.
    ///
    /// # Errors
    /// [`EnvError::Full`]: the disk has no room for them.
    pub fn reserve(&self, bytes: u64) -> Result<(), EnvError> {
        self.with(|opened| {
            let used = self.used_bytes_of(opened)?;
            let from = self.allocated_bytes.load(Ordering::Relaxed).max(used);
            let to = used + bytes;
            if from >= used + bytes / 2 {
                return Ok(());
            }
            let file = opened.env.try_clone_inner_file().map_err(|error| self.wrap(error))?;
            // Request only the missing part, because a file system may release the whole range if a
            // part of it has no room.
            match allocate(&file, from, to - from) {
                Ok(()) => {
                    self.allocated_bytes.store(to, Ordering::Relaxed);
                    Ok(())
                }
                Err(error) if is_full(&error) => Err(self.full("the disk is full")),
                Err(error) => Err(self.wrap(error.into())),
            }
        })
    }

    /// Runs `body` on a snapshot. It must be quick, because pages that are freed meanwhile cannot
    /// be reused. It must not start another transaction of this environment, which would deadlock
    /// with a waiting resize.
    pub fn read<T, E: From<EnvError>>(
        &self,
        body: impl FnOnce(&RoTxn<'_>, &[Table; N]) -> Result<T, E>,
    ) -> Result<T, E> {
        self.read_as(AccessPattern::Bulk, body)
    }

    /// As [`Self::read`], for a `body` that visits pages in this way.
    #[doc(hidden)]
    pub fn read_as<T, E: From<EnvError>>(
        &self,
        pattern: AccessPattern,
        body: impl FnOnce(&RoTxn<'_>, &[Table; N]) -> Result<T, E>,
    ) -> Result<T, E> {
        let mut body = Some(body);
        let mut result = None;
        let mut run = |txn: &RoTxn<'_>, tables: &[Table; N]| {
            result = body.take().map(|body| body(txn, tables));
        };
        self.snapshot(pattern, &mut run)?;
        result.unwrap_or_else(|| unreachable!("a successful snapshot has called its closure"))
    }

    /// The part of [`Self::read`] that is compiled once, and not for each caller.
    #[inline(never)]
    fn snapshot(
        &self,
        pattern: AccessPattern,
        body: &mut dyn FnMut(&RoTxn<'_>, &[Table; N]),
    ) -> Result<(), EnvError> {
        self.with(|opened| {
            let _read_around = self.map.enter(pattern);
            let pages = self.pages(opened);
            let begin = || self.on_meta_pages(opened, || opened.read_txn());
            let begun = self.checksums.begin(pages, begin);
            // `commit` is dropped first, as it must be: LMDB may reuse its pages after `txn`.
            let (txn, commit) =
                begun.map_err(|why| self.damaged(why))?.map_err(|error| self.wrap(error))?;

            let map_end = self.map.addresses().end;
            let checked = self.checked_pages(&txn, TxnKind::Read, pages);
            let tables = checked.tables(&opened.tables, &commit.roots);
            prefetch::within_map(map_end, pattern, self.map.is_small(), || body(&txn, &tables));
            checked.finish().map_err(|why| self.damaged(why))
        })
    }

    fn checked_pages(
        &self,
        txn: &RoTxn<'_>,
        kind: TxnKind,
        pages: MappedPages<'_>,
    ) -> CheckedPages {
        CheckedPages::new(txn, kind, pages, Arc::clone(&self.checksums), Arc::clone(&self.faults))
    }

    /// As [`Self::read`], for a `body` that takes long. A write that has to reopen the environment
    /// or to grow its map waits for it, and other reads go on meanwhile.
    pub fn read_long<T, E: From<EnvError>>(
        &self,
        body: impl FnOnce(&RoTxn<'_>, &[Table; N]) -> Result<T, E>,
    ) -> Result<T, E> {
        let _long = ignore_poison(self.long_reads.read());
        self.read(body)
    }

    /// Audits the open file. Writes wait only while the free list is read; a snapshot keeps the
    /// other pages in place. `may_delete` selects the large values whose page headers are checked.
    pub fn audit(&self, may_delete: impl Fn(&[u8]) -> bool) -> Result<(), EnvError> {
        self.audit_with(&mut |audit| audit.run(&self.names)?.check_large(&may_delete))
    }

    /// As [`Self::audit`], but `finish` runs the audit that has begun.
    #[doc(hidden)]
    pub fn audit_with(
        &self,
        finish: &mut dyn FnMut(Audit) -> Result<(), EnvError>,
    ) -> Result<(), EnvError> {
        // The audit trusts the meta pages, so compare them with the last known commit first.
        self.snapshot(AccessPattern::Lookup, &mut |_, _| {})?;

        let _long = ignore_poison(self.long_reads.read());
        self.with(|opened| {
            let no_commits = self.writer.locked();
            let snapshot = self.on_meta_pages(opened, || opened.env.read_txn());
            let _snapshot = snapshot.map_err(|error| self.wrap(error))?;
            let audit = Audit::begin(&self.path)?;
            drop(no_commits);
            finish(audit)
        })
    }

    /// Runs `body` in a write transaction, then commits and syncs it. If the map has to grow, the
    /// transaction is aborted and `body` runs again.
    pub fn write<T>(
        &self,
        mut body: impl FnMut(&mut RwTxn<'_>, &[Table; N]) -> heed::Result<T>,
    ) -> Result<T, EnvError> {
        let mut result = None;
        self.commit(&mut |txn, tables| {
            // The result of an aborted attempt is freed before the next one takes memory.
            result = None;
            result = Some(body(txn, tables)?);
            Ok(())
        })?;
        Ok(result.unwrap_or_else(|| unreachable!("a committed transaction has called its closure")))
    }

    /// The part of [`Self::write`] that is compiled once, and not for each caller.
    #[inline(never)]
    fn commit(&self, body: &mut WriteTxnBody<'_, N>) -> Result<(), EnvError> {
        self.make_writable()?;

        // The free space is also checked before the write, because a purge of deleted data may free
        // space between a failed write and the check after it.
        let had_no_room = files::no_room(&self.path);
        let no_room = || had_no_room || files::no_room(&self.path);
        loop {
            let written = self.with(|opened| {
                let _read_around = self.map.enter(AccessPattern::Bulk);
                self.try_write(opened, body)
            });
            match written? {
                Ok(()) => return Ok(()),
                Err(WriteFailure::Map) => self.grow()?,
                // A large transaction writes pages before its commit, and may meet a short write
                // there.
                Err(WriteFailure::Body(source))
                    if disk_full(&source)
                        || (matches!(source, heed::Error::Io(_)) && no_room()) =>
                {
                    return Err(self.full("the disk is full"));
                }
                // LMDB reports a short write on a full disk as a general I/O error.
                Err(WriteFailure::Commit(source)) if disk_full(&source) || no_room() => {
                    return Err(self.full("the disk is full"));
                }
                // LMDB returns `MDB_PANIC` after a meta page was only partly written.
                Err(WriteFailure::Body(source @ heed::Error::Mdb(MdbError::Panic)))
                | Err(WriteFailure::Commit(source)) => {
                    return Err(EnvError::Sync { path: self.path.clone(), source });
                }
                Err(WriteFailure::Body(source)) => return Err(self.wrap(source)),
            }
        }
    }

    /// Makes one attempt at a write transaction. The outer error says that the file is damaged.
    fn try_write(
        &self,
        opened: &OpenEnv<N>,
        body: &mut WriteTxnBody<'_, N>,
    ) -> Result<Result<(), WriteFailure>, EnvError> {
        let _turn = self.writer.locked();
        let pages = self.pages(opened);
        let roots = self.checksums.begin_write(pages).map_err(|why| self.damaged(why))?;
        let mut txn = match self.on_meta_pages(opened, || opened.env.write_txn()) {
            Ok(txn) => txn,
            Err(error) => return Ok(Err(WriteFailure::Body(error))),
        };

        let checked = self.checked_pages(&txn, TxnKind::Write, pages);
        let written = body(&mut txn, &checked.tables(&opened.tables, &roots));
        checked.finish().map_err(|why| self.damaged(why))?;
        match written {
            Ok(()) => {}
            Err(heed::Error::Mdb(MdbError::MapFull)) => return Ok(Err(WriteFailure::Map)),
            Err(other) => return Ok(Err(WriteFailure::Body(other))),
        }

        // If `body` has read zeros in the place of an unreadable page, the commit does not begin.
        let commit = || self.faults.without_zeros(|| txn.commit());
        let committed = self.checksums.commit(pages, &self.names, commit);
        Ok(committed.map_err(|why| self.damaged(why))?.map_err(|error| match error {
            heed::Error::Mdb(MdbError::MapFull) => WriteFailure::Map,
            other => WriteFailure::Commit(other),
        }))
    }

    fn grow(&self) -> Result<(), EnvError> {
        let now = self.with(|_| Ok(self.map.bytes()))?;
        let next = round_up(next_map_size(now).min(self.limits.max_map_bytes));
        if next <= now {
            return Err(self.full("max_map_bytes is reached"));
        }
        self.resize(next)
    }

    fn resize(&self, bytes: usize) -> Result<(), EnvError> {
        let mut exclusive = self.exclusive();
        let Some(opened) = &*exclusive else { return Ok(()) };
        // LMDB reads the meta pages of the old map. No thread can map zeros over them from now on.
        self.check_readable()?;
        // SAFETY: resizing is sound while this process has no transaction in the environment. All
        // transactions hold `opened` shared, and it is held exclusively here.
        let resized = unsafe { opened.env.resize(bytes) };
        resized.and_then(|()| self.map.locate(&opened.env)).map_err(|error| {
            // LMDB has unmapped the old map, and has no new one that can be used.
            *exclusive = None;
            self.wrap(error)
        })
    }

    fn full(&self, cause: &'static str) -> EnvError {
        EnvError::Full { path: self.path.clone(), cause }
    }

    /// Adds the path of the environment to an error of LMDB.
    pub fn wrap(&self, source: heed::Error) -> EnvError {
        let path = self.path.clone();
        match source {
            heed::Error::Mdb(MdbError::ReadersFull) => EnvError::ReadersFull { path },
            source => EnvError::Lmdb { path, source },
        }
    }

    /// Opens an audited environment for reading only. No other process may have it open. This
    /// changes no file in the directory, not even the lock file.
    pub fn open_read_only(
        path: &Path,
        names: [&'static str; N],
        checksums: Arc<PageChecksums>,
    ) -> Result<ReadOnly<Self>, EnvError> {
        let limits = EnvLimits { map_bytes: 0, max_map_bytes: 0, readers: 1 };
        Ok(match OpenEnv::open_read_only(path, names, &checksums)? {
            ReadOnly::Whole(opened) => {
                ReadOnly::Whole(Self::of(opened, path, limits, names, checksums)?)
            }
            ReadOnly::Unwritten => ReadOnly::Unwritten,
            ReadOnly::Incomplete => ReadOnly::Incomplete,
        })
    }
}

fn open_tables<const N: usize>(
    env: &Env<WithoutTls>,
    names: [&str; N],
) -> heed::Result<Option<[RawTable; N]>> {
    let done = env.open_databases_and_commit(env.read_txn()?, |opener, txn| {
        let mut tables = Vec::with_capacity(N);
        for name in names {
            tables.extend(opener.open_database::<Bytes, Bytes>(txn, Some(name))?);
        }
        let tables: Result<[_; N], _> = tables.try_into();
        Ok::<_, heed::Error>(match tables {
            Ok(tables) => CommitOrAbort::Commit(tables),
            Err(_) => CommitOrAbort::Abort(()),
        })
    })?;
    Ok(match done {
        CommitOrAbort::Commit(tables) => Some(tables),
        CommitOrAbort::Abort(()) => None,
    })
}

fn create_tables<const N: usize>(
    env: &Env<WithoutTls>,
    names: [&str; N],
) -> heed::Result<[RawTable; N]> {
    let txn = env.write_txn()?;
    let done = env.create_databases_and_commit(txn, |opener, txn| {
        let mut tables = Vec::with_capacity(N);
        for name in names {
            tables.push(opener.create_database::<Bytes, Bytes>(txn, Some(name))?);
        }
        let tables: Result<[_; N], _> = tables.try_into();
        Ok::<_, heed::Error>(match tables {
            Ok(tables) => CommitOrAbort::Commit(tables),
            Err(_) => CommitOrAbort::Abort(()),
        })
    })?;
    match done {
        CommitOrAbort::Commit(tables) => Ok(tables),
        // One table was pushed per name, so the conversion above cannot fail.
        CommitOrAbort::Abort(()) => Err(heed::Error::Mdb(MdbError::DbsFull)),
    }
}

fn disk_full(error: &heed::Error) -> bool {
    matches!(error, heed::Error::Io(error) if is_full(error))
}

/// The next size of a full map. The step is limited so that the maps of the open shards take little
/// more address space than their files take disk space.
fn next_map_size(bytes: usize) -> usize {
    let step = usize::try_from(16_u64 << 30).unwrap_or(usize::MAX);
    bytes.saturating_add(bytes.min(step))
}

/// The address space of this process, in bytes. That is 128 TiB on most servers, and 512 GiB on a
/// Raspberry Pi.
pub fn address_space() -> usize {
    let all = user_address_space();
    let limit = rustix::process::getrlimit(rustix::process::Resource::As).current;
    all.into_iter().chain(limit.and_then(|limit| limit.try_into().ok())).min().unwrap_or(usize::MAX)
}

/// Map sizes are multiples of 64 KiB, which every page size divides.
const fn round_up(bytes: usize) -> usize {
    bytes.saturating_add(0xffff) & !0xffff
}

#[cfg(test)]
mod tests;
