//! The format of a load's state file, and its atomic replacement.
//!
//! Invariants: a crash leaves either the old file or the new file. After [`LoadStateStore::save`]
//! the new file survives a power cut. A damaged file is refused as a whole. Every line before the
//! checkpoint has a result that was counted, and is in the rejects file if it was not written.

use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};

use quorate_segment::disk::{self, Disk, Open};
use serde::{Deserialize, Serialize};

use crate::{
    input::{InputCheckpoint, ReadOptions},
    report::Tally,
};

/// The start of the first line. The checksum of the rest of the file follows it.
const MAGIC: &str = "quorate-load 1 ";
/// A larger file is not a state file, even with the header of a very wide table.
const MAX_FILE: u64 = 16 << 20;

/// The options that decide how lines are read and where they go. They must not change when a load
/// resumes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LoadPlan {
    pub(crate) database: String,
    pub(crate) policy: Option<String>,
    /// Nanoseconds per unit of the times.
    pub(crate) unit_ns: i64,
    /// The path of the rejects file.
    pub(crate) rejects: Option<PathBuf>,
    /// How the input is read.
    #[serde(default)]
    pub(crate) reading: ReadOptions,
}

/// How far a load got.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct LoadState {
    /// The name of the input, for messages only: the input is identified by its content.
    pub(crate) input: String,
    pub(crate) plan: LoadPlan,
    /// Time of lines without one. It is kept so that a line has the same time whenever it is sent.
    pub(crate) default_time: i64,
    #[serde(rename = "mark")]
    pub(crate) checkpoint: InputCheckpoint,
    /// The input was read to its end.
    pub(crate) finished: bool,
    pub(crate) tally: Tally,
    /// The time spent so far.
    pub(crate) seconds: f64,
    /// The length of the rejects file at the checkpoint.
    pub(crate) rejects_length: u64,
}

impl LoadState {
    fn encode(&self) -> io::Result<Vec<u8>> {
        let body = serde_json::to_vec(self).map_err(io::Error::other)?;
        let mut text = format!("{MAGIC}{:08x}\n", crc32fast::hash(&body)).into_bytes();
        text.extend(body);
        text.push(b'\n');
        Ok(text)
    }

    fn decode(text: &[u8]) -> Option<Self> {
        let text = text.strip_prefix(MAGIC.as_bytes())?.strip_suffix(b"\n")?;
        let (sum, body) = text.split_at_checked(8)?;
        let body = body.strip_prefix(b"\n")?;
        let sum = u32::from_str_radix(std::str::from_utf8(sum).ok()?, 16).ok()?;
        (sum == crc32fast::hash(body)).then(|| serde_json::from_slice(body).ok())?
    }
}

/// Reads and replaces the state file.
#[derive(Debug)]
pub(crate) struct LoadStateStore {
    disk: Arc<dyn Disk>,
    path: PathBuf,
}

impl LoadStateStore {
    pub(crate) fn new(disk: Arc<dyn Disk>, path: &Path) -> Self {
        Self { disk, path: path.to_owned() }
    }

    pub(crate) fn path(&self) -> &Path {
        &self.path
    }

    /// The saved state; none if the file does not exist.
    pub(crate) fn load(&self) -> io::Result<Option<LoadState>> {
        let file = match self.disk.open(&self.path, Open::Read) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        };
        let mut text = vec![0; usize::try_from(file.length()?.min(MAX_FILE)).unwrap_or(0)];
        let length = file.read_at(0, &mut text)?;
        text.truncate(length);
        let damaged =
            "it is damaged, or not the state file of a load; use another file, or remove it";
        let damaged = || io::Error::new(io::ErrorKind::InvalidData, damaged);
        LoadState::decode(&text).map(Some).ok_or_else(damaged)
    }

    /// Replaces the file, durably.
    pub(crate) fn save(&self, state: &LoadState) -> io::Result<()> {
        disk::replace(&*self.disk, &self.path, &state.encode()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_segment::disk::{FaultDisk, Keep, MemoryDisk};

    const PATH: &str = "dir/state";

    fn state(points: usize) -> LoadState {
        LoadState {
            input: "/data/ä.lp".to_owned(),
            plan: LoadPlan {
                database: "metrics".to_owned(),
                policy: Some("raw".to_owned()),
                unit_ns: 1,
                rejects: Some(PathBuf::from("/tmp/bad.lp")),
                reading: ReadOptions::default(),
            },
            default_time: -17,
            checkpoint: InputCheckpoint {
                offset: u64::MAX - 1,
                line: 12,
                hash: u64::MAX,
                ..InputCheckpoint::start()
            },
            finished: false,
            tally: Tally { points, rejected: 3, dropped_times: Some((-5, 6)), ..Tally::default() },
            seconds: 0.1,
            rejects_length: 99,
        }
    }

    fn memory() -> MemoryDisk {
        let disk = MemoryDisk::new();
        disk.create_directory(Path::new("dir")).unwrap();
        disk
    }

    fn store(disk: impl Disk + 'static) -> LoadStateStore {
        LoadStateStore::new(Arc::new(disk), Path::new(PATH))
    }

    #[test]
    fn what_was_saved_is_loaded() {
        let store = store(memory());
        assert_eq!(store.load().unwrap(), None);
        for points in [0, 1, usize::MAX] {
            store.save(&state(points)).unwrap();
            assert_eq!(store.load().unwrap(), Some(state(points)));
        }
    }

    /// The first release wrote states in this form.
    #[test]
    fn an_older_state_is_of_line_protocol() {
        let body = r#"{"input":"a.lp",
            "plan":{"database":"db","policy":null,"unit_ns":1,"rejects":null},
            "default_time":5,
            "mark":{"offset":6,"line":2,"hash":7,"open":false},
            "finished":false,
            "tally":{"points":1,"batches":1,"rejected":0,"dropped":0,"errors":0,"hints":0,
                "buffered":0,"range":null},
            "seconds":0.5,"rejects_length":0}"#;
        let text = format!("{MAGIC}{:08x}\n{body}\n", crc32fast::hash(body.as_bytes()));
        let state = LoadState::decode(text.as_bytes()).unwrap();
        assert_eq!((state.plan.reading, state.checkpoint.before), (ReadOptions::default(), None));
    }

    /// Renaming a field or a variant must not change the name under which it is stored.
    #[test]
    fn a_state_of_csv_keeps_its_stored_names() {
        let body = r#"{"input":"a.csv",
            "plan":{"database":"db","policy":null,"unit_ns":1,"rejects":null,
                "reading":{"format":"csv","encoding":"Latin1","context":null,
                    "csv":{"measurement":"m","tags":["t"],"time":[],"time_format":"s",
                        "timezone":"UTC","repeated_hour":"order","header":[],"columns":[],
                        "delimiter":";","decimal":",","spreadsheet":true}}},
            "default_time":5,
            "mark":{"offset":6,"line":2,"hash":7,"open":false,
                "before":{"heading":{
                    "table":{"separator":59,"comma":true,"is_own":true,
                        "columns":[{"name":"v","role":{"field":null},"guess":null,"part":0}]},
                    "annotations":{"types":[],"groups":[],"defaults":[]},
                    "separator":null,"order":{"9":[1,true]}}}},
            "finished":false,
            "tally":{"points":1,"batches":1,"rejected":0,"dropped":2,"errors":3,"hints":0,
                "buffered":0,"range":[1,2],"times":[1,3],"repeated":4},
            "seconds":0.5,"rejects_length":0}"#;
        let state: LoadState = serde_json::from_str(body).unwrap();
        let stored: serde_json::Value = serde_json::from_str(body).unwrap();
        assert_eq!(serde_json::to_value(state).unwrap(), stored);
    }

    #[test]
    fn a_torn_or_changed_file_is_refused() {
        let disk = memory();
        let whole = state(5).encode().unwrap();
        store(disk.clone()).save(&state(5)).unwrap();
        for length in 0..whole.len() {
            disk.replace(Path::new(PATH), whole[..length].to_vec());
            assert!(store(disk.clone()).load().is_err(), "{length} bytes");
        }
        for at in 0..whole.len() {
            let mut changed = whole.clone();
            changed[at] ^= 1;
            disk.replace(Path::new(PATH), changed);
            assert!(store(disk.clone()).load().is_err(), "byte {at}");
        }
    }

    /// Interrupts a save after each of its operations, by a kill or by a power cut.
    #[test]
    fn a_save_that_is_interrupted_leaves_the_one_before_or_the_new_one() {
        let count = {
            let disk = FaultDisk::new(Arc::new(memory()));
            store(disk.clone()).save(&state(1)).unwrap();
            disk.operations()
        };
        for operations in 0..=count {
            for keep in [Keep::All, Keep::Synced, Keep::First(20), Keep::Last(20)] {
                let disk = memory();
                store(disk.clone()).save(&state(1)).unwrap();
                let fault = FaultDisk::new(Arc::new(disk.clone()));
                fault.stop_after(operations);
                let saved = store(fault).save(&state(2)).is_ok();
                let found = store(disk.crash(keep)).load().unwrap().unwrap();
                assert!(found == state(2) || (!saved && found == state(1)), "{operations}");
            }
        }
    }
}
