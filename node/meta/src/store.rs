//! The metadata's LMDB environment: its tables, and the threads that access them.
//!
//! Invariants: every commit is fully synced before it is reported. Every record carries a crc32,
//! and a mismatch is an error. The file reserves space for when the disk is full. One environment
//! holds the Raft log, the state of Raft and of the node, and the cluster map in rows.
//! [`super::log`] and [`super::machine`] use it.
//!
//! ```text
//! log    index u64 BE             -> crc32 u32 LE | postcard(entry)
//! state  "format" "identity" "vote" "purged" "applied" "membership" -> crc32 | postcard
//! map    row key (see rows.rs)    -> crc32 u32 LE | postcard(row)
//! ```

use std::{
    fs,
    path::Path,
    sync::{Arc, Mutex},
};

use heed::{RoTxn, RwTxn};
use quorate_memory::MutexExt;
use quorate_protocol::encoding;
use quorate_segment::disk::{Disk, SystemDisk, directory_of};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    MetaConfig, error::StoreError, log_table::LogTable, resident::RecordCache,
    second_copy::SecondCopy, stall::DiskStallTracker,
};
use crate::{
    disk_watch::{Call, DiskWatch},
    executor::Executor,
    lmdb::{EnvError, EnvLimits, Environment, Table},
};

/// The version of the layout above.
const FORMAT: u16 = 2;
/// The format number that the same layout gets once a command of minor version `MARKED_LEVEL` was
/// applied. It keeps earlier releases out, which could decode the records of deletions but would
/// misread them.
const MARKED_FORMAT: u16 = 3;
const MARKED_LEVEL: u16 = 6;
/// The record that holds the highest minor version of any applied command.
pub(super) const LEVEL_KEY: &str = "level";
/// The record of the `state` database that holds the format version.
pub(super) const FORMAT_KEY: &str = "format";
/// The names of the databases.
pub(super) const TABLES: [&str; 3] = ["log", "state", "map"];

/// Reader slots; LMDB's own default.
pub(super) const MAX_READERS: u32 = 126;

/// The open environment.
#[derive(Clone)]
pub(super) struct MetaStore {
    /// This field comes before `env`, so that the copy is closed once [`Self::close`] says so.
    pub(super) copy: Arc<Mutex<Option<SecondCopy>>>,
    env: Arc<Environment<3>>,
    executor: Executor,
    /// Bytes that the file has in reserve for when the disk is full.
    pub(super) reserve: u64,
    /// Tracks the calls that wait for a full or failing disk.
    pub(super) stall: Arc<DiskStallTracker>,
    pub(super) disk: DiskWatch,
    /// Copies in memory of the records that must be readable without the disk.
    pub(super) record_cache: Arc<RecordCache>,
}

/// The tables within one transaction. Their searches check each page that they use.
pub(super) struct MetaTables {
    pub(super) log: LogTable,
    pub(super) state: Table,
    pub(super) map: Table,
}

impl MetaTables {
    fn of(tables: &[Table; 3]) -> Self {
        let [log, state, map] = tables.clone();
        Self { log: LogTable(log), state, map }
    }

    /// A record of the `state` database.
    pub(super) fn get_in<T: DeserializeOwned>(
        &self,
        txn: &RoTxn<'_>,
        key: &'static str,
    ) -> Result<Option<T>, StoreError> {
        let record = self.state.get(txn, key.as_bytes())?;
        record.map(|record| unseal(key, record)).transpose()
    }

    pub(super) fn put<T: Serialize>(
        &self,
        txn: &mut RwTxn<'_>,
        key: &'static str,
        value: &T,
    ) -> Result<(), StoreError> {
        Ok(self.state.put(txn, key.as_bytes(), &seal(key, value)?)?)
    }

    /// Stores the highest minor version of any applied command, and the format number that it
    /// requires.
    pub(super) fn put_level(&self, txn: &mut RwTxn<'_>, level: u16) -> Result<(), StoreError> {
        if level >= MARKED_LEVEL {
            self.put(txn, FORMAT_KEY, &MARKED_FORMAT)?;
        }
        if level > 0 { self.put(txn, LEVEL_KEY, &level) } else { Ok(()) }
    }
}

/// Refuses a format that this version does not read.
pub(super) const fn check_readable(found: u16) -> Result<(), StoreError> {
    match found {
        FORMAT | MARKED_FORMAT => Ok(()),
        _ => Err(StoreError::Format { found, expected: MARKED_FORMAT }),
    }
}

impl MetaStore {
    pub(super) fn open(
        dir: &Path,
        config: &MetaConfig,
        executor: Executor,
    ) -> Result<Self, StoreError> {
        if !dir.exists() {
            fs::create_dir_all(dir)?;
            SystemDisk.sync_directory(directory_of(dir))?;
        }
        let map = usize::try_from(config.map_size).unwrap_or(usize::MAX);
        let limits = EnvLimits { map_bytes: map, max_map_bytes: map, readers: MAX_READERS };
        let env = Arc::new(Environment::open(dir, limits, TABLES)?);
        let stall = Arc::new(DiskStallTracker::new(dir, config.reserve_bytes));
        let store = Self {
            copy: Arc::default(),
            env,
            executor,
            disk: DiskWatch::default(),
            reserve: config.reserve_bytes,
            record_cache: Arc::default(),
            stall,
        };
        store.check_format()?;
        store.record_cache.renew(&store);
        Ok(store)
    }

    fn check_format(&self) -> Result<(), StoreError> {
        match self.get::<u16>(FORMAT_KEY)? {
            Some(found) => check_readable(found).map(|()| self.take_reserve()),
            None => self.write(|store, txn| store.put(txn, FORMAT_KEY, &FORMAT)),
        }
    }

    /// Reserves disk space for later writes, and records whether that succeeded.
    pub(super) fn take_reserve(&self) {
        match self.env.reserve(self.reserve) {
            Ok(()) => self.stall.set_short(false),
            Err(EnvError::Full { .. }) => self.stall.set_short(true),
            Err(error) => tracing::debug!(%error, "cannot reserve disk space for the metadata"),
        }
    }

    pub(super) fn used_bytes(&self) -> Result<u64, EnvError> {
        self.env.used_bytes()
    }

    /// Drops this handle. The environment closes once all other handles are gone too, and the
    /// returned function says whether that has happened.
    pub(super) fn close(self) -> impl Fn() -> bool {
        let env = Arc::downgrade(&self.env);
        move || env.strong_count() == 0
    }

    /// Runs `work` where this store's commits run.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, StoreError> {
        let store = self.clone();
        self.executor.run(move || work(&store)).await?
    }

    /// Runs `work` in one transaction and commits it, synced. While the disk is full or fails, it
    /// waits and does so again; see [`super::stall`].
    ///
    /// # Errors
    /// Errors that waiting cannot fix, and [`StoreError::Cancelled`] if the node stops meanwhile.
    pub(super) async fn persist<T: Send + 'static>(
        &self,
        work: impl Fn(&MetaTables, &mut RwTxn<'_>) -> Result<T, StoreError> + Send + Sync + 'static,
    ) -> Result<T, StoreError> {
        let work = Arc::new(work);
        let mut waiting = None;
        loop {
            let again = Arc::clone(&work);
            self.disk.simulate(Call::Metadata).await;
            match self.run(move |store| store.write(&*again)).await {
                Err(error) if error.is_transient() => self.stall.wait(&mut waiting, &error).await?,
                done => {
                    self.stall.note_end(&done);
                    return done;
                }
            }
        }
    }

    /// Retries a read until it succeeds, as [`Self::persist`] does for writes.
    pub(super) async fn look<T: Send + 'static>(
        &self,
        read: impl Fn(&MetaTables, &RoTxn<'_>) -> Result<T, StoreError> + Copy + Send + 'static,
    ) -> Result<T, StoreError> {
        let mut waiting = None;
        loop {
            let store = self.clone();
            match self
                .executor
                .run(move || store.disk.time(Call::File, || store.read(read)))
                .await?
            {
                Err(error) if error.is_transient() => self.stall.wait(&mut waiting, &error).await?,
                done => {
                    self.stall.note_end(&done);
                    return done;
                }
            }
        }
    }

    /// Runs `work` in one transaction and commits it, synced. `work` may run more than once, also
    /// on the second copy, so it must change nothing but the tables.
    pub(super) fn write<T>(
        &self,
        mut work: impl FnMut(&MetaTables, &mut RwTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let failed =
            |error: std::io::Error| EnvError::Sync { path: "meta".into(), source: error.into() };
        self.disk.simulate_failure().map_err(failed)?;
        let _running = self.disk.begin(Call::Metadata);
        let mut copy = self.copy.locked();

        // `Environment::write` passes on only heed's errors. Any other error of `work` is kept in
        // `own`, and a placeholder aborts the transaction.
        let mut own = None;
        let mut body = |txn: &mut RwTxn<'_>, tables: &[Table; 3]| {
            work(&MetaTables::of(tables), txn).map_err(|error| match error {
                StoreError::Lmdb(error) => error,
                error => {
                    own = Some(error);
                    heed::Error::Encoding("see the store's own error".into())
                }
            })
        };

        match self.env.write(&mut body) {
            Ok(done) => {
                self.record_cache.renew(self);
                self.take_reserve();
                if let Some(copy) = &mut *copy {
                    copy.follow(self, &mut |txn, tables| body(txn, tables).map(drop))?;
                }
                Ok(done)
            }
            Err(error) => {
                // After some of these errors, LMDB refuses all further transactions.
                if matches!(error, EnvError::Sync { .. })
                    && let Err(error) = self.env.reopen()
                {
                    tracing::debug!(%error, "cannot reopen the metadata store's LMDB environment");
                }
                self.record_cache.renew(self);
                Err(own.unwrap_or(error.into()))
            }
        }
    }

    /// Runs `look` on a snapshot.
    pub(super) fn read<T>(
        &self,
        look: impl FnOnce(&MetaTables, &RoTxn<'_>) -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        self.env.read(|txn, tables| look(&MetaTables::of(tables), txn))
    }

    /// A record of the `state` database.
    pub(super) fn get<T: DeserializeOwned>(
        &self,
        key: &'static str,
    ) -> Result<Option<T>, StoreError> {
        self.read(|store, txn| store.get_in(txn, key))
    }
}

/// A value as it is stored: the crc32 of its encoding, then the encoding.
pub(super) fn seal<T: Serialize>(what: &'static str, value: &T) -> Result<Vec<u8>, StoreError> {
    let record = encoding::to_extend(value, vec![0; 4])
        .map_err(|source| StoreError::Codec { what, source })?;
    Ok(write_checksum(record))
}

/// Fills the first four bytes of a record with the crc32 of the rest.
fn write_checksum(mut record: Vec<u8>) -> Vec<u8> {
    if let Some((head, body)) = record.split_first_chunk_mut::<4>() {
        *head = crc32fast::hash(body).to_le_bytes();
    }
    record
}

/// Reads what [`seal`] wrote.
pub(super) fn unseal<T: DeserializeOwned>(
    what: &'static str,
    record: &[u8],
) -> Result<T, StoreError> {
    unseal_part(what, record).map(|(value, _)| value)
}

/// As [`unseal`], but also returns the bytes that follow the value.
pub(super) fn unseal_part<'r, T: DeserializeOwned>(
    what: &'static str,
    record: &'r [u8],
) -> Result<(T, &'r [u8]), StoreError> {
    let corrupt = StoreError::Corrupt { what };
    let Some((head, body)) = record.split_first_chunk::<4>() else {
        return Err(corrupt);
    };
    if crc32fast::hash(body) != u32::from_le_bytes(*head) {
        return Err(corrupt);
    }
    encoding::take_from_bytes(body).map_err(|source| StoreError::Codec { what, source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flipped_bit_is_an_error_not_a_value() {
        let record = seal("test", &(7u64, "seven")).unwrap();
        assert_eq!(unseal::<(u64, String)>("test", &record).unwrap().0, 7);
        for bit in 0..record.len() * 8 {
            let mut bad = record.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(unseal::<(u64, String)>("test", &bad).is_err(), "bit {bit}");
        }
        assert!(unseal::<(u64, String)>("test", &record[..3]).is_err());
    }
}
