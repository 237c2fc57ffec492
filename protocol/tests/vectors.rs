//! Reads the frame vectors out of the specification and checks them in both directions.
//!
//! A `frame` vector is a whole frame and the message it carries; a `frame-invalid` vector is bytes
//! that must be refused, with the reason. Every op has at least one vector, and a test reads every
//! vector of the specification.

use std::{collections::BTreeSet, fs, path::Path};

use bytes::BytesMut;
use quorate_protocol::{
    code::Code,
    frame::{Frame, FrameCodec, FrameError},
    message::Cancel,
};
use quorate_test_support::spec::{all_vectors, document, unhex, vectors};
use tokio_util::codec::{Decoder, Encoder};

use crate::frames::cases;

fn encode(frame: &Frame) -> Vec<u8> {
    let mut out = BytesMut::new();
    FrameCodec::default().encode(frame.clone(), &mut out).unwrap();
    out.to_vec()
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[test]
fn every_frame_vector_reads_and_writes() {
    let vectors = vectors("frame");
    let mut missing = String::new();
    for case in cases() {
        let bytes = encode(&case.frame);
        let Some(vector) = vectors.iter().find(|vector| vector.name == case.name) else {
            missing += &format!(
                "```vector name={} kind=frame\nop: {:#06x}\nid: {}\nbody: {}\nhex: {}\n```\n\n",
                case.name,
                case.frame.op,
                case.frame.id,
                case.text,
                hex(&bytes)
            );
            continue;
        };

        assert_eq!(hex(&vector.bytes), hex(&bytes), "{}", case.name);
        assert_eq!(vector.one("op"), format!("{:#06x}", case.frame.op), "{}", case.name);
        assert_eq!(vector.one("id"), case.frame.id.to_string(), "{}", case.name);
        assert_eq!(vector.one("body"), case.text, "{}", case.name);

        let mut buffer = BytesMut::from(&vector.bytes[..]);
        let frame = FrameCodec::default().decode(&mut buffer).unwrap().unwrap();
        assert_eq!(frame, case.frame, "{}", case.name);
        assert_eq!((case.read)(&frame).unwrap(), vector.one("body"), "{}", case.name);
    }

    assert!(missing.is_empty(), "the specification lacks:\n{missing}");
    let known: BTreeSet<&str> = cases().iter().map(|case| case.name).collect();
    for vector in vectors {
        assert!(known.contains(vector.name.as_str()), "no test for vector {}", vector.name);
    }
}

#[test]
fn every_invalid_frame_is_refused_for_its_reason() {
    let vectors = vectors("frame-invalid");
    assert!(vectors.len() >= 5, "the specification lacks invalid frames");
    for vector in vectors {
        let mut buffer = BytesMut::from(&vector.bytes[..]);
        let error = FrameCodec::default().decode_eof(&mut buffer).unwrap_err();
        let reason = match error {
            FrameError::TooLarge { .. } => "too large",
            FrameError::HeaderLength { .. } => "header length",
            FrameError::Postcard(_) => "unreadable header",
            FrameError::CriticalFlags(_) => "critical flags",
            FrameError::Truncated => "truncated",
            other => panic!("{}: {other}", vector.name),
        };
        assert_eq!(reason, vector.one("refused"), "{}", vector.name);
    }
}

#[test]
fn surplus_header_bytes_and_unknown_flags_are_skipped() {
    let vectors = vectors("frame-later-minor");
    for vector in vectors {
        let mut buffer = BytesMut::from(&vector.bytes[..]);
        let frame = FrameCodec::default().decode(&mut buffer).unwrap().unwrap();
        let cancel: Cancel = frame.message().unwrap();
        assert_eq!(format!("{cancel:?}"), vector.one("body"), "{}", vector.name);
    }
}

/// The text of all Rust files below `path` that look up vectors.
fn readers_of_vectors(path: &Path) -> String {
    if path.is_dir() {
        fs::read_dir(path)
            .unwrap()
            .map(|entry| readers_of_vectors(&entry.unwrap().path()))
            .collect()
    } else if path.extension().is_some_and(|extension| extension == "rs") {
        Some(fs::read_to_string(path).unwrap())
            .filter(|text| text.contains("vectors(") || text.contains("vector("))
            .unwrap_or_default()
    } else {
        String::new()
    }
}

#[test]
fn every_kind_of_vector_is_read_by_a_test() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let directories = ["certs", "client", "node", "protocol", "tests/transport"];
    let tests = directories.map(|directory| readers_of_vectors(&root.join(directory))).concat();
    let kinds: BTreeSet<String> = all_vectors().into_iter().map(|vector| vector.kind).collect();
    assert!(kinds.len() >= 47, "the specification has lost a kind of vector: {kinds:?}");
    for kind in kinds {
        let calls = ["vectors", "vector", "of_kind"].map(|call| format!("{call}(\"{kind}\""));
        assert!(calls.iter().any(|call| tests.contains(call)), "no test reads the kind {kind}");
    }
    let count = document().lines().filter(|line| line.contains("```vector")).count();
    assert_eq!(count, all_vectors().len(), "a vector whose fence is not at the start of its line");
}

#[test]
fn hexadecimal_digits_are_read_strictly() {
    assert_eq!(unhex(" 0a\n F f"), [10, 255]);
    for bad in ["0", "0g", "+1"] {
        assert!(std::panic::catch_unwind(|| unhex(bad)).is_err(), "{bad}");
    }
}

#[test]
fn the_table_of_codes_is_complete() {
    let spec = document();
    let mut missing = String::new();
    for code in Code::ALL {
        let row =
            format!("| {} | {:?} | {:?} | {} |", code.number(), code, code.class(), code.text());
        if !spec.contains(&row) {
            missing += &format!("{row}\n");
        }
    }
    assert!(missing.is_empty(), "the specification lacks these rows:\n{missing}");
}
