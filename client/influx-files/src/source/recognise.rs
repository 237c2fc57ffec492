//! Finds out what a path holds. A neighbouring path is never opened in its place, but the error
//! names it.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::SystemTime,
};

use super::{
    Directories, SourceLocation, directory, files, legacy, listing::UnknownShards, portable, strays,
};
use crate::{Error, report::rfc3339};

/// A file of a shard's index lies this far below the directory of its server.
const MAX_LEVELS_UP: usize = 7;

/// The search below a path goes this deep. It gives up after this many directories, unless it has
/// found a source.
const MAX_LEVELS_DOWN: usize = 3;
const MAX_VISITS: usize = 500;

enum RecognisedLayout {
    Readable(SourceLocation),
    /// Shards of InfluxDB 1.x whose metadata should be at this path.
    WithoutMetadata(SourceLocation, PathBuf),
    /// The directory `engine` of InfluxDB 2.
    Engine(Directories),
    OtherVersion(u8),
}

impl RecognisedLayout {
    /// Returns the source at `path`, or why it cannot be read.
    fn accept(self, path: &Path, unknown: UnknownShards) -> Result<SourceLocation, Error> {
        let is_recovered = unknown == UnknownShards::Recover;
        match self {
            Self::Readable(location) => Ok(location),
            Self::WithoutMetadata(location, _) if is_recovered => Ok(location),
            Self::WithoutMetadata(_, path) => Err(Error::NoMetadata { path }),
            Self::Engine(directories) if is_recovered => Ok(SourceLocation::Directory(directories)),
            Self::Engine(_) => Err(Error::OtherVersion { path: path.to_owned(), version: 2 }),
            Self::OtherVersion(version) => {
                Err(Error::OtherVersion { path: path.to_owned(), version })
            }
        }
    }

    fn is_backup(&self) -> bool {
        match self {
            Self::Readable(location) | Self::WithoutMetadata(location, _) => {
                !matches!(location, SourceLocation::Directory(_))
            }
            Self::Engine(_) | Self::OtherVersion(_) => false,
        }
    }
}

pub(super) fn recognise(path: &Path, unknown: UnknownShards) -> Result<SourceLocation, Error> {
    let metadata = fs::metadata(path).map_err(|source| Error::io(path, source))?;
    let finding = if metadata.is_dir() { examine_directory(path)? } else { examine_manifest(path) };
    if let Some(finding) = finding {
        return finding.accept(path, unknown);
    }

    // The search looks below the path first, because an unrelated source may lie above it.
    let mut nearby = if metadata.is_dir() { search_below(path) } else { Vec::new() };
    if nearby.len() > 1 {
        let mut sources: Vec<_> = nearby.into_iter().map(|(source, _)| source).collect();
        sources.sort_by_cached_key(|source| (written_at(source), source.clone()));
        return Err(Error::SeveralSources { path: path.to_owned(), sources });
    }

    let Some((instead, finding)) = nearby.pop().or_else(|| search_above(path)) else {
        return Err(Error::Unrecognised { path: path.to_owned(), instead: None });
    };
    match finding.accept(&instead, unknown) {
        Err(error @ Error::OtherVersion { .. }) => Err(error),
        _ => Err(Error::Unrecognised { path: path.to_owned(), instead: Some(instead) }),
    }
}

/// When a source was last written, in the form of a manifest's name. Only such a name survives a
/// copy, so the times of files count just for the other kinds of source.
fn written_at(source: &Path) -> String {
    let children = files::children(source).ok().flatten().unwrap_or_default();
    if let Some(manifest) = children.iter().rfind(|child| portable::is_manifest_name(&child.name)) {
        return manifest.name.clone();
    }

    let metas = children.into_iter().filter(|child| legacy::meta_number(&child.name).is_some());
    let metas = metas.map(|child| child.path).chain([source.join("meta/meta.db")]);
    let modified = metas.filter_map(|path| files::stat(&path).ok()?.modified).max();

    let since_epoch = modified.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
    let nanoseconds = i64::try_from(since_epoch.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX);
    rfc3339(nanoseconds - nanoseconds % 1_000_000_000).replace(['-', ':'], "")
}

fn examine_manifest(path: &Path) -> Option<RecognisedLayout> {
    if path.extension()? != "manifest" {
        return None;
    }
    if is_manifest_of_version_2(path) {
        return Some(RecognisedLayout::OtherVersion(2));
    }

    let directory =
        path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Some(RecognisedLayout::Readable(SourceLocation::Portable {
        directory: directory.to_owned(),
        manifest: Some(path.to_owned()),
    }))
}

fn examine_directory(path: &Path) -> Result<Option<RecognisedLayout>, Error> {
    let meta = path.join("meta/meta.db");
    match fs::metadata(&meta) {
        Ok(_) => {
            return Ok(Some(RecognisedLayout::Readable(SourceLocation::Directory(
                Directories::below(path),
            ))));
        }
        Err(error)
            if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {}
        Err(error) => return Err(Error::io(&meta, error)),
    }

    let children = files::children(path)?.unwrap_or_default();
    let has = |name: &str| children.iter().any(|child| child.name == name);

    if let Some(manifest) = children.iter().find(|child| portable::is_manifest_name(&child.name)) {
        return Ok(Some(if is_manifest_of_version_2(&manifest.path) {
            RecognisedLayout::OtherVersion(2)
        } else {
            RecognisedLayout::Readable(SourceLocation::Portable {
                directory: path.to_owned(),
                manifest: None,
            })
        }));
    }
    if children.iter().any(|child| legacy::meta_number(&child.name).is_some()) {
        return Ok(Some(RecognisedLayout::Readable(SourceLocation::Legacy(path.to_owned()))));
    }

    if path.join("engine/data").is_dir() {
        return Ok(Some(RecognisedLayout::Engine(Directories::below(&path.join("engine")))));
    }
    if has("influxd.bolt") {
        return Ok(Some(RecognisedLayout::OtherVersion(2)));
    }
    let has_catalog = has("catalog") || has("catalogs") || has("_catalog_checkpoint");
    if has_catalog
        && (has("wal")
            || has("dbs")
            || has("snapshots")
            || has("table-snapshots")
            || has("_catalog_checkpoint"))
    {
        return Ok(Some(RecognisedLayout::OtherVersion(3)));
    }

    let directories = Directories::below(path);
    if has("data") && files::resolve(path).ends_with("engine") {
        return Ok(Some(RecognisedLayout::Engine(directories)));
    }
    if directory::has_shards(&directories.data) || directory::has_shards(&directories.wal) {
        return Ok(Some(RecognisedLayout::WithoutMetadata(
            SourceLocation::Directory(directories),
            meta,
        )));
    }
    if children.iter().any(|child| portable::archive_shard(&child.name).is_some()) {
        let location = SourceLocation::Portable { directory: path.to_owned(), manifest: None };
        return Ok(Some(RecognisedLayout::WithoutMetadata(location, path.join("*.manifest"))));
    }
    if children.iter().any(|child| legacy::is_archive_name(&child.name)) {
        let location = SourceLocation::Legacy(path.to_owned());
        return Ok(Some(RecognisedLayout::WithoutMetadata(location, path.join("meta.00"))));
    }

    Ok(None)
}

fn is_manifest_of_version_2(path: &Path) -> bool {
    #[derive(serde::Deserialize)]
    struct Version2ManifestKeys {
        kv: Option<serde::de::IgnoredAny>,
        buckets: Option<serde::de::IgnoredAny>,
    }

    let Ok((_, bytes)) = files::read_metadata(path) else { return false };
    serde_json::from_slice::<Version2ManifestKeys>(&bytes)
        .is_ok_and(|keys| keys.kv.is_some() || keys.buckets.is_some())
}

fn search_above(path: &Path) -> Option<(PathBuf, RecognisedLayout)> {
    let path = files::resolve(path);

    for (level, ancestor) in path.ancestors().enumerate().skip(1).take(MAX_LEVELS_UP) {
        let Ok(Some(finding)) = examine_directory(ancestor) else { continue };

        // A backup has no subdirectories.
        if !finding.is_backup() || level == 1 {
            return Some((ancestor.to_owned(), finding));
        }
    }

    None
}

/// Returns all sources on the nearest level that has one, by a breadth-first search.
fn search_below(path: &Path) -> Vec<(PathBuf, RecognisedLayout)> {
    let mut level = vec![path.to_owned()];
    let mut found = Vec::new();
    let mut visits = 0;

    for _ in 0..MAX_LEVELS_DOWN {
        let parents = std::mem::take(&mut level);
        let children = parents.iter().filter_map(|parent| files::children(parent).ok().flatten());

        for child in children.flatten() {
            if !child.path.is_dir() || strays::is_clutter(&child.name) {
                continue;
            }

            visits += 1;
            if visits > MAX_VISITS && found.is_empty() {
                return found;
            }
            match examine_directory(&child.path) {
                Ok(Some(finding)) => found.push((child.path, finding)),
                _ => level.push(child.path),
            }
        }

        if !found.is_empty() {
            break;
        }
    }

    found
}
