//! Opens the fixtures that are kept as archives.

use std::{
    fs::File,
    io::copy,
    path::Path,
    process::{Command, Stdio},
};

use tempfile::TempDir;

/// Extracts a `.tar.zst` into a temporary directory.
///
/// # Panics
/// If the archive is missing or damaged.
#[must_use]
pub fn extract(archive: &Path) -> TempDir {
    let root = TempDir::with_prefix("quorate-test-").unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--sparse", "-xf", "-", "-C"]).arg(root.path()).stdin(Stdio::piped());
    let mut tar = tar.spawn().unwrap();
    let mut packed = zstd::stream::read::Decoder::new(File::open(archive).unwrap()).unwrap();
    copy(&mut packed, &mut tar.stdin.take().unwrap()).unwrap();
    assert!(tar.wait().unwrap().success(), "{}", archive.display());
    root
}
