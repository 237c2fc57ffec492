//! Prints the points in hints for `quorate hints export`.
//!
//! Invariant: a damaged hint is replaced by a comment, and counted.

use bytes::Bytes;
use quorate_protocol::{
    batch::{DecodeError, EncodedBatch},
    message::{HintBatch, HintInfo},
};

use crate::{fail::Fail, output::Output, piece::Series, table::count};

/// Writes hints to standard output as line protocol, and counts the damaged ones.
pub struct Lines {
    out: Output,
    buffer: Vec<u8>,
    /// The last comment that named a database and policy.
    heading: String,
    damaged: usize,
}

impl Lines {
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self { out: Output::new(), buffer: Vec::new(), heading: String::new(), damaged: 0 }
    }

    /// Writes one hint. `named` has the names of its database and policy, and `origin` says where
    /// it is kept.
    pub fn add(
        &mut self,
        info: &HintInfo,
        bytes: Bytes,
        named: Option<(String, String)>,
        origin: &str,
    ) -> Result<(), Fail> {
        let Some(batch) = &info.batch else {
            return self.damaged(info, origin);
        };
        let heading = policy_comment(batch, named);
        if self.heading != heading {
            self.out.line(&heading)?;
            self.heading = heading;
        }
        self.buffer.clear();
        if write_lines(bytes, &mut self.buffer).is_err() {
            return self.damaged(info, origin);
        }
        self.out.data(&self.buffer)
    }

    fn damaged(&mut self, info: &HintInfo, origin: &str) -> Result<(), Fail> {
        let count = usize::try_from(info.count.max(1)).unwrap_or(usize::MAX);
        self.damaged = self.damaged.saturating_add(count);
        self.out.line(&format!("# damaged: {} {origin}, shard {}", hint_name(info), info.shard))
    }

    /// Fails if a hint was damaged.
    pub fn finish(mut self) -> Result<(), Fail> {
        self.out.flush()?;
        match self.damaged {
            0 => Ok(()),
            damaged => {
                Err(Fail::failed(format!("{} damaged", count(damaged, "hint is", "hints are")))
                    .help("'quorate shard digest' tells whether the replicas differ"))
            }
        }
    }
}

/// The comment that names the database and policy of the following lines.
fn policy_comment(batch: &HintBatch, named: Option<(String, String)>) -> String {
    match named {
        Some((database, policy)) => format!("# db={database} rp={policy}"),
        None => format!("# db_id={} rp_id={}", batch.database, batch.policy),
    }
}

/// Appends the canonical line of every row.
fn write_lines(bytes: Bytes, out: &mut Vec<u8>) -> Result<(), DecodeError> {
    let decoded = EncodedBatch::parse(bytes)?.decode()?;
    for (key, _, rows) in decoded.into_rows() {
        let mut columns = rows.columns;
        columns.sort_by(|a, b| a.name.cmp(&b.name));
        Series { key, times: rows.times, columns }.write_lines(out);
    }
    Ok(())
}

/// Names hints for people: `hint 7`, `hints 7 to 9`, or `a hint` if the sequence number is unknown.
pub fn hint_name(info: &HintInfo) -> String {
    match (info.sequence.0, info.count) {
        (0, 1) => "a hint".to_owned(),
        (0, count) => format!("{count} hints"),
        (first, 0 | 1) => format!("hint {first}"),
        (first, count) => format!("hints {first} to {}", first + (count - 1)),
    }
}
