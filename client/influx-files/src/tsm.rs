//! TSM files: a header, blocks with checksums, an index without one, and the offset of that index.
//!
//! A block counts only if its checksum is right and it confirms what the index says about it.

mod floats;
pub(crate) mod index;
mod integers;
mod simple8b;
mod times;

use crate::{
    Block, Strings, Values,
    block::TsmValueType,
    input::{self, ByteInput, MalformedBytes},
};

pub(crate) const HEADER: [u8; 5] = [0x16, 0xD1, 0x16, 0xD1, 1];
pub(crate) const CHECKSUM_BYTES: usize = 4;
pub(crate) const WRONG_CHECKSUM: MalformedBytes = MalformedBytes("its checksum is wrong");

/// InfluxDB writes 1,000 values into a block. Other writers may use more, but a few bytes must not
/// claim all memory.
const MAX_VALUES: usize = 1 << 16;

const UNKNOWN_ENCODING: MalformedBytes = MalformedBytes("its encoding is unknown");
const WRONG_COUNT: MalformedBytes = MalformedBytes("its numbers of values and timestamps differ");

/// The position of a file among those of its shard. A later file wins.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FileNumber {
    generation: u64,
    sequence: u64,
}

impl FileNumber {
    /// Parses a name such as `000000012-000000002.tsm`, if it ends with `suffix`.
    pub(crate) fn parse(name: &str, suffix: &str) -> Option<Self> {
        let (generation, sequence) = name.strip_suffix(suffix)?.split_once('-')?;
        Some(Self { generation: generation.parse().ok()?, sequence: sequence.parse().ok()? })
    }

    /// Whether a compaction has written the file. It may then replace any file with a lower number.
    pub(crate) const fn is_compacted(self) -> bool {
        self.sequence > 1
    }

    /// Whether a compaction has written the file from `input` and files before it. Its output has
    /// the generation of its last input.
    pub(crate) const fn is_compaction_up_to(self, input: Self) -> bool {
        self.generation == input.generation && self.sequence > input.sequence
    }
}

/// Verifies a block, and replaces `block` with its values, whose times are then strictly ascending.
pub(crate) fn decode_block(bytes: &[u8], block: &mut Block) -> Result<(), MalformedBytes> {
    let mut input = ByteInput(bytes);
    if input.u32()? != crc32fast::hash(input.0) {
        return Err(WRONG_CHECKSUM);
    }

    let value_type =
        TsmValueType::from_number(input.u8()?).ok_or(MalformedBytes("its type is unknown"))?;
    block.reset(value_type);
    times::decode(input.counted_bytes()?, &mut block.times)?;

    let count = block.times.len();
    match &mut block.values {
        Values::Float(values) => floats::decode(input, count, values)?,
        Values::Integer(values) => integers::decode(input, count, values, |number| number)?,
        Values::Unsigned(values) => integers::decode(input, count, values, i64::cast_unsigned)?,
        Values::Boolean(values) => decode_booleans(input, count, values)?,
        Values::String(values) => decode_strings(input, count, values)?,
    }
    if block.values.len() != count {
        return Err(WRONG_COUNT);
    }

    remove_repeated_times(block)
}

fn remove_repeated_times(block: &mut Block) -> Result<(), MalformedBytes> {
    if block.times.is_sorted_by(|earlier, later| earlier < later) {
        return Ok(());
    }
    if !block.times.is_sorted() {
        return Err(MalformedBytes("its times are out of order"));
    }

    let is_last_of_its_time: Vec<_> =
        block.times.windows(2).map(|pair| pair[0] != pair[1]).chain([true]).collect();
    block.retain(&is_last_of_its_time);
    Ok(())
}

fn decode_booleans(
    mut input: ByteInput<'_>,
    count: usize,
    values: &mut Vec<bool>,
) -> Result<(), MalformedBytes> {
    if input.u8()? >> 4 != 1 {
        return Err(UNKNOWN_ENCODING);
    }
    if input.varint()? != count as u64 {
        return Err(WRONG_COUNT);
    }

    let bits = input.bytes(count.div_ceil(8) as u64)?;
    values.extend((0..count).map(|index| bits[index / 8] & (0x80 >> (index % 8)) != 0));
    Ok(())
}

fn decode_strings(
    mut input: ByteInput<'_>,
    count: usize,
    values: &mut Strings,
) -> Result<(), MalformedBytes> {
    if input.u8()? >> 4 != 1 {
        return Err(UNKNOWN_ENCODING);
    }
    input::decompress(input.0, &mut values.bytes)?;

    let mut rest = ByteInput(&values.bytes);
    values.ranges.reserve(count);
    for _ in 0..count {
        let length = rest.counted_bytes()?.len();
        let end = values.bytes.len() - rest.0.len();
        values.ranges.push(end - length..end);
    }

    if rest.is_empty() { Ok(()) } else { Err(WRONG_COUNT) }
}
