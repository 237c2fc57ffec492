//! The messages of the ops that evaluate selections, list names and measure shards.

use quorate_protocol::{
    id::{Epoch, MetaIndex, ShardId},
    message::{
        Gather, Gathered, List, ListUnion, Locate, Located, Measure, Measured, Names, Question,
        Select, Selected, UnionNames,
    },
    select::{Comparison, Condition, Grid, Listed, Output, Selection},
};

use super::{Case, case};

/// The payload of `measured`: one measurement with one tag, and a shard that failed.
const MEASURES: &[u8] = b"\x01\x03cpu\x02\0\x02\x05\x09\x14\x01\x64\
    \x01\x04host\x02\0\x02\x03\x04\
    \x1e\0\0\x01\x08\x04gone";

pub(super) fn cases() -> [Case; 12] {
    let shard = ShardId(7);
    let meta_index = MetaIndex(12);
    let measurement = Some("cpu".into());
    let selection = Selection {
        grouping: None,
        measurement: measurement.clone(),
        series: Vec::new(),
        condition: (!Condition::tag("host", "a")).and(Condition::field(
            "v",
            Comparison::Greater,
            1_i64,
        )),
        fields: vec!["v".into()],
        from: -1,
        to: 100,
        output: Output::Windows(Grid::new(60, 5)),
    };
    let select = Select { shard, meta_index, selection, digest: Some(9), after: None, limit: 4096 };

    let condition = Condition::default();
    let listed = Listed::TagValues(vec!["host".into()]);
    let list = List { shard, meta_index, measurement, condition, listed, after: None, limit: 4096 };
    let question =
        Question::Outline { measurement: Some("cpu".into()), from: -1, to: 100, digest: true };
    let shards = vec![(shard, Some(Epoch(2))), (ShardId(8), None)];
    let locate = Locate {
        union: ListUnion {
            meta_index,
            shards: shards.clone(),
            measurement: None,
            condition: Condition::MeasurementIn(vec!["cpu".into(), "mem".into()]),
            listed: Listed::Series,
            after: None,
            limit: 4096,
        },
    };
    let list_union = ListUnion {
        meta_index,
        shards: shards.clone(),
        measurement: None,
        condition: Condition::default(),
        listed: list.listed.clone(),
        after: Some("cpu,host=a".into()),
        limit: 4096,
    };

    [
        case("select", 36, select, b""),
        case("selected", 36, Selected { complete: true }, b"<answers>"),
        case("list", 37, list, b""),
        case("names", 37, Names { complete: true }, b"\x0a\0\0\0cpu,host=a"),
        case("gather", 38, Gather { meta_index, shards, question, limit: 4096 }, b""),
        case("gathered", 38, Gathered {}, b"\x08\0\0\0\x02\x03\0\0\0cpu\x01\0\0\0\0"),
        case("list-union", 40, list_union, b""),
        case("union-names", 40, UnionNames { complete: true }, b"\x0a\0\0\0cpu,host=b"),
        case("locate", 41, locate, b""),
        case(
            "located",
            41,
            Located { complete: true },
            b"\x11\0\0\0\0\0\x0acpu,host=a\x01\x09\x01b",
        ),
        case("measure", 39, Measure { meta_index, shards: vec![shard, ShardId(8)] }, b""),
        case("measured", 39, Measured {}, MEASURES),
    ]
}
