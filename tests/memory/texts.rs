//! The memory that untrusted texts take while they are parsed.
//!
//! Invariant: each kind of text here once took many times its size.

use std::hint::black_box;

use quorate_protocol::{
    batch::Batch,
    line::{Options, Portion, Reason, parse_some},
    text::clean,
};
use quorate_tests::harness::fuzz::allocator::peak_of;

const MIB: usize = 1 << 20;

#[test]
fn a_text_from_windows_or_in_utf16_takes_less_than_twice_its_size() {
    let text = "cpu,host=a usage=1.5 1700000000000000000\r\n".repeat(4 * MIB / 42);
    let marked = format!("\u{feff}{text}");
    let utf16: Vec<u8> = marked.encode_utf16().flat_map(u16::to_le_bytes).collect();
    for text in [text.as_bytes(), &utf16] {
        let peak = peak_of(|| drop(black_box(clean(text))));
        assert!(peak < 2 * text.len(), "{peak} bytes for {}", text.len());
    }
}

/// Reads a text as the gateway does, up to the end of its first batch.
fn read(text: &str, portion: Portion) -> (usize, Vec<Reason>) {
    let mut reasons = Vec::new();
    let peak = peak_of(|| {
        let mut batch = Batch::new();
        let (outcome, _) = parse_some(&mut batch, text.as_bytes(), Options::default(), portion);
        reasons = outcome.errors.iter().map(|error| error.reason).collect();
    });
    (peak, reasons)
}

#[test]
fn a_line_of_many_tags_takes_no_more_than_a_series_key_may() {
    let line = format!("cpu{} usage=1 5", ",t=v".repeat(2 * MIB));
    let (peak, reasons) = read(&line, Portion::ALL);
    assert_eq!(reasons, [Reason::KeyTooLong]);
    assert!(peak < MIB, "{peak} bytes");
}

#[test]
fn fields_that_no_other_line_has_take_a_bounded_amount() {
    let line = |n: usize| -> String {
        let fields: Vec<String> =
            (0..100).map(|field| format!("{:x}=1", n * 100 + field)).collect();
        format!("m{n} {} 5\n", fields.join(","))
    };
    let text: String = (0..2_000).map(line).collect();
    let (peak, reasons) = read(&text, Portion { fields: 4_096, ..Portion::ALL });
    assert!(reasons.is_empty(), "{reasons:?}");
    assert!(peak < 8 * MIB, "{peak} bytes for {}", text.len());
}
