//! The specification's vectors of blocks and version tables.

use quorate_protocol::{
    batch::Batch,
    line::{Options, parse_into},
};
use quorate_test_support::spec::{Vector, unhex, vectors};

use super::*;

fn table(vector: &Vector) -> Option<VersionTable> {
    let [versions] = vector.all("table")[..] else { return None };
    let versions = versions.split(' ').map(|version| Version(version.parse().unwrap()));
    Some(VersionTable::new(versions.collect()))
}

/// The group that the `field` and `row` entries describe.
fn group_of(vector: &Vector) -> RowGroup {
    let mut group = RowGroup::default();
    let rows = vector.all("row");
    let mut lines = Batch::new();

    for (row, entry) in (0_u32..).zip(&rows) {
        let mut words = entry.splitn(3, ' ');
        let mut number = || words.next().unwrap().parse::<u64>().unwrap();
        let series = number();
        let version = number();
        match group.spans.last_mut() {
            Some(span) if span.series == series => span.rows.end = row + 1,
            _ => group.spans.push(SeriesSpan { series, rows: row..row + 1 }),
        }
        group.versions.push(Version(version));
        let line = words.next().unwrap();
        let outcome = parse_into(&mut lines, line.as_bytes(), Options::default());
        assert_eq!(outcome.errors, [], "{}", vector.name);
    }

    let measurement = &lines.measurements()[0];
    group.times = measurement.rows().map(|(_, _, time)| time).collect();
    assert_eq!(group.times.len(), rows.len(), "{}: one measurement", vector.name);

    for field in vector.all("field") {
        let words: Vec<&str> = field.split(' ').collect();
        let from = measurement.columns().iter().find(|column| column.name() == words[1]).unwrap();
        let name = Bytes::copy_from_slice(words[1].as_bytes());
        let mut column = Column::new(FieldId(words[0].parse().unwrap()), name, from.kind());
        assert_eq!(column.kind().name(), words[2], "{}", vector.name);
        for (row, _, _) in measurement.rows() {
            match from.get(row) {
                None => column.push_absent(),
                Some(value) => {
                    column.present.push(true);
                    assert!(column.values.push(value.to_value()));
                }
            }
        }
        group.columns.push(column);
    }

    group
}

fn text(value: &Value) -> String {
    match value {
        Value::Float(value) => format!("{value:?}"),
        Value::Integer(value) => value.to_string(),
        Value::Unsigned(value) => value.to_string(),
        Value::Boolean(value) => value.to_string(),
        Value::String(value) => String::from_utf8(value.to_vec()).unwrap(),
    }
}

fn summary(head: &ColumnHead) -> Option<String> {
    let ColumnStatistics { count, sum, min, max, first, last } = head.statistics.as_ref()?;
    let sum = match sum {
        ColumnSum::None => "-".to_owned(),
        ColumnSum::Float { high, low } => format!("{high:?} {low:?}"),
        ColumnSum::Integer(sum) => sum.to_string(),
    };
    let [min, max] = [min, max].map(text);
    let [first, last] = [first, last].map(|(time, value)| format!("{time} {}", text(value)));
    let name = String::from_utf8(head.name.to_vec()).unwrap();
    Some(format!("{name} {count} {sum} {min} {max} {first} {last}"))
}

fn hex(bytes: &[u8]) -> String {
    let lines = bytes.chunks(32).map(|line| {
        let digits: String = line.iter().map(|byte| format!("{byte:02x}")).collect();
        format!("hex: {digits}\n")
    });
    lines.collect()
}

#[test]
fn blocks() {
    for vector in vectors("shard-block") {
        let group = group_of(&vector);
        let table = table(&vector);
        if vector.one("density") == "cheap" {
            let block = encoded(&group, table.as_ref(), EncodingDensity::Cheap);
            assert!(block == vector.bytes, "{}:\n{}", vector.name, hex(&block));
        }
        let view = BlockView::parse(&vector.bytes).unwrap();
        assert_eq!(view.decode(table.as_ref(), &everything).unwrap(), group, "{}", vector.name);
        let summaries: Vec<String> = view.heads().iter().filter_map(summary).collect();
        assert_eq!(summaries, vector.all("statistics"), "{}", vector.name);
    }
}

#[test]
fn bad_blocks() {
    for vector in vectors("shard-block-bad") {
        let error = BlockView::parse(&vector.bytes)
            .and_then(|view| view.decode(table(&vector).as_ref(), &everything))
            .unwrap_err();
        let name = format!("{error:?}");
        assert_eq!(name.split('(').next().unwrap(), vector.one("error"), "{}", vector.name);
    }
}

#[test]
fn version_tables() {
    for vector in vectors("shard-versions") {
        let table = table(&vector).unwrap();
        let mut bytes = Vec::new();
        table.encode(EncodingDensity::Cheap, &mut bytes);
        assert!(bytes == vector.bytes, "{}:\n{}", vector.name, hex(&bytes));
        assert_eq!(VersionTable::decode(&vector.bytes), Ok(table));
    }
}

/// A list in slot 0, and the first page of versions.
struct ListAndPage(Vec<u8>, Vec<u8>);

impl SharedEntries for ListAndPage {
    fn get(&self, slot: i64) -> Option<&[u8]> {
        Some(if slot == 0 { &self.0 } else { &self.1 })
    }
}

#[test]
fn bundles_with_a_list_a_page_of_versions_and_compressed_text() {
    let page = &vectors("shard-version-page")[0];
    let block = &vectors("shard-bundles")[0];
    let versions = page.one("versions").split(' ').map(|number| Version(number.parse().unwrap()));
    assert_eq!(version_page::encode(0, &versions.collect::<Vec<_>>()), page.bytes);

    let decode = |[block, list, page]: &[Vec<u8>; 3]| {
        let entries = ListAndPage(list.clone(), page.clone());
        BlockView::parse(block)?.groups(SharedRunParts { table: None, entries: &entries })
    };
    let intact = [block.bytes.clone(), unhex(block.one("list")), page.bytes.clone()];
    let values = decode(&intact).unwrap().into_iter().flat_map(
        |RowGroup { times, versions, columns, .. }| {
            (0..times.len()).map(move |row| {
                let value = text(&columns[0].get(row).unwrap().to_value());
                format!("{} {} {} {}", columns[0].field, times[row], versions[row].0, value.trim())
            })
        },
    );
    assert_eq!(values.collect::<Vec<_>>(), block.all("value"));

    for (part, bit) in
        (0..3).flat_map(|part| (0..8 * intact[part].len()).map(move |bit| (part, bit)))
    {
        let mut flipped = intact.clone();
        flipped[part][bit / 8] ^= 1 << (bit % 8);
        assert!(decode(&flipped).is_err(), "bit {bit} of part {part}");
        // With a checksum that fits, any answer is right but a panic.
        let checksum = crc32fast::hash(&flipped[part][4..]);
        flipped[part][..4].copy_from_slice(&checksum.to_le_bytes());
        drop(decode(&flipped));
    }
}

#[test]
fn a_page_gives_back_versions_of_any_spread() {
    for last in [255, 1 << 20, 1 << 63, u64::MAX] {
        let versions: Vec<_> = (0..255).chain([last]).map(Version).collect();
        let entries = ListAndPage(Vec::new(), version_page::encode(0, &versions));
        let page =
            version_page::VersionPage::of(SharedRunParts { table: None, entries: &entries }, 0)
                .unwrap();
        assert!(
            versions.iter().enumerate().all(|(at, version)| page.find(*version) == Some(at)),
            "{last}"
        );
    }
}
