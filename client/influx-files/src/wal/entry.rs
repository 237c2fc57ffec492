//! Parses the content of a WAL's entry into operations, from pieces that may end anywhere.

use crate::{
    block::TsmValueType,
    input::{ByteInput, MalformedBytes, TOO_SHORT},
    series,
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum WalEntryKind {
    Write,
    DeleteKeys,
    DeleteRange,
}

impl WalEntryKind {
    pub(super) fn from_number(number: u8) -> Option<Self> {
        match number {
            1 => Some(Self::Write),
            2 => Some(Self::DeleteKeys),
            3 => Some(Self::DeleteRange),
            _ => None,
        }
    }
}

/// One step of an entry.
#[derive(Clone, Copy, Debug)]
pub(super) enum WalOperation<'a> {
    /// `value` has the 8 bytes of a number, the byte of a boolean, or the content of a string.
    Write {
        key: &'a [u8],
        time: i64,
        value_type: TsmValueType,
        value: &'a [u8],
    },
    Delete {
        key: &'a [u8],
        first: i64,
        last: i64,
    },
}

pub(super) struct WalEntryParser {
    kind: WalEntryKind,
    /// In a write, the present key, its type, and how many of its values follow.
    key: Vec<u8>,
    value_type: TsmValueType,
    unread_values: u32,
    /// In a deletion of a range, its times once they are read.
    range: Option<(i64, i64)>,
}

impl WalEntryParser {
    pub(super) fn new(kind: WalEntryKind) -> Self {
        Self {
            kind,
            key: Vec::new(),
            value_type: TsmValueType::Float,
            unread_values: 0,
            range: None,
        }
    }

    /// Whether the entry may end here.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.unread_values == 0 && (self.kind != WalEntryKind::DeleteRange || self.range.is_some())
    }

    /// Reads an operation, or a header that is none. After [`TOO_SHORT`], the call can be repeated
    /// with more bytes.
    ///
    /// `is_complete` says that the entry ends where `input` does.
    #[inline]
    pub(super) fn step<'a, 'b: 'a>(
        &'a mut self,
        input: &mut ByteInput<'b>,
        is_complete: bool,
    ) -> Result<Option<WalOperation<'a>>, MalformedBytes> {
        match (self.kind, self.range) {
            (WalEntryKind::Write, _) if self.unread_values == 0 => {
                self.read_key(input).map(|()| None)
            }
            (WalEntryKind::Write, _) => self.read_value(input).map(Some),
            (WalEntryKind::DeleteKeys, _) => {
                let line_end = input.0.iter().position(|&byte| byte == b'\n');
                let length = line_end.or(is_complete.then_some(input.0.len())).ok_or(TOO_SHORT)?;

                let key = &input.0[..length];
                input.0 = input.0.get(length + 1..).unwrap_or_default();
                Ok(Some(WalOperation::Delete { key, first: i64::MIN, last: i64::MAX }))
            }
            (WalEntryKind::DeleteRange, None) => {
                self.range = Some((input.i64()?, input.i64()?));
                Ok(None)
            }
            (WalEntryKind::DeleteRange, Some((first, last))) => {
                let key_bytes = input.u32()?;
                Ok(Some(WalOperation::Delete { key: input.bytes(key_bytes.into())?, first, last }))
            }
        }
    }

    fn read_key(&mut self, input: &mut ByteInput<'_>) -> Result<(), MalformedBytes> {
        // The log counts its types from 1.
        let value_type = TsmValueType::from_number(input.u8()?.wrapping_sub(1))
            .ok_or(MalformedBytes("a type is unknown"))?;
        let key_bytes = input.u16()?;
        let key = input.bytes(key_bytes.into())?;
        let count = input.u32()?;

        if !series::is_key(key) {
            return Err(MalformedBytes("a key has no field"));
        }

        key.clone_into(&mut self.key);
        self.value_type = value_type;
        self.unread_values = count;
        Ok(())
    }

    fn read_value<'a, 'b: 'a>(
        &'a mut self,
        input: &mut ByteInput<'b>,
    ) -> Result<WalOperation<'a>, MalformedBytes> {
        let time = input.i64()?;
        let length = match self.value_type {
            TsmValueType::Float | TsmValueType::Integer | TsmValueType::Unsigned => 8,
            TsmValueType::Boolean => 1,
            TsmValueType::String => input.u32()?,
        };
        let value = input.bytes(length.into())?;

        self.unread_values -= 1;
        Ok(WalOperation::Write { key: &self.key, time, value_type: self.value_type, value })
    }
}
