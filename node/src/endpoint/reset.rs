//! QUIC stateless resets: the node answers packets of unknown connections with a reset, so that
//! peers learn at once that it has restarted.
//!
//! Invariant: a reset is made from a key that no peer knows and that outlives the process. So it
//! ends only connections of the previous process. The key is in the data directory, and only its
//! owner can read it. Without the key, peers would wait until the connection times out as
//! unresponsive.

use std::{fs, io, path::Path, sync::Arc, time::Duration};

use aws_lc_rs::hmac;
use quorate_transport::env::Entropy;

use super::ids::ConnectionIds;
use crate::disk;

/// The file in the data directory.
const RESET_KEY_FILE: &str = "reset.key";
const KEY_BYTES: usize = 64;
/// The shortest time between two resets. Each reset is smaller than the packet that it answers, so
/// resets cannot be used for amplification.
const MIN_RESET_INTERVAL: Duration = Duration::from_millis(1);

/// The key of a data directory.
#[derive(Clone)]
pub struct ResetKey([u8; KEY_BYTES]);

impl ResetKey {
    /// Reads the key of this data directory, or makes one.
    ///
    /// # Errors
    /// If it can be neither read nor written.
    pub fn open(data: &Path, entropy: &dyn Entropy) -> io::Result<Self> {
        let path = data.join(RESET_KEY_FILE);
        match fs::read(&path) {
            Ok(bytes) => {
                if let Ok(key) = bytes.try_into() {
                    return Ok(Self(key));
                }
                // A power cut has torn the file. A new key costs peers one timeout.
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }

        let mut key = [0; KEY_BYTES];
        for chunk in key.as_chunks_mut().0 {
            *chunk = entropy.next_u64().to_le_bytes();
        }
        // Only the owner may read the key.
        disk::replace_with_mode(&path, &key, 0o600)?;
        Ok(Self(key))
    }

    /// Makes an endpoint send resets that are valid for the connections of earlier endpoints with
    /// this key.
    pub(super) fn configure(&self, endpoint: &mut quinn::EndpointConfig) {
        let ids = ConnectionIds::new(&self.0);
        endpoint
            .reset_key(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &self.0)))
            .min_reset_interval(MIN_RESET_INTERVAL)
            // Only packets with ids of this key are answered.
            .cid_generator(move || Box::new(ids.clone()));
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use quorate_transport::env::Env;

    use super::*;

    #[test]
    fn the_key_outlives_the_process_and_is_its_owner_s_alone() {
        let data = tempfile::tempdir().unwrap();
        let open = || ResetKey::open(data.path(), &*Env::system().entropy).unwrap().0;
        let first = open();
        assert_eq!(open(), first);
        let file = data.path().join(RESET_KEY_FILE);
        assert_eq!(fs::metadata(&file).unwrap().permissions().mode() & 0o777, 0o600);
        fs::write(&file, b"torn").unwrap();
        let second = open();
        assert!(second != first && open() == second);
    }
}
