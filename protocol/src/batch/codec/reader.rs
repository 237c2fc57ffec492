//! A cursor that reads numbers and byte strings from untrusted bytes, for the decoders of the
//! binary formats.
//!
//! Invariant: nothing is read or allocated beyond the bytes that remain.

use super::unzigzag;
use crate::batch::DecodeError;

/// A cursor over the bytes that have not been read yet.
#[derive(Clone, Debug)]
pub struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    /// Creates a reader at the start of these bytes.
    #[must_use]
    pub const fn new(bytes: &'a [u8]) -> Self {
        Self { rest: bytes }
    }

    /// The bytes that are left.
    #[must_use]
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// How many bytes are left.
    #[must_use]
    pub const fn remaining(&self) -> usize {
        self.rest.len()
    }

    /// The next `len` bytes.
    ///
    /// # Errors
    /// Fails if too few bytes are left.
    #[inline]
    pub fn take(&mut self, len: usize) -> Result<&'a [u8], DecodeError> {
        let (head, tail) = self.rest.split_at_checked(len).ok_or(DecodeError::Truncated)?;
        self.rest = tail;
        Ok(head)
    }

    /// The next `N` bytes.
    ///
    /// # Errors
    /// Fails if too few bytes are left.
    pub fn array<const N: usize>(&mut self) -> Result<[u8; N], DecodeError> {
        let (head, tail) = self.rest.split_first_chunk().ok_or(DecodeError::Truncated)?;
        self.rest = tail;
        Ok(*head)
    }

    /// Reads one byte.
    ///
    /// # Errors
    /// Fails if no byte is left.
    pub fn u8(&mut self) -> Result<u8, DecodeError> {
        self.array::<1>().map(|[byte]| byte)
    }

    /// A little-endian number of four bytes.
    ///
    /// # Errors
    /// Fails if too few bytes are left.
    pub fn u32(&mut self) -> Result<u32, DecodeError> {
        self.array().map(u32::from_le_bytes)
    }

    /// Reads an unsigned LEB128 number, which must have its shortest encoding.
    ///
    /// # Errors
    /// Fails if too few bytes are left, or if the number is not validly encoded.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, DecodeError> {
        // Fast path: most numbers, such as the lengths of tag values and the bases of chunks, take
        // one byte.
        if let [byte @ ..0x80, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(u64::from(*byte));
        }
        self.long_varint()
    }

    fn long_varint(&mut self) -> Result<u64, DecodeError> {
        let mut value = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7f);
            if bits << shift >> shift != bits {
                break;
            }
            value |= bits << shift;
            if byte < 0x80 {
                if byte == 0 && shift > 0 {
                    break;
                }
                return Ok(value);
            }
        }
        Err(DecodeError::Invalid("a number is too long"))
    }

    /// Reads a signed number that was encoded with [`super::zigzag`].
    ///
    /// # Errors
    /// Fails if too few bytes are left, or if the number is not validly encoded.
    #[inline]
    pub fn zigzag(&mut self) -> Result<i64, DecodeError> {
        self.varint().map(unzigzag)
    }

    /// Reads the count of a list whose items take at least `per` bytes each.
    ///
    /// # Errors
    /// Fails if the count is not validly encoded, or if too few bytes are left for that many items.
    #[inline]
    pub fn count(&mut self, per: usize) -> Result<usize, DecodeError> {
        let count = usize::try_from(self.varint()?).map_err(|_| DecodeError::Truncated)?;
        self.count_check(count, per)
    }

    /// Checks that the remaining bytes can hold `count` items of at least `per` bytes each.
    ///
    /// # Errors
    /// Fails if too few bytes are left for that many items.
    #[inline]
    pub(crate) fn count_check(&self, count: usize, per: usize) -> Result<usize, DecodeError> {
        let least = count.checked_mul(per).ok_or(DecodeError::Truncated)?;
        if least > self.remaining() { Err(DecodeError::Truncated) } else { Ok(count) }
    }

    /// Reads a length, and then that many bytes.
    ///
    /// # Errors
    /// Fails if too few bytes are left, or if the length is not validly encoded.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        let len = self.count(1)?;
        self.take(len)
    }

    /// Checks that all bytes have been read.
    ///
    /// # Errors
    /// Fails if any bytes are left.
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.rest.is_empty() { Ok(()) } else { Err(DecodeError::Invalid("bytes are left over")) }
    }
}
