//! The numbers and byte strings of which all formats consist. No call reads or allocates beyond
//! what the input really has.

/// Snappy's densest element makes 64 bytes of 3, so a header that promises more than this factor is
/// wrong.
const SNAPPY_MAX_RATIO: usize = 22;

/// Why some bytes do not follow their format, as a clause for a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct MalformedBytes(pub(crate) &'static str);

pub(crate) const TOO_SHORT: MalformedBytes = MalformedBytes("it ends too early");
pub(crate) const BAD_SNAPPY: MalformedBytes = MalformedBytes("it cannot be decompressed");

/// The bytes that are not read yet. Numbers of fixed width are big-endian.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByteInput<'a>(pub(crate) &'a [u8]);

impl<'a> ByteInput<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub(crate) fn bytes(&mut self, length: u64) -> Result<&'a [u8], MalformedBytes> {
        let length = usize::try_from(length).map_err(|_| TOO_SHORT)?;
        let (taken, rest) = self.0.split_at_checked(length).ok_or(TOO_SHORT)?;

        self.0 = rest;
        Ok(taken)
    }

    #[inline]
    fn array<const N: usize>(&mut self) -> Result<[u8; N], MalformedBytes> {
        let (taken, rest) = self.0.split_first_chunk().ok_or(TOO_SHORT)?;

        self.0 = rest;
        Ok(*taken)
    }

    #[inline]
    pub(crate) fn u8(&mut self) -> Result<u8, MalformedBytes> {
        self.array().map(u8::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u16(&mut self) -> Result<u16, MalformedBytes> {
        self.array().map(u16::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u32(&mut self) -> Result<u32, MalformedBytes> {
        self.array().map(u32::from_be_bytes)
    }

    #[inline]
    pub(crate) fn u64(&mut self) -> Result<u64, MalformedBytes> {
        self.array().map(u64::from_be_bytes)
    }

    #[inline]
    pub(crate) fn i64(&mut self) -> Result<i64, MalformedBytes> {
        self.array().map(i64::from_be_bytes)
    }

    /// Reads an unsigned LEB128.
    #[inline]
    pub(crate) fn varint(&mut self) -> Result<u64, MalformedBytes> {
        let mut number = 0;

        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            number |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Ok(number);
            }
        }

        Err(MalformedBytes("a number is too long"))
    }

    /// Reads a varint, and then that many bytes.
    #[inline]
    pub(crate) fn counted_bytes(&mut self) -> Result<&'a [u8], MalformedBytes> {
        let length = self.varint()?;
        self.bytes(length)
    }
}

#[inline]
pub(crate) fn put_varint(output: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        output.push(number as u8 | 0x80);
        number >>= 7;
    }
    output.push(number as u8);
}

#[inline]
pub(crate) fn put_counted_bytes(output: &mut Vec<u8>, bytes: &[u8]) {
    put_varint(output, bytes.len() as u64);
    output.extend_from_slice(bytes);
}

#[inline]
pub(crate) fn zigzag(number: i64) -> u64 {
    ((number << 1) ^ (number >> 63)).cast_unsigned()
}

#[inline]
pub(crate) fn unzigzag(number: u64) -> i64 {
    (number >> 1).cast_signed() ^ -(number & 1).cast_signed()
}

/// Replaces `output` with the content of a raw Snappy block.
pub(crate) fn decompress(compressed: &[u8], output: &mut Vec<u8>) -> Result<(), MalformedBytes> {
    let length = snap::raw::decompress_len(compressed).map_err(|_| BAD_SNAPPY)?;
    if length / SNAPPY_MAX_RATIO > compressed.len() {
        return Err(BAD_SNAPPY);
    }

    output.resize(length, 0);
    snap::raw::Decoder::new().decompress(compressed, output).map_err(|_| BAD_SNAPPY)?;
    Ok(())
}
