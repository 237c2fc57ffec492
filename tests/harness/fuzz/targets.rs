//! What reads bytes of strangers.

mod backup;
mod gateway;
mod import;
mod influx_files;
mod influxql;
mod load;
mod payload;

use std::{fmt::Debug, sync::LazyLock};

use bytes::{Bytes, BytesMut};
use quorate_node::config::NodeConfig;
use quorate_protocol::{
    aggregate::FieldWindows,
    batch::{Batch, EncodedBatch, KnownSeries},
    change::Change,
    frame::{Frame, FrameCodec, MAX_FRAME, Message},
    hello::{Hello, Welcome},
    line::{Options, parse_into},
    message::{self, *},
    rows::Rows,
    select::{EncodedAnswer, SeriesAnswer},
};
use quorate_segment::{
    Found, Reader,
    disk::{Disk, DiskFile, MemoryDisk, Open},
    header::{Header, Parsed},
};
use tokio_util::codec::{Decoder, Encoder};

use super::{
    Target, check, seal,
    seeds::{self, vectors},
};

const MIB: usize = 1 << 20;

pub fn frame() -> Target {
    // A frame that says how long it is has room for that, and no more.
    Target {
        name: "frame",
        bound: MAX_FRAME as usize + MIB,
        seeds: || vectors(&["frame", "frame-invalid", "frame-later-minor"]),
        read: |input| {
            for chunk in [1, 7, input.len().max(1)] {
                let mut codec = FrameCodec::default();
                let mut buffer = BytesMut::new();
                'stream: for piece in input.chunks(chunk) {
                    buffer.extend_from_slice(piece);
                    loop {
                        match codec.decode(&mut buffer) {
                            Ok(Some(frame)) => again(&frame),
                            Ok(None) => break,
                            Err(_) => break 'stream,
                        }
                    }
                }
                let _ = codec.decode_eof(&mut buffer);
            }
        },
    }
}

/// What was read is what is read again when it is written.
fn again(frame: &Frame) {
    let mut bytes = BytesMut::new();
    if FrameCodec::default().encode(frame.clone(), &mut bytes).is_ok() {
        let read = FrameCodec::default().decode(&mut bytes).unwrap().unwrap();
        assert_eq!(&read, frame);
    }
}

fn body<M: Message + Debug>(frame: &Frame) {
    if let Ok(message) = frame.message::<M>() {
        let written = Frame::new(frame.id, &message, Bytes::new()).unwrap();
        let read = written.message::<M>().unwrap();
        assert_eq!(format!("{read:?}"), format!("{message:?}"));
    }
}

fn as_frame(input: &[u8]) -> Option<Frame> {
    let (op, body) = input.split_first_chunk()?;
    let body = Bytes::copy_from_slice(body);
    Some(Frame { op: u16::from_le_bytes(*op), id: 1, flags: 0, body, payload: Bytes::new() })
}

pub fn hello() -> Target {
    Target {
        name: "hello",
        bound: MIB,
        seeds: seeds::bodies,
        read: |input| {
            let Some(mut frame) = as_frame(input) else { return };
            frame.op = Hello::OP;
            body::<Hello>(&frame);
            frame.op = Welcome::OP;
            body::<Welcome>(&frame);
        },
    }
}

macro_rules! messages {
    ($($message:ty)*) => {
        fn any(frame: &Frame) {
            $(body::<$message>(frame);)*
        }

        /// The ops of all messages that are read.
        pub fn ops() -> impl Iterator<Item = u16> {
            [Hello::OP, Welcome::OP, $(<$message>::OP),*].into_iter()
        }
    };
}

messages! {
    ReadVitals Vitals ReadTimes TimesRead ConfirmTime TimeConfirmed AcceptVersions VersionsAccepted
    ReportLoss LossReported
    Ping Pong ReadClock ClockRead Write Written Deliver Delivered Mark Marked HintFate HintFated HandOn HandedOn
    MetaSync MetaSynced MetaLog MetaLogEnd
    Delete Deleted ListDeletions DeletionList ReadVersion VersionRead ListDrops DropList
    ListNewDeletions NewDeletions
    MetaGet MetaState Propose Proposed Join Joined MetaWatch MetaChanged Grants GrantList Tokens TokenList Scan
    message::Rows Digest Digested Verify Verified Shards ShardList Follow Followed
    RaftAppend RaftAppended RaftVote RaftVoted RaftSnapshot RaftInstalled RaftStand RaftStanding
    RaftVoters RaftVoting Status NodeStatus
    Hints HintList HintsDo HintsDone Marks MarkList HintsVerify HintsVerified Survey Surveyed
    Recover Recovery Contact Contacted Compare Compared Pull Pulled Repair Repaired Fence Fenced
    Span Spanned Arrivals ArrivalList Select Selected List Names Gather Gathered ListUnion UnionNames
    Locate Located Recheck Rechecked
    DescribeImage ImageDescribed ReadImage ImageRead BeginUpload UploadBegun WriteImage ImageWritten
    InstallImage ImageInstalled Ingest Ingested MetaExport MetaExported
    MakeWish WishMade ListMoves MoveList ReadLoad LoadRead
    Measure Measured ListDefinitions DefinitionList CheckPassword PasswordChecked
    KeepTurn TurnKept ReadCheckpoint CheckpointRead ListArrivedTimes ArrivedTimesList
    ReadHandover HandoverRead
    Relay Relayed Probe Probed DialBack DialledBack SearchFields FieldsSearched
    CheckFormat FormatChecked
    Cancel Failure
}

/// Every message, by the op that the input begins with.
pub fn message() -> Target {
    Target {
        name: "message",
        bound: MIB,
        seeds: seeds::bodies,
        read: |input| {
            if let Some(frame) = as_frame(input) {
                any(&frame);
            }
        },
    }
}

pub fn batch() -> Target {
    // A part may have 8,388,608 cells of 8 bytes and 67,108,864 bytes of keys, however few bytes
    // say so.
    Target {
        name: "batch",
        bound: 400 * MIB,
        seeds: || vectors(&["batch-part", "batch-part-bad"]),
        read: |input| {
            let sealed = Bytes::from(seal::sealed(input, 4));
            let input = Bytes::copy_from_slice(input);
            let parts = [
                EncodedBatch::parse(input.clone()),
                EncodedBatch::parse_verified(input),
                EncodedBatch::parse(sealed),
            ];
            // Kept from input to input, as a node keeps it.
            static KNOWN: LazyLock<KnownSeries> = LazyLock::new(|| KnownSeries::new(1 << 16));
            for part in parts.into_iter().flatten() {
                let decoded = part.decode();
                // What a node acknowledges is what it can fold.
                let checked = part.check(None, &KNOWN);
                assert_eq!(checked, decoded.as_ref().map(drop).map_err(|e| e.clone().into()));
                if let Ok(batch) = decoded {
                    batch.into_rows().for_each(drop);
                }
            }
        },
    }
}

pub fn rows() -> Target {
    Target {
        name: "rows",
        bound: 400 * MIB,
        seeds: || {
            vectors(&[
                "row-block",
                "row-block-bad",
                "field-windows",
                "field-windows-bad",
                "series-answer",
                "table",
                "pack",
            ])
        },
        read: |input| {
            for input in [input, &seal::sealed(input, 0)] {
                if let Ok(rows) = Rows::decode(input) {
                    let mut block = Vec::new();
                    rows.encode(&mut block);
                    assert_eq!(Rows::decode(&block).unwrap(), rows);
                }

                if let Ok(windows) = FieldWindows::decode("m".into(), input) {
                    let mut bytes = Vec::new();
                    windows.encode(&mut bytes);
                    assert_eq!(FieldWindows::decode("m".into(), &bytes).unwrap(), windows);
                }

                let entry = EncodedAnswer::parse(&Bytes::copy_from_slice(input));
                if let Ok(Some(table)) = entry.and_then(|entry| entry.table()) {
                    assert_eq!(table.differences(&table).is_empty(), table.has_digests());
                }

                let entry = Bytes::copy_from_slice(input);
                let _ = EncodedAnswer::parse_each(&entry, |answer| drop(answer.decode()));

                if let Ok(answer) = SeriesAnswer::decode(&Bytes::copy_from_slice(input)) {
                    let mut bytes = Vec::new();
                    answer.encode(&mut bytes);
                    assert_eq!(SeriesAnswer::decode(&bytes.into()).unwrap(), answer);
                }
            }
        },
    }
}

pub fn change() -> Target {
    Target {
        name: "change",
        bound: MIB,
        seeds: || vectors(&["change"]),
        read: |input| {
            let _ = Change::decode(input);
        },
    }
}

pub fn line() -> Target {
    Target {
        name: "line",
        bound: 4 * MIB,
        seeds: seeds::lines,
        read: |input| {
            let mut batch = Batch::new();
            let outcome = parse_into(&mut batch, input, Options::default());
            assert!(
                outcome.lines >= outcome.points
                    && outcome.lines - outcome.points == outcome.errors.len()
            );
        },
    }
}

pub fn config() -> Target {
    Target {
        name: "config",
        bound: 8 * MIB,
        seeds: seeds::settings,
        read: |input| {
            if let Ok(text) = std::str::from_utf8(input)
                && let Ok(config) = toml::from_str::<NodeConfig>(text)
            {
                // Whatever is accepted can be used, and printed.
                drop((config.transport.quic(), config.transport.quic_for_strangers()));
                drop((config.transport.endpoint(), config.transport.granted_credit()));
                let printed = toml::Table::try_from(&config).unwrap();
                let read: NodeConfig = printed.try_into().unwrap();
                assert_eq!(format!("{read:?}"), format!("{config:?}"));
            }
        },
    }
}

pub fn influxql() -> Target {
    Target {
        name: "influxql",
        // Two trees, each with regular expressions that are compiled forwards and backwards within
        // 32 MiB.
        bound: 192 * MIB,
        seeds: influxql::seeds,
        read: influxql::read,
    }
}

/// Defines targets that have several related parsers. The first byte of an input chooses one, which
/// has its own bound.
macro_rules! families {
    ($($name:ident)*) => {$(
        pub fn $name() -> Target {
            Target {
                name: stringify!($name),
                bound: $name::PARSERS.iter().map(|parser| parser.bound).max().unwrap(),
                seeds: || seeds_of($name::PARSERS),
                read: |input| {
                    if let Some((choice, input)) = input.split_first() {
                        check(&$name::PARSERS[usize::from(*choice) % $name::PARSERS.len()], input);
                    }
                },
            }
        }
    )*};
}

families! { payload gateway backup import influx_files load }

fn seeds_of(parsers: &[Target]) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for (parser, choice) in parsers.iter().zip(0..) {
        let seeds = (parser.seeds)();
        assert!(!seeds.is_empty(), "{}: no seeds", parser.name);
        all.extend(seeds.iter().map(|seed| [&[choice], &seed[..]].concat()));
    }
    all
}

/// The bytes before and after the first zero byte.
fn halves(input: &[u8]) -> [&[u8]; 2] {
    let mut halves = input.splitn(2, |byte| *byte == 0);
    [(); 2].map(|()| halves.next().unwrap_or_default())
}

fn block_on<T>(work: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().build().unwrap().block_on(work)
}

/// Points that a parser has accepted must be readable as lines, because exports and spools keep
/// them so.
fn assert_lines_parse(lines: &[u8]) {
    let errors = parse_into(&mut Batch::new(), lines, Options::default()).errors;
    assert!(errors.is_empty(), "{}: {errors:?}", lines.escape_ascii());
}

pub fn segment() -> Target {
    Target {
        name: "segment",
        bound: 16 * MIB,
        seeds: || vectors(&["segment", "segment-header", "segment-header-invalid", "segment-tail"]),
        read: |input| {
            for input in [input, &seal::segment(input)] {
                let disk = MemoryDisk::new();
                disk.create_directory("/d".as_ref()).unwrap();
                let file = disk.open("/d/segment".as_ref(), Open::CreateNew).unwrap();
                file.write_at(0, input).unwrap();
                let Parsed::Header(header) = Header::read(&*file).unwrap() else { continue };
                records(&*file, &header);
            }
        },
    }
}

fn records(file: &dyn DiskFile, header: &Header) {
    let tail = quorate_segment::tail::Tail::read(file, header, 0).unwrap();
    assert!(tail.end <= tail.unfinished.end);
    let mut reader = Reader::new(file, header).unwrap();
    let mut last = reader.position();
    // Every step goes on, so there is an end.
    while !matches!(reader.next_found().unwrap(), Found::End { .. }) {
        assert!(reader.position() >= last);
        last = reader.position();
    }
}
