//! Reads of uneven rows give items that fit into frames, and the answers that the joined rows give.

use quorate_protocol::{
    aggregate::Windows,
    batch::{Batch, EncodedBatch, PartHeader, Selection as Parts, encode_part},
    frame::MAX_PAYLOAD,
    id::{FieldId, Version},
    point::{MAX_STRING_LEN, Point},
};

use super::support::{Content, Journal, SHARD, add_rows, assert_content, fold, open, scratch};
use crate::{AggregateFilter, Config, ScanFilter};

/// A string for each time, field and length.
fn texts(version: u64, values: impl IntoIterator<Item = (i64, u32, usize)>) -> EncodedBatch {
    let mut batch = Batch::new();
    for (time, field, length) in values {
        let point = Point::builder("app").field(format!("f{field}"), "x".repeat(length));
        batch.push(&point.at(time).unwrap());
    }
    let header = PartHeader { shard: SHARD, version: Version(version), ..PartHeader::default() };
    let id = |_: &[u8], field: &[u8], _| {
        Some(FieldId(std::str::from_utf8(&field[1..]).ok()?.parse::<u32>().ok()? + 1))
    };
    EncodedBatch::parse(encode_part(&batch, &header, Parts::All, &id).unwrap()).unwrap()
}

#[test]
fn long_strings_among_short_ones_are_read_in_items_that_fit_into_frames() {
    for fields in [1, 100] {
        let dir = scratch();
        // Large blocks stand for those that earlier versions have cut by the average row.
        let config = Config { block_bytes: 16 << 20, ..Config::default() };
        let (store, mut journal) = (open(config, dir.path()), Journal::default());
        let short = (0..1_000).map(|n| (10 * i64::from(n), n % fields, 5));
        journal.append(&store, SHARD, texts(1, short));
        for n in 1..6 {
            journal.append(&store, SHARD, texts(2, [(5_000 + i64::from(n), 0, MAX_STRING_LEN)]));
        }
        for _ in ["fresh", "stored"] {
            for takes_bundles in [false, true] {
                let (filter, mut found) =
                    (ScanFilter { takes_bundles, ..ScanFilter::default() }, Content::new());
                for item in store.scan(SHARD, filter).unwrap().map(Result::unwrap) {
                    let mut block = Vec::new();
                    item.rows.encode(&mut block);
                    assert!(block.len() < MAX_PAYLOAD * 3 / 4);
                    add_rows(&mut found, &item.key, &item.rows);
                }
                assert_content(&found, &journal.content(SHARD));
            }
            let filter = AggregateFilter { windows: Windows::new(1), ..AggregateFilter::default() };
            let mut windows = 0;
            for item in store.aggregate(SHARD, filter).unwrap().map(Result::unwrap) {
                let mut entry = Vec::new();
                item.encode(&mut entry);
                assert!(entry.len() < MAX_PAYLOAD * 3 / 4);
                windows += item.windows.len();
            }
            assert_eq!(windows, 1_005);
            fold(&store, SHARD).unwrap();
        }
    }
}
