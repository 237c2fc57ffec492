//! Receives the complete LMDB file of a shard, called an *image*, from another node or from a
//! backup. The file is written into a directory beside the shards, verified, and moved into place.
//!
//! Invariants: the file is untrusted. LMDB maps it only after an audit of its pages, and nothing
//! can be written to it once its verification has begun. One rename makes it live, and only in a
//! shard that has no run yet. So after a crash the shard has all rows of the received file or none.
//! The shard's fresh batches stay in memory, and are later folded into the new file. The next start
//! removes leftovers.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io,
    os::unix::fs::FileExt,
    path::PathBuf,
    sync::{
        Arc, RwLock,
        atomic::{AtomicU64, Ordering},
    },
    thread,
};

use bytes::Bytes;
use heed::RoTxn;
use quorate_memory::ignore_poison;
use quorate_protocol::{
    boxed,
    hash::series_hash,
    id::{FieldId, Sequence, ShardId, Version},
    map::Field,
    point::key::is_series_key,
};

use super::{DATA_FILE, FileHasher};
use crate::{
    ShardStore, StoreState,
    check::image::open_received,
    compact::draft::move_file,
    config::Config,
    disk::is_full,
    error::ShardError,
    executor::Executor,
    fault::Step,
    format::{
        block::BlockView,
        directory::{self, io_error},
        markers,
        run::BlockKey,
        series,
        state::{self, StateRecord},
        tables::ShardTables,
    },
    lmdb::{self, EnvError},
    store::handle::OpenShard,
};

/// The file is synced after this many bytes at the latest, so that the disk works while the next
/// pieces arrive.
const SYNC_BYTES: u64 = 8 << 20;

/// A counter that gives each upload its own directory name. The directory of an earlier upload of
/// the same shard may still exist.
static RECEIVED: AtomicU64 = AtomicU64::new(0);

/// A shard file that is being received. Dropping this value deletes the file.
pub struct Incoming {
    shard: ShardId,
    directory: PathBuf,
    bytes: u64,
    /// Each write to the file holds the read lock. The verification takes the file out, so that no
    /// later write can change it.
    file: RwLock<Option<File>>,
    executor: Executor,
    config: Config,
}

/// Describes the shard that a received file is meant for, so that the file's series and fields can
/// be checked against it.
pub struct ImageHome {
    /// The number of shards in the group.
    pub shards: usize,
    /// The position of this shard in the group.
    pub index: usize,
    /// The fields of the policy.
    pub fields: BTreeMap<FieldId, Field>,
    /// The file may have values of a field that `fields` does not list, if the field's id is below
    /// this one. The field may have been dropped since the file was written.
    pub unlisted_below: FieldId,
}

/// A received file that has passed all checks.
pub struct VerifiedImage {
    incoming: Arc<Incoming>,
    /// The earliest and the latest time.
    pub times: (i64, i64),
    /// No row has a higher version.
    pub highest: Version,
    format: u32,
}

impl ShardStore {
    /// Whether a shard has rows in its file. A received file cannot be installed in a shard that
    /// has any.
    pub fn has_runs(&self, shard: ShardId) -> bool {
        self.inner.slot(shard).is_some_and(|slot| slot.stored().runs > 0)
    }

    /// Begins to receive a complete file for `shard`: creates a temporary file, and reserves
    /// `bytes` of disk space for it.
    ///
    /// # Errors
    /// The disk is full, or has failed.
    #[boxed]
    pub async fn receive_image(
        &self,
        shard: ShardId,
        bytes: u64,
    ) -> Result<Arc<Incoming>, ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.receive_image(shard, bytes).map(Arc::new)).await?
    }

    /// Writes `piece` at `offset` into a shard file that is being received. With `sync`, the piece
    /// is synced at once, so that no large sync delays the journal later.
    ///
    /// # Errors
    /// The piece lies outside of the file, the upload has ended, or the disk has failed.
    #[boxed]
    pub async fn write_image(
        &self,
        incoming: Arc<Incoming>,
        offset: u64,
        piece: Bytes,
        sync: bool,
    ) -> Result<(), ShardError> {
        self.run_repair(move || incoming.write(offset, &piece, sync)).await?
    }

    /// Ends the upload of a shard file, verifies the file, and makes it durable. `expected` is the
    /// file's checksum.
    ///
    /// # Errors
    /// [`ShardError::BadImage`] if the file is damaged or does not belong into its shard.
    #[boxed]
    pub async fn verify_image(
        &self,
        incoming: Arc<Incoming>,
        expected: u128,
        home: ImageHome,
    ) -> Result<VerifiedImage, ShardError> {
        let inner = Arc::clone(&self.inner);
        let verify = move || match inner.verify_image(&incoming, expected, &home) {
            Ok((times, highest, format)) => Ok(VerifiedImage { incoming, times, highest, format }),
            Err(error) => Err(incoming.as_refusal(error)),
        };
        self.run_verification(verify).await?
    }

    /// Installs a received and verified file as the file of its shard. The caller has checked the
    /// file's times and versions against the map.
    ///
    /// # Errors
    /// [`ShardError::NotEmpty`], or the shard was dropped or takes no writes.
    #[boxed]
    pub async fn install_image(&self, image: VerifiedImage) -> Result<(), ShardError> {
        let inner = Arc::clone(&self.inner);
        self.inner.executor.run(move || inner.install_image(&image)).await?
    }
}

impl StoreState {
    fn receive_image(&self, shard: ShardId, bytes: u64) -> Result<Incoming, ShardError> {
        let number = RECEIVED.fetch_add(1, Ordering::Relaxed);
        let extension = format!("{number}.{}", directory::INCOMING_EXTENSION);
        let directory = self.open.path(shard).with_extension(extension);
        let executor = self.executor;
        let config = self.config;
        let mut incoming =
            Incoming { shard, directory, bytes, file: RwLock::default(), executor, config };
        let create = || {
            fs::create_dir(&incoming.directory)?;
            let file = File::create_new(incoming.directory.join(DATA_FILE))?;
            lmdb::allocate(&file, 0, bytes.max(1)).map(|()| file)
        };
        let file = create().map_err(|error| incoming.write_error(error))?;
        incoming.file = RwLock::new(Some(file));
        Ok(incoming)
    }

    /// Returns the range of times, the highest version and the format of the file.
    fn verify_image(
        &self,
        incoming: &Incoming,
        expected: u128,
        home: &ImageHome,
    ) -> Result<((i64, i64), Version, u32), ShardError> {
        let file = ignore_poison(incoming.file.write()).take();
        let file = file.ok_or_else(|| incoming.refuse("its upload has ended"))?;
        let directory = &incoming.directory;
        if FileHasher::open(directory.join(DATA_FILE))?.finish()? != (incoming.bytes, expected) {
            return Err(incoming.refuse("it does not match its checksum"));
        }

        let (env, state) = open_received(directory, &|| self.cancel.is_cancelled())?;

        let has_format_2 = env.read(|txn, tables| {
            series::has_format_2(txn, tables).map_err(|error| env.wrap(error))
        })?;
        let format = state.format().max(1 + u32::from(has_format_2));

        let foreign = env.read(|txn, tables| {
            home.find_foreign(txn, tables, &state).map_err(|error| env.wrap(error))
        });
        if let Some(why) = foreign? {
            return Err(incoming.refuse(why));
        }
        drop(env);

        let times = state.runs.iter().map(|run| (run.min_time, run.max_time));
        let times = times.reduce(|all, one| (all.0.min(one.0), all.1.max(one.1)));
        let times = times.ok_or_else(|| incoming.refuse("it has no rows"))?;

        self.probe.at(Step::Commit)?;
        // `applied` in the received file is a position in another node's journal. It is reset,
        // because the shard would otherwise skip records of this node's journal.
        let highest = state.highest_version;
        let record = StateRecord { applied: Sequence(0), ..state }.encode();
        OpenShard::open_draft(directory.clone(), self.config, format)?
            .write(|txn, tables| tables.state.put(txn, state::KEY, &record))?;
        file.sync_all().map_err(|error| incoming.write_error(error))?;
        self.probe.at(Step::Committed)?;

        Ok((times, highest, format))
    }

    fn install_image(&self, image: &VerifiedImage) -> Result<(), ShardError> {
        let Incoming { shard, ref directory, .. } = *image.incoming;
        let slot = self.slot_or_new(shard).ok_or(ShardError::Gone(shard))?;
        if self.recover_unread(&slot)? {
            self.publish_released();
        }
        let _compaction = slot.begin_merge()?;
        let _writer = slot.lock_writes()?;
        if !self.open.pin_or_create(shard)?.state()?.runs.is_empty() {
            return Err(ShardError::NotEmpty(shard));
        }
        directory::raise(&self.open.path(shard), image.format)?;
        markers::note_stored(&self.open.marker(shard))?;
        self.highest_version.fetch_max(image.highest.0, Ordering::Relaxed);
        slot.note_begun(image.times.1);
        let path = self.open.path(shard);
        let replaced = self.open.replace(shard, || {
            self.probe.at(Step::Replace)?;
            move_file(self, directory, &path)
        });
        // The rename may have happened in spite of an error.
        let noted = self.record_new_run(&slot);
        if !replaced? {
            return Err(io_error("replace", &path)(io::ErrorKind::ResourceBusy.into()));
        }
        metrics::counter!("quorate_shard_images_installed_total").increment(1);
        self.close_unwritten(&slot);
        noted
    }
}

impl ImageHome {
    /// Describes a series or a field of the file that does not belong into the shard, if there is
    /// one.
    fn find_foreign(
        &self,
        txn: &RoTxn<'_>,
        tables: &ShardTables,
        state: &StateRecord,
    ) -> heed::Result<Option<String>> {
        for entry in series::after(txn, tables, 0)? {
            let (_, key) = &entry?;
            let position = series_hash(key) % self.shards.max(1) as u64;
            if !is_series_key(key) || position != self.index as u64 {
                return Ok(Some(format!(
                    "series {} does not belong to this shard",
                    key.escape_ascii()
                )));
            }
        }

        for entry in tables.runs.iter(txn)? {
            let (key, block) = entry?;
            let is_live = |key: BlockKey| key.series > 0 && state.is_live(key.run);
            if !BlockKey::decode(key).is_some_and(is_live) {
                continue;
            }
            let Ok(view) = BlockView::parse(block) else {
                return Ok(Some("a block is damaged".into()));
            };
            for head in view.heads() {
                let is_same = |field: &Field| field.name == head.name && field.kind == head.kind;
                if !self.fields.get(&head.field).map_or(head.field < self.unlisted_below, is_same) {
                    let name = head.name.escape_ascii();
                    return Ok(Some(format!(
                        "its field '{name}' does not exist in this database with this id and type"
                    )));
                }
            }
        }

        Ok(None)
    }
}

impl Incoming {
    /// The shard that the file is for.
    pub const fn shard(&self) -> ShardId {
        self.shard
    }

    fn write(&self, offset: u64, piece: &[u8], sync: bool) -> Result<(), ShardError> {
        let end = offset.checked_add(piece.len() as u64).filter(|end| *end <= self.bytes);
        let end = end.ok_or_else(|| self.refuse("it is longer than its declared size"))?;
        let file = ignore_poison(self.file.read());
        let file = file.as_ref().ok_or_else(|| self.refuse("its upload has ended"))?;
        let mut written = file.write_all_at(piece, offset);
        if sync || offset / SYNC_BYTES != end / SYNC_BYTES {
            written = written.and_then(|()| file.sync_data());
        }
        written.map_err(|error| self.write_error(error))
    }

    fn refuse(&self, why: impl Into<String>) -> ShardError {
        ShardError::BadImage { shard: self.shard, why: why.into() }
    }

    /// Turns an error about damaged data into a refusal of the received file. The damage is in that
    /// file, so it must not be reported as damage of one of this node's shards.
    fn as_refusal(&self, error: ShardError) -> ShardError {
        match error {
            ShardError::BadDirectory { why, .. } => self.refuse(why),
            ShardError::Env(EnvError::Damaged { why, .. }) => self.refuse(why),
            other if other.is_damage() && !other.is_unreadable() => self.refuse(other.to_string()),
            other => other,
        }
    }

    fn write_error(&self, error: io::Error) -> ShardError {
        if is_full(&error) {
            return EnvError::Full { path: self.directory.clone(), cause: "the disk is full" }
                .into();
        }
        io_error("write", &self.directory)(error)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.directory);
        let config = self.config;
        // If the deletion fails or cannot begin, the next start removes the directory.
        let delete = move || drop(directory::delete_gradually(&path, &config, thread::sleep));
        match self.executor {
            Executor::Inline => delete(),
            Executor::Thread => {
                drop(thread::Builder::new().name("delete".to_owned()).spawn(delete))
            }
        }
    }
}
