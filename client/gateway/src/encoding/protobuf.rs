//! A zero-copy reader of the protobuf wire format, which yields the fields of a message one by one.
//!
//! Invariant: reading allocates nothing, regardless of the message's content. Decoding a whole
//! request into structs could take far more memory than the request has bytes. For example, an
//! empty Prometheus label has 2 bytes on the wire and 64 as a struct of two `Bytes`, so 64 MiB of
//! them would decode into 2 GiB. Therefore requests are read field by field, and the endpoints keep
//! only the current series or data point.

/// The error for a request body that is not valid protobuf, or that exceeds a limit that no real
/// request reaches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct MalformedBody(pub(crate) &'static str);

const NOT_PROTOBUF: MalformedBody = MalformedBody("the body is not the expected protobuf message");

/// The value of a protobuf field, by wire type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProtobufValue<'a> {
    /// An integer, a boolean or an enum.
    Varint(u64),
    /// Eight bytes: an integer or a double.
    Fixed64(u64),
    /// A string, a message, or packed numbers.
    Bytes(&'a [u8]),
    /// A value of four bytes. The requests that the gateway reads do not use this wire type.
    Fixed32(u32),
}

impl ProtobufValue<'_> {
    /// Appends this value's eight-byte numbers to `numbers`. The value belongs to a repeated field,
    /// which may be packed or not. At most `most + 1` numbers are kept, so that the caller can see
    /// that there were too many.
    pub(crate) fn add_to(self, numbers: &mut Vec<u64>, most: usize) -> Result<(), MalformedBody> {
        let remaining = (most + 1).saturating_sub(numbers.len());
        match self {
            Self::Fixed64(number) if remaining > 0 => numbers.push(number),
            Self::Fixed64(_) => {}
            Self::Bytes(packed) => {
                let (packed, rest) = packed.as_chunks::<8>();
                if !rest.is_empty() {
                    return Err(NOT_PROTOBUF);
                }
                numbers
                    .extend(packed.iter().take(remaining).map(|bytes| u64::from_le_bytes(*bytes)));
            }
            Self::Varint(_) | Self::Fixed32(_) => {}
        }
        Ok(())
    }
}

/// An iterator over the remaining fields of a protobuf message. It ends after the first error.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ProtobufFields<'a>(&'a [u8]);

impl<'a> ProtobufFields<'a> {
    pub(crate) const fn of(message: &'a [u8]) -> Self {
        Self(message)
    }

    /// The number of bytes that are not read yet.
    pub(crate) const fn left(&self) -> usize {
        self.0.len()
    }

    /// Returns the next nested message or string that has the field number `number`. The fields
    /// before it are skipped.
    #[inline]
    pub(crate) fn next_bytes(&mut self, number: u32) -> Result<Option<&'a [u8]>, MalformedBody> {
        for field in self.by_ref() {
            if let (found, ProtobufValue::Bytes(bytes)) = field?
                && found == number
            {
                return Ok(Some(bytes));
            }
        }
        Ok(None)
    }

    #[inline(always)]
    fn field(&mut self) -> Result<(u32, ProtobufValue<'a>), MalformedBody> {
        let key = self.varint()?;
        let value = match key & 7 {
            0 => ProtobufValue::Varint(self.varint()?),
            1 => ProtobufValue::Fixed64(u64::from_le_bytes(*self.chunk()?)),
            2 => ProtobufValue::Bytes(self.bytes()?),
            5 => ProtobufValue::Fixed32(u32::from_le_bytes(*self.chunk()?)),
            // Wire types 3 and 4 delimit protobuf's deprecated groups, which none of the supported
            // protocols uses. Wire types 6 and 7 are undefined.
            _ => return Err(NOT_PROTOBUF),
        };
        match u32::try_from(key >> 3) {
            Ok(number) if number > 0 => Ok((number, value)),
            _ => Err(NOT_PROTOBUF),
        }
    }

    #[inline]
    fn varint(&mut self) -> Result<u64, MalformedBody> {
        match self.0 {
            [byte @ 0..0x80, rest @ ..] => {
                self.0 = rest;
                Ok(u64::from(*byte))
            }
            _ => self.long_varint(),
        }
    }

    #[inline]
    fn long_varint(&mut self) -> Result<u64, MalformedBody> {
        let mut value = 0;
        for (at, byte) in self.0.iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * at);
            if *byte < 0x80 {
                self.0 = &self.0[at + 1..];
                return Ok(value);
            }
        }
        Err(NOT_PROTOBUF)
    }

    #[inline]
    fn bytes(&mut self) -> Result<&'a [u8], MalformedBody> {
        let length = usize::try_from(self.varint()?).map_err(|_| NOT_PROTOBUF)?;
        let (bytes, rest) = self.0.split_at_checked(length).ok_or(NOT_PROTOBUF)?;
        self.0 = rest;
        Ok(bytes)
    }

    #[inline]
    fn chunk<const N: usize>(&mut self) -> Result<&'a [u8; N], MalformedBody> {
        let (chunk, rest) = self.0.split_first_chunk().ok_or(NOT_PROTOBUF)?;
        self.0 = rest;
        Ok(chunk)
    }
}

/// Decodes `bytes` as a single varint. Returns `None` if they are invalid, or if more bytes follow
/// the varint.
#[inline]
pub(crate) fn only_varint(bytes: &[u8]) -> Option<u64> {
    let mut fields = ProtobufFields::of(bytes);
    fields.long_varint().ok().filter(|_| fields.left() == 0)
}

impl<'a> Iterator for ProtobufFields<'a> {
    type Item = Result<(u32, ProtobufValue<'a>), MalformedBody>;

    // This is always inlined, because a real call would return the field through memory, which
    // takes longer than decoding the field.
    #[inline(always)]
    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_err() {
            self.0 = &[];
        }
        Some(field)
    }
}

/// Iterates over the varints of a packed repeated field. The iterator ends after the first error.
pub(crate) fn varints(packed: &[u8]) -> impl Iterator<Item = Result<u64, MalformedBody>> {
    let mut rest = ProtobufFields(packed);
    std::iter::from_fn(move || {
        if rest.0.is_empty() {
            return None;
        }
        let number = rest.varint();
        if number.is_err() {
            rest.0 = &[];
        }
        Some(number)
    })
}

/// Reads a message that has a name in field 1 and a value in field 2, such as a Prometheus label or
/// an OTLP attribute.
#[inline]
pub(crate) fn pair(message: &[u8]) -> Result<(&[u8], &[u8]), MalformedBody> {
    let mut name: &[u8] = &[];
    let mut value: &[u8] = &[];
    for field in ProtobufFields::of(message) {
        match field? {
            (1, ProtobufValue::Bytes(bytes)) => name = bytes,
            (2, ProtobufValue::Bytes(bytes)) => value = bytes,
            _ => {}
        }
    }
    Ok((name, value))
}

/// Appends a field whose content is a message with a name and a value, in the form that [`pair`]
/// reads. The field number `number` must be below 16.
#[inline]
pub(crate) fn put_pair(out: &mut Vec<u8>, number: u32, name: &[u8], value: &[u8]) {
    let size = |text: &[u8]| 1 + prost::length_delimiter_len(text.len()) + text.len();
    put_head(out, number, size(name) + size(value));
    for (number, text) in [(1, name), (2, value)] {
        put_head(out, number, text.len());
        out.extend_from_slice(text);
    }
}

#[inline]
fn put_head(out: &mut Vec<u8>, number: u32, mut length: usize) {
    out.push(((number << 3) | 2) as u8);
    while length >= 0x80 {
        out.push(length as u8 | 0x80);
        length >>= 7;
    }
    out.push(length as u8);
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    #[derive(Clone, PartialEq, Message)]
    struct Every {
        #[prost(uint64, tag = "1")]
        varint: u64,
        #[prost(fixed64, tag = "2000")]
        fixed: u64,
        #[prost(bytes = "vec", tag = "3")]
        bytes: Vec<u8>,
        #[prost(fixed32, tag = "536870911")]
        small: u32,
        #[prost(uint64, repeated, tag = "5")]
        packed: Vec<u64>,
        #[prost(fixed64, repeated, tag = "6")]
        packed_fixed: Vec<u64>,
    }

    proptest! {
        #[test]
        fn fields_are_what_was_encoded(
            varint in any::<u64>(),
            fixed in any::<u64>(),
            small in any::<u32>(),
            bytes in prop::collection::vec(any::<u8>(), 0..300),
            packed in prop::collection::vec(any::<u64>(), 0..9),
        ) {
            let packed_fixed = packed.clone();
            let every = Every { varint, fixed, bytes, small, packed, packed_fixed };
            let encoded = every.encode_to_vec();
            let mut read = Every::default();
            for field in ProtobufFields::of(&encoded) {
                match field.unwrap() {
                    (1, ProtobufValue::Varint(varint)) => read.varint = varint,
                    (2000, ProtobufValue::Fixed64(fixed)) => read.fixed = fixed,
                    (3, ProtobufValue::Bytes(bytes)) => read.bytes = bytes.to_vec(),
                    (0x1fff_ffff, ProtobufValue::Fixed32(small)) => read.small = small,
                    (5, ProtobufValue::Bytes(packed)) => read.packed = varints(packed).map(Result::unwrap).collect(),
                    (6, value) => value.add_to(&mut read.packed_fixed, 100).unwrap(),
                    other => panic!("{other:?}"),
                }
            }
            prop_assert_eq!(read, every);
        }

        /// Reading ends for any input, and no field follows an error.
        #[test]
        fn any_bytes_come_to_an_end(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let fields: Vec<_> = ProtobufFields::of(&bytes).take(201).collect();
            prop_assert!(fields.len() <= bytes.len());
            prop_assert!(fields.iter().rev().skip(1).all(Result::is_ok));
            prop_assert!(varints(&bytes).take(201).count() <= bytes.len());
        }
    }

    #[test]
    fn what_is_no_message_is_an_error() {
        let damaged: [&[u8]; 6] = [
            b"\x0a\x05ab",                                   // shorter than it says
            b"\x0b",                                         // a group
            b"\x00\x01",                                     // number 0
            b"\x09\x01",                                     // half a double
            b"\x08\xff\xff\xff\xff\xff\xff\xff\xff\xff\xff", // a number without an end
            b"\x0a\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01", // longer than any memory
        ];
        for bytes in damaged {
            assert_eq!(ProtobufFields::of(bytes).last(), Some(Err(NOT_PROTOBUF)), "{bytes:?}");
        }
    }

    #[test]
    fn numbers_beyond_the_bound_take_no_memory() {
        let mut numbers = Vec::new();
        ProtobufValue::Bytes(&[1; 8 * 100]).add_to(&mut numbers, 10).unwrap();
        ProtobufValue::Fixed64(1).add_to(&mut numbers, 10).unwrap();
        assert_eq!(numbers.len(), 11);
        assert_eq!(ProtobufValue::Bytes(&[1; 9]).add_to(&mut numbers, 10), Err(NOT_PROTOBUF));
    }
}
