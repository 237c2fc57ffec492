//! A legacy backup, which has no manifest: `meta.NN`, and a plain tar archive
//! `DATABASE.POLICY.SHARD.NN` for each shard.
//!
//! NN counts the runs for each name by itself, so it only orders the files of one name.

use std::path::Path;

use super::{
    backup::{ArchiveClaim, BackupRuns},
    files,
    listing::{SourceListing, UnknownShards},
    strays,
};
use crate::{
    Error, Meta,
    input::{ByteInput, MalformedBytes},
};

const MAGIC: u64 = 0x5959_0101;

pub(super) fn meta_number(name: &str) -> Option<u64> {
    parse_digits(name.strip_prefix("meta.")?, 2)
}

pub(crate) fn decode_meta(bytes: &[u8]) -> Result<Meta, String> {
    let content = meta_content(ByteInput(bytes)).map_err(|MalformedBytes(reason)| reason)?;
    Meta::decode(content)
}

fn meta_content(mut input: ByteInput<'_>) -> Result<&[u8], MalformedBytes> {
    if input.u64()? != MAGIC {
        return Err(MalformedBytes("it does not begin like the metadata of a backup"));
    }

    let length = input.u64()?;
    input.bytes(length)
}

pub(super) fn list(directory: &Path, unknown: UnknownShards) -> Result<SourceListing, Error> {
    let mut runs = BackupRuns::new(unknown, false);
    let mut metas = Vec::new();
    let mut claims = Vec::new();

    for child in files::children(directory)?.unwrap_or_default() {
        if let Some(run) = meta_number(&child.name) {
            metas.push((run, child.path));
        } else if let Some(numbered) = parse_archive_name(&child.name, &child.path) {
            claims.push(numbered);
        } else {
            runs.add_other_file(&child);
        }
    }

    metas.sort_unstable();
    claims.sort_by_key(|(run, _)| *run);

    for (_, path) in &metas {
        runs.add_meta(path, decode_meta)?;
    }
    runs.claims.extend(claims.into_iter().map(|(_, claim)| claim));

    runs.finish(directory, "to read only one run, copy its files into a directory of their own")
}

pub(super) fn is_archive_name(name: &str) -> bool {
    archive_shard(name).is_some()
}

/// The shard of an archive with a name such as `home.autogen.00012.00`.
pub(super) fn archive_shard(name: &str) -> Option<u64> {
    parse_archive_name(name, Path::new(name)).map(|(_, claim)| claim.shard)
}

/// Returns the run and the shard of an archive. The names of databases and policies may have dots,
/// so it reads from the right. Both are empty after `influxd backup -shard ID` without `-db`.
fn parse_archive_name(name: &str, path: &Path) -> Option<(u64, ArchiveClaim)> {
    let (rest, run) = name.rsplit_once('.').filter(|_| !strays::is_clutter(name))?;
    let (owner, shard) = rest.rsplit_once('.').filter(|(owner, _)| owner.contains('.'))?;

    let shard = parse_digits(shard, 5)?;
    Some((
        parse_digits(run, 2)?,
        ArchiveClaim { path: path.to_owned(), shard, is_single: owner == "." },
    ))
}

fn parse_digits(text: &str, min_digits: usize) -> Option<u64> {
    let is_number = text.len() >= min_digits && text.bytes().all(|byte| byte.is_ascii_digit());
    text.parse().ok().filter(|_| is_number)
}
