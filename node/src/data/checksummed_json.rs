//! Small JSON files with a checksum.
//!
//! The first field, `checksum`, is the CRC-32 of all text after that field. Invariant: a file that
//! begins with the field is read only if the checksum holds. Released versions wrote no checksum,
//! and ignore the field.

use serde::{
    Serialize,
    de::{DeserializeOwned, Error},
};

const CHECKSUM_PREFIX: &str = "{\n  \"checksum\": \"";

fn checksum(rest: &[u8]) -> String {
    format!("{:08x}\",", crc32fast::hash(rest))
}

/// Encodes a struct that has at least one field.
pub(crate) fn encode<T: Serialize>(value: &T) -> serde_json::Result<Vec<u8>> {
    let mut text = serde_json::to_vec_pretty(value)?;
    text.push(b'\n');
    let rest = text.strip_prefix(b"{").ok_or_else(|| Error::custom("it is not an object"))?;
    Ok([CHECKSUM_PREFIX.as_bytes(), checksum(rest).as_bytes(), rest].concat())
}

/// Whether a file was written with a checksum.
pub(crate) fn has_checksum(bytes: &[u8]) -> bool {
    bytes.starts_with(CHECKSUM_PREFIX.as_bytes())
}

/// Decodes a file that [`encode`] wrote, or that an earlier release wrote without a checksum.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> serde_json::Result<T> {
    if let Some(text) = bytes.strip_prefix(CHECKSUM_PREFIX.as_bytes()) {
        let split = text.split_at_checked(checksum(&[]).len());
        if split.is_none_or(|(stored, rest)| stored != checksum(rest).as_bytes()) {
            return Err(Error::custom("its checksum does not match"));
        }
    }
    serde_json::from_slice(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::*;

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct File {
        ids: BTreeMap<u64, String>,
        #[serde(default)]
        left: bool,
    }

    #[test]
    fn no_cut_and_no_flipped_bit_gives_another_value() {
        let file = File { ids: BTreeMap::from([(3, "n3".to_owned())]), left: true };
        let bytes = encode(&file).unwrap();
        assert_eq!(decode::<File>(&bytes).unwrap(), file);
        assert_eq!(serde_json::from_slice::<File>(&bytes).unwrap(), file, "as a release reads it");
        let released = serde_json::to_vec_pretty(&file).unwrap();
        assert_eq!(decode::<File>(&released).unwrap(), file);
        for length in 0..bytes.len() {
            assert!(decode::<File>(&bytes[..length]).is_err(), "cut to {length}");
        }
        for bit in 0..bytes.len() * 8 {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(decode::<File>(&flipped).ok().is_none_or(|read| read == file), "bit {bit}");
        }
    }
}
