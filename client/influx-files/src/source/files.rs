//! Lists and reads the files of a source. Only "not found" means that something is absent, and any
//! other failure is an error.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Component, Path, PathBuf},
    sync::Arc,
};

use crate::{Error, platform, store::ListedFile};

/// The metadata of a hundred thousand shards takes about 5 MiB.
const MAX_METADATA_BYTES: u64 = 64 << 20;

/// A name in a directory.
pub(super) struct DirectoryChild {
    pub(super) name: String,
    pub(super) path: PathBuf,
}

/// The content of a directory in the order of names, or `None` if it does not exist.
pub(super) fn children(directory: &Path) -> Result<Option<Vec<DirectoryChild>>, Error> {
    let entries = match fs::read_dir(directory) {
        Ok(entries) => entries,
        // A link that leads nowhere stands for a disk that is not mounted.
        Err(error) if error.kind() == io::ErrorKind::NotFound && !has_broken_link(directory) => {
            return Ok(None);
        }
        Err(error) => return Err(Error::io(directory, error)),
    };

    let mut children = Vec::new();
    for entry in entries {
        let entry = entry.map_err(|source| Error::io(directory, source))?;
        children.push(DirectoryChild {
            name: entry.file_name().to_string_lossy().into_owned(),
            path: entry.path(),
        });
    }

    children.sort_unstable_by(|left, right| left.name.cmp(&right.name));
    Ok(Some(children))
}

fn has_broken_link(path: &Path) -> bool {
    path.ancestors()
        .find(|ancestor| ancestor.symlink_metadata().is_ok())
        .is_some_and(|existing| !existing.exists())
}

pub(super) fn stat(path: &Path) -> io::Result<ListedFile> {
    let metadata = fs::metadata(path)?;

    // Opening a pipe would block for ever.
    if !metadata.is_file() {
        return Err(io::Error::other("it is not a regular file"));
    }
    Ok(ListedFile {
        path: path.to_owned(),
        size: metadata.len(),
        modified: metadata.modified().ok(),
    })
}

/// Lists a file, and proves that it can be opened.
pub(super) fn list_readable(path: &Path) -> Result<Arc<ListedFile>, Error> {
    let listed = stat(path).map_err(|source| Error::io(path, source))?;
    File::open(path).map_err(|source| Error::io(path, source))?;

    Ok(Arc::new(listed))
}

/// Lists a file of metadata and then reads it, so that a change in between shows later.
pub(super) fn read_metadata(path: &Path) -> Result<(Arc<ListedFile>, Vec<u8>), Error> {
    let listed = list_readable(path)?;
    if listed.size > MAX_METADATA_BYTES {
        return Err(Error::metadata(path, "it is far too large"));
    }

    let mut bytes = Vec::with_capacity(listed.size as usize);
    File::open(path)
        .and_then(|file| file.take(MAX_METADATA_BYTES).read_to_end(&mut bytes))
        .map_err(|source| Error::io(path, source))?;
    Ok((listed, bytes))
}

/// Whether a name from a file stays inside the directory to which it is joined.
pub(super) fn is_plain_name(name: &str) -> bool {
    let first = Path::new(name).components().next();
    !name.contains('\0') && matches!(first, Some(Component::Normal(first)) if first == name)
}

/// Makes a path absolute, and resolves the links in the part of it that exists.
pub(super) fn resolve(path: &Path) -> PathBuf {
    let absolute = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();

    for component in absolute.components() {
        if component == Component::ParentDir {
            resolved.pop();
            continue;
        }

        resolved.push(component);
        if let Ok(real) = resolved.canonicalize() {
            resolved = real;
        } else if let Ok(target) = resolved.read_link() {
            // Writing through a link creates its target, which does not exist yet.
            resolved.set_file_name(target);
            if let (Some(Ok(parent)), Some(name)) =
                (resolved.parent().map(Path::canonicalize), resolved.file_name())
            {
                resolved = parent.join(name);
            }
        }
    }

    resolved
}

/// The space of all files below a directory that can be listed. Links are not followed.
pub(super) fn disk_bytes(root: PathBuf) -> u64 {
    let mut directories = vec![root];
    let mut total = 0_u64;

    while let Some(directory) = directories.pop() {
        for entry in fs::read_dir(directory).into_iter().flatten().map_while(Result::ok) {
            let Ok(metadata) = entry.metadata() else { continue };

            total = total.saturating_add(platform::allocated_bytes(&metadata));
            if metadata.is_dir() {
                directories.push(entry.path());
            }
        }
    }

    total
}
