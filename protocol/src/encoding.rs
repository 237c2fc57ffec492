//! The postcard encoding of messages and records, with one error type. postcard's own errors are
//! generic, and print only the names of their variants, which tell an operator nothing.

use std::convert::Infallible;

use postcard::{DecodeError, DeserializerError, SerializerError, UnexpectedEnd};
use serde::{Deserialize, Serialize};

/// Why a value could not be encoded or decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// There are too few bytes.
    #[error("the bytes end in the middle of a value")]
    Truncated,
    /// A number, text or flag is not encoded as postcard requires.
    #[error("a number, text or flag is malformed")]
    Malformed,
    /// The type has refused what was decoded.
    #[error("a value is out of range, or of an unknown kind")]
    Invalid,
    /// The value has no encoding, which only a defect can cause.
    #[error("a value cannot be encoded")]
    Unencodable,
}

impl From<DeserializerError<UnexpectedEnd, Infallible>> for EncodingError {
    fn from(error: DeserializerError<UnexpectedEnd, Infallible>) -> Self {
        match error {
            DeserializerError::Decode(DecodeError::Pop(_)) => Self::Truncated,
            DeserializerError::Custom(_) => Self::Invalid,
            _ => Self::Malformed,
        }
    }
}

impl From<SerializerError<Infallible, Infallible>> for EncodingError {
    fn from(_: SerializerError<Infallible, Infallible>) -> Self {
        Self::Unencodable
    }
}

/// Decodes a value from the start of `bytes`, and ignores what follows it.
pub fn from_bytes<'a, T: Deserialize<'a>>(bytes: &'a [u8]) -> Result<T, EncodingError> {
    Ok(postcard::from_bytes(bytes)?)
}

/// Decodes a value from the start of `bytes`, and also returns what follows it.
pub fn take_from_bytes<'a, T: Deserialize<'a>>(
    bytes: &'a [u8],
) -> Result<(T, &'a [u8]), EncodingError> {
    Ok(postcard::take_from_bytes(bytes)?)
}

/// Encodes a value.
pub fn to_vec<T: Serialize + ?Sized>(value: &T) -> Result<Vec<u8>, EncodingError> {
    Ok(postcard::to_vec(value)?)
}

/// Appends the encoding of a value to `bytes`.
pub fn to_extend<T: Serialize + ?Sized>(
    value: &T,
    mut bytes: Vec<u8>,
) -> Result<Vec<u8>, EncodingError> {
    postcard::to_extend(value, &mut bytes)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_names_what_is_wrong_with_the_bytes() {
        assert_eq!(from_bytes::<u32>(&[0x80]), Err(EncodingError::Truncated));
        assert_eq!(from_bytes::<bool>(&[2]), Err(EncodingError::Malformed));
        assert_eq!(from_bytes::<Result<u8, u8>>(&[2, 0]), Err(EncodingError::Invalid));
    }
}
