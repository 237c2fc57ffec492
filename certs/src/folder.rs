//! Reloads certificates: a running process polls a directory of certificates, or an invitation
//! file, for changes.
//!
//! Invariants: the credentials in use are replaced only by files that are complete, belong together
//! and are for the same holder, so a poll in the middle of a renewal changes nothing. Unusable
//! files are reported only if two polls in a row find them, because files change one after the
//! other. A complete revocation list takes effect even if the other files are unusable. A
//! revocation lasts for the life of the process, even if the list disappears. The caller supplies
//! the clock and the task: nodes and clients poll on a timer and on SIGHUP.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::time_provider::TimeProvider;
use rustls_pki_types::UnixTime;

use crate::credentials::Credentials;
use crate::files::{CA_CERT, LEAF_CERT, LEAF_KEY};
use crate::invitation::Invitation;
use crate::load::LoadError;
use crate::revocation::CRL;

/// Identifies a version of a file: its inode, its length, and its modification and change times in
/// ns.
type FileVersion = (u64, u64, i128, i128);

#[cfg(unix)]
fn file_version(file: &fs::Metadata) -> FileVersion {
    use std::os::unix::fs::MetadataExt;
    let ns = |seconds: i64, ns: i64| i128::from(seconds) * 1_000_000_000 + i128::from(ns);
    let times = (ns(file.mtime(), file.mtime_nsec()), ns(file.ctime(), file.ctime_nsec()));
    (file.ino(), file.len(), times.0, times.1)
}

/// On systems without inodes, the creation time stands in for the inode's change time.
#[cfg(not(unix))]
fn file_version(file: &fs::Metadata) -> FileVersion {
    let ns = |time: std::io::Result<std::time::SystemTime>| {
        let since = time.ok().and_then(|time| time.duration_since(std::time::UNIX_EPOCH).ok());
        since.and_then(|since| i128::try_from(since.as_nanos()).ok()).unwrap_or(0)
    };
    (0, file.len(), ns(file.modified()), ns(file.created()))
}

/// One state of the directory; none for a file that is not there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FolderFingerprint([Option<FileVersion>; 4]);

impl FolderFingerprint {
    fn of(dir: &Path) -> Self {
        Self(
            [CA_CERT, LEAF_CERT, LEAF_KEY, CRL]
                .map(|name| fs::metadata(dir.join(name)).ok().as_ref().map(file_version)),
        )
    }

    fn of_file(file: &Path) -> Self {
        Self([fs::metadata(file).ok().as_ref().map(file_version), None, None, None])
    }
}

/// A directory of certificates, and the credentials last loaded from it.
#[derive(Debug)]
pub struct Folder {
    dir: PathBuf,
    /// Whether `dir` is the file of an invitation.
    is_invitation: bool,
    current: Credentials,
    loaded_fingerprint: FolderFingerprint,
    /// The state that the last poll could not use, and whether that was reported.
    unusable: Option<(FolderFingerprint, bool)>,
}

impl Folder {
    /// Reads the directory for the first time, with a clock to judge peers by if that is not the
    /// system's.
    ///
    /// # Errors
    /// As [`Credentials::load`].
    pub fn open(
        dir: &Path,
        now: UnixTime,
        time: Option<Arc<dyn TimeProvider>>,
    ) -> Result<Self, LoadError> {
        // The state is read before the files, so that a file that changes in between is read again.
        let taken = FolderFingerprint::of(dir);
        let mut current = Credentials::load(dir, now)?;
        if let Some(time) = time {
            current = current.with_time(time);
        }
        Ok(Self {
            dir: dir.to_owned(),
            is_invitation: false,
            current,
            loaded_fingerprint: taken,
            unusable: None,
        })
    }

    /// Follows the file of an invitation, from which `current` was made. The first poll reads it
    /// again, because it may have been replaced since.
    #[must_use]
    pub fn of_invitation(file: &Path, current: Credentials) -> Self {
        let taken = FolderFingerprint([None; 4]);
        Self {
            dir: file.to_owned(),
            is_invitation: true,
            current,
            loaded_fingerprint: taken,
            unusable: None,
        }
    }

    /// The credentials that were last loaded.
    #[must_use]
    pub fn credentials(&self) -> &Credentials {
        &self.current
    }

    /// The path of the directory, or of the invitation.
    #[must_use]
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// Reads the files again if any has changed, and returns the new credentials, if there are any.
    /// Blocks for a few small reads.
    ///
    /// # Errors
    /// The problem with files that two polls in a row could not use, reported once for each state
    /// of the files. The previous credentials stay in use.
    pub fn changed(&mut self, now: UnixTime) -> Result<Option<Credentials>, LoadError> {
        let stamp = if self.is_invitation {
            FolderFingerprint::of_file(&self.dir)
        } else {
            FolderFingerprint::of(&self.dir)
        };
        if stamp == self.loaded_fingerprint {
            return Ok(None);
        }
        match self.read(now) {
            Ok(new) => {
                self.loaded_fingerprint = stamp;
                self.unusable = None;
                if self.is_invitation && new.chain() == self.current.chain() {
                    return Ok(None);
                }
                self.current = new.clone();
                Ok(Some(new))
            }
            // The certificate may become valid later, without any change to the files.
            Err(_) if self.unusable == Some((stamp, true)) => Ok(None),
            Err(error) => {
                let told = self.in_doubt();
                self.unusable = Some((stamp, told));
                if told { Err(error) } else { Ok(None) }
            }
        }
    }

    /// Whether the last poll, but not the one before it, found unusable files. A renewal may be in
    /// progress, so the caller should poll again soon.
    #[must_use]
    pub fn in_doubt(&self) -> bool {
        matches!(self.unusable, Some((_, false)))
    }

    /// For use while the files are unusable: the current credentials with any new revocations from
    /// the directory's list. The list takes effect even if it names the holder's own certificate.
    pub fn revoked(&mut self) -> Option<Credentials> {
        if self.is_invitation {
            return None;
        }
        // `changed` reports any problem with the list.
        let new = self.current.revoking_by(&self.dir).ok().flatten()?;
        self.current = new.clone();
        Some(new)
    }

    fn read(&self, now: UnixTime) -> Result<Credentials, LoadError> {
        let (new, file) = if self.is_invitation {
            let new =
                Invitation::read(&self.dir).and_then(|invitation| invitation.credentials(now));
            let unusable =
                |source| LoadError::Invitation { file: self.dir.clone(), source: Box::new(source) };
            (new.map_err(unusable)?, self.dir.clone())
        } else {
            (Credentials::load(&self.dir, now)?, self.dir.join(LEAF_CERT))
        };
        let was = self.current.identity();
        let is = new.identity();
        let same =
            was.cluster == is.cluster && was.is_node() == is.is_node() && was.name() == is.name();
        if !same {
            return Err(LoadError::OtherHolder {
                file,
                was: Box::new(was.clone()),
                is: Box::new(is.clone()),
            });
        }
        if self.is_invitation && !new.shares_authority(&self.current) {
            return Err(LoadError::OtherInviter { file });
        }
        Ok(new.succeeding(&self.current))
    }
}

#[cfg(test)]
#[cfg(feature = "authority")]
mod tests;
