//! The evaluator agrees with a naive row-by-row computation, however a series or its answer is
//! split.

use std::{collections::BTreeMap, ops::Range};

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    aggregate::{Partial, value_cmp},
    id::{FieldId, Version},
    point::Value,
    rows::{Column, Rows, RowsRef},
    schema::FieldType,
};

mod bundles;
mod grid;
mod packs;
mod tables;
mod uneven;

const KEY: &[u8] = br"cpu,host=a\,b,rack=r1";
const FIELDS: [(&str, FieldType); 3] =
    [("f", FieldType::Float), ("i", FieldType::Integer), ("s", FieldType::String)];

/// The values of a series, by time and by the position of the field in [`FIELDS`].
type Table = BTreeMap<i64, BTreeMap<usize, Value>>;

fn value(field: usize, number: i64) -> Value {
    match FIELDS[field].1 {
        FieldType::Float => Value::Float(number as f64 / 2.0),
        FieldType::Integer => Value::Integer(number),
        _ => format!("text number {number}").into(),
    }
}

fn table() -> impl Strategy<Value = Table> {
    vec((-30_i64..30, 0_usize..3, -3_i64..4), 0..80).prop_map(|cells| {
        let mut table = Table::new();
        for (time, field, number) in cells {
            table.entry(time).or_default().insert(field, value(field, number));
        }
        table
    })
}

/// The table's rows in a time range. With `split`, each value comes from a separate write.
fn rows(table: &Table, times: Range<i64>, split: bool) -> Rows {
    let cells =
        table.range(times).flat_map(|(time, row)| row.iter().map(move |cell| (*time, cell)));
    let cells = cells.map(|(time, (field, value))| {
        let (name, kind) = FIELDS[*field];
        let mut column = Column::new(FieldId(*field as u32 + 1), name.into(), kind);
        column.present.push(true);
        assert!(column.values.push(value.clone()));
        let version = Version(if split { *field as u64 + 1 } else { 9 });
        Rows { times: vec![time], versions: vec![version], columns: vec![column] }
    });
    Rows::merge(cells.collect())
}

fn add_rows(table: &mut Table, rows: &Rows) {
    for column in &rows.columns {
        for (row, time) in rows.times.iter().enumerate() {
            if let Some(value) = column.get(row) {
                let field = column.field.0 as usize - 1;
                assert_eq!(table.entry(*time).or_default().insert(field, value.to_value()), None);
            }
        }
    }
}

fn names() -> impl Strategy<Value = Vec<Bytes>> {
    vec((0_usize..3).prop_map(|field| Bytes::from(FIELDS[field].0)), 0..3)
}

fn condition() -> impl Strategy<Value = Condition> {
    use Comparison::{Equal, Greater, GreaterOrEqual, Less, LessOrEqual, NotEqual};
    let comparison =
        prop::sample::select(vec![Equal, NotEqual, Less, LessOrEqual, Greater, GreaterOrEqual]);
    let test = prop_oneof![
        1 => Just(Condition::tag("host", "a,b")),
        1 => Just(Condition::tag("zone", "")),
        1 => Just(Condition::tag_matches("rack", "2$")),
        1 => Just(Condition::TagsEqual("host".into(), "rack".into())),
        1 => any::<bool>().prop_map(|negated| Condition::FieldMatches { name: "s".into(), pattern: "-".into(), negated }),
        5 => (0_usize..3, comparison, 0_usize..3, -3_i64..4).prop_map(|(field, comparison, kind, number)| {
            Condition::field(FIELDS[field].0, comparison, value(kind, number))
        }),
    ];
    test.prop_recursive(3, 8, 3, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Condition::All),
            vec(inner.clone(), 0..3).prop_map(Condition::Any),
            inner.prop_map(|inner| !inner),
        ]
    })
}

fn selection() -> impl Strategy<Value = Selection> {
    let grid = || {
        prop_oneof![
            Just(Grid::WHOLE),
            (1_u64..20, -5_i64..5).prop_map(|(every, offset)| Grid::new(every, offset))
        ]
    };

    let selector =
        prop::sample::select(vec![Selector::Min, Selector::Max, Selector::First, Selector::Last]);
    let output = prop_oneof![
        (any::<bool>(), 0_u64..5)
            .prop_map(|(newest_first, limit)| Output::Rows { newest_first, limit }),
        (any::<bool>(), 0_u64..5)
            .prop_map(|(newest_first, limit)| Output::Versions { newest_first, limit }),
        (selector, names(), grid()).prop_map(|(selector, fields, grid)| Output::Picked(Pick {
            selector,
            fields,
            grid
        })),
        grid().prop_map(Output::Windows),
    ];

    let condition = prop_oneof![Just(Condition::default()), condition()];
    (condition, names(), -40_i64..0, 0_i64..40, output).prop_map(
        |(condition, fields, from, to, output)| Selection {
            condition,
            fields,
            from,
            to,
            output,
            ..Selection::default()
        },
    )
}

fn holds(condition: &Condition, row: &BTreeMap<usize, Value>) -> bool {
    let field = |name: &Bytes| row.get(&FIELDS.iter().position(|(known, _)| known == name)?);
    match condition {
        Condition::All(parts) => parts.iter().all(|part| holds(part, row)),
        Condition::Any(parts) => parts.iter().any(|part| holds(part, row)),
        Condition::Not(inner) => !holds(inner, row),
        Condition::TagIn { .. } => true,
        Condition::TagMatches { .. } | Condition::TagsEqual(..) | Condition::MeasurementIn(_) => {
            false
        }
        Condition::Field { name, comparison, value } => {
            field(name).is_some_and(|found| comparison.holds(found.as_ref(), value.as_ref()))
        }
        Condition::FieldMatches { name, negated, .. } => {
            field(name).and_then(Value::as_str).is_some_and(|text| text.contains('-') != *negated)
        }
    }
}

/// An answer, put together from its parts.
#[derive(Debug, Default, PartialEq)]
struct Whole {
    rows: Table,
    windows: BTreeMap<(usize, i64), Partial>,
}

fn naive(selection: &Selection, mut table: Table) -> Whole {
    let is_in = |names: &[Bytes], field: usize| names.iter().any(|name| name == FIELDS[field].0);
    let (more, filters) = match &selection.output {
        Output::Picked(pick) => (pick.fields.clone(), true),
        Output::Versions { .. } => (selection.condition.fields(), false),
        _ => (Vec::new(), true),
    };

    table.retain(|time, row| {
        let passes = !filters || holds(&selection.condition, row);
        row.retain(|field, _| {
            selection.fields.is_empty() || is_in(&selection.fields, *field) || is_in(&more, *field)
        });
        passes && !row.is_empty() && (selection.from..selection.to).contains(time)
    });

    let cells = table
        .iter()
        .flat_map(|(time, row)| row.iter().map(|(field, value)| (*time, *field, value)));
    let mut whole = Whole::default();
    match &selection.output {
        Output::Rows { limit: 0, .. } | Output::Versions { .. } => whole.rows = table,
        Output::Rows { newest_first: true, limit } => {
            whole.rows = table.into_iter().rev().take(*limit as usize).collect()
        }
        Output::Rows { limit, .. } => {
            whole.rows = table.into_iter().take(*limit as usize).collect()
        }
        Output::Windows(grid) => cells.for_each(|(time, field, value)| {
            let one = Partial::one(time, value.clone());
            whole
                .windows
                .entry((field, grid.bounds(time).0))
                .and_modify(|all| all.merge(&one))
                .or_insert(one);
        }),
        Output::Picked(pick) => {
            let mut best: BTreeMap<(usize, i64), (i64, &Value)> = BTreeMap::new();
            for (time, field, value) in cells.filter(|cell| more.is_empty() || is_in(&more, cell.1))
            {
                let best = best.entry((field, pick.grid.bounds(time).0)).or_insert((time, value));
                let order = value_cmp(value.as_ref(), best.1.as_ref());
                if match pick.selector {
                    Selector::Min => order.is_lt(),
                    Selector::Max => order.is_gt(),
                    Selector::First => false,
                    Selector::Last => true,
                } {
                    *best = (time, value);
                }
            }
            whole.rows = best.values().map(|(time, _)| (*time, table[time].clone())).collect();
        }
    }
    whole
}

/// Evaluates a series that is stored in pieces of `step` ns.
fn answer(evaluator: &Evaluator, table: &Table, step: usize, split: bool) -> Option<SeriesAnswer> {
    let mut series = evaluator.begin(KEY.into())?;
    let mut starts: Vec<i64> = (-30..30).step_by(step).collect();
    if evaluator.reads_newest_first() {
        starts.reverse();
    }
    for start in starts {
        series.push(rows(table, start..start + step as i64, split));
    }
    series.finish()
}

/// Continues a cut answer until it is complete. Each part goes over the wire.
fn continued(mut selection: Selection, table: &Table, step: usize, bytes: usize) -> Whole {
    let mut whole = Whole::default();
    loop {
        let sent: Selection = postcard::from_bytes(&postcard::to_vec(&selection).unwrap()).unwrap();
        assert_eq!(sent, selection);

        let evaluator = Evaluator::new(sent).unwrap().cut_after(bytes);
        let Some(answer) = answer(&evaluator, table, step, true) else { return whole };
        let mut encoded = Vec::new();
        answer.encode(&mut encoded);
        assert_eq!(SeriesAnswer::decode(&encoded.into()).unwrap(), answer);

        match answer.content {
            Content::Rows(rows) => {
                add_rows(&mut whole.rows, &rows);
                if let Output::Rows { limit: limit @ 1.., .. } = &mut selection.output {
                    *limit -= rows.len() as u64;
                }
            }
            Content::Windows(fields) => {
                for field in fields {
                    for (start, partial) in field.windows {
                        let key = (field.field.0 as usize - 1, start);
                        assert_eq!(whole.windows.insert(key, partial), None, "a split window");
                    }
                }
            }
        }

        let Some(rest) = answer.rest else { return whole };
        selection.from = rest.start;
        selection.to = rest.end;
    }
}

/// The content of an answer without versions, with its digest and its rest.
fn meaning(answer: Option<SeriesAnswer>) -> Option<SeriesAnswer> {
    let mut answer = answer?;
    if let Content::Rows(rows) = &mut answer.content {
        rows.versions.fill(Version(0));
    }
    Some(answer)
}

proptest! {
    #[test]
    fn an_answer_is_that_of_a_computation_row_by_row(
        selection in selection(), table in table(), step in 1_usize..70, bytes in 1_usize..1500,
    ) {
        let is_selected = Evaluator::new(selection.clone()).unwrap().selects(KEY);
        prop_assume!(is_selected || !matches!(selection.output, Output::Versions { .. }));
        prop_assert_eq!(continued(selection.clone(), &table, step, bytes), naive(&selection, table));
    }

    #[test]
    fn owners_with_the_same_values_agree_whatever_their_blocks_and_versions(
        selection in selection(), table in table(), steps in (1_usize..70, 1_usize..70), bytes in 1_usize..1500,
    ) {
        let split = !matches!(selection.output, Output::Versions { .. });
        let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(7)).cut_after(bytes);
        let one = answer(&evaluator, &table, steps.0, split);
        prop_assert_eq!(meaning(one), meaning(answer(&evaluator, &table, steps.1, false)));
    }

    #[test]
    fn rows_in_the_middle_of_a_block_give_the_same_answer_in_place_as_copied(
        selection in selection(), numbers in vec(-3_i64..4, 60), step in 1_usize..70, bytes in 1_usize..1500,
        gaps in vec(0_i64..40, 3),
    ) {
        let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(7)).cut_after(bytes);
        let read = evaluator.fields_to_read();
        let is_read = |field: &usize| read.is_empty() || read.contains(&FIELDS[*field].0.into());
        let row = |(time, number): (i64, i64)| {
            let fields = (0..3).filter(is_read).filter(|field| time.abs() < gaps[*field]);
            (time, fields.map(|field| (field, value(field, number))).collect())
        };
        let table: Table = (-30..).zip(numbers).map(row).collect();
        let block = rows(&table, -30..30, false);
        let block = RowsRef { versions: &[], ..block.borrowed() };
        let len = block.times.len();
        let mut pieces: Vec<_> = (0..len).step_by(step).map(|at| at..len.min(at + step)).collect();
        if evaluator.reads_newest_first() {
            pieces.reverse();
        }
        let [copied, in_place] = [false, true].map(|tries_in_place| {
            let mut series = evaluator.begin(KEY.into())?;
            for piece in &pieces {
                let is_taken = tries_in_place && series.push_in_place(block.trim_columns(piece), piece.clone());
                let Selection { condition, from, to, .. } = evaluator.selection();
                let is_whole = block.times[piece.clone()].iter().all(|time| (from..to).contains(&time));
                if tries_in_place && is_whole && *condition == Condition::default() {
                    assert!(is_taken, "rows that need no change were copied");
                }
                if !is_taken {
                    series.push(block.copy(piece.clone()));
                }
            }
            series.finish()
        });
        prop_assert_eq!(in_place, copied);
    }

    #[test]
    fn equal_digests_mean_that_merged_rows_give_the_same_answer(
        selection in selection(), table in table(), time in -30_i64..30, field in 0_usize..3, number in -3_i64..4,
    ) {
        let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(7));
        // The second owner has one more write, so its rows equal the merge of both owners' rows.
        let mut merged = table.clone();
        merged.entry(time).or_default().insert(field, value(field, number));
        let [behind, ahead] = [&table, &merged].map(|table| answer(&evaluator, table, 9, false));
        if behind.as_ref().map(|answer| answer.digest) == ahead.as_ref().map(|answer| answer.digest) {
            prop_assert_eq!(behind.map(|answer| answer.content), ahead.map(|answer| answer.content));
        }
    }
}

#[test]
fn values_that_a_condition_filters_out_are_digested() {
    // Neither owner has a row that meets the condition, but their merged row does.
    let positive = |field| Condition::field(field, Comparison::Greater, 0_i64);
    let selection =
        Selection { condition: positive("f").and(positive("i")), ..Selection::default() };
    let evaluator = Evaluator::new(selection).unwrap().with_digest(Some(7));
    let [one, other] = [0, 1].map(|field| {
        answer(&evaluator, &[(5, [(field, value(field, 2))].into())].into(), 60, false).unwrap()
    });
    assert!(one.content.is_empty() && other.content.is_empty());
    assert_ne!(one.digest, other.digest);
}

#[test]
fn a_last_value_needs_only_the_newest_piece() {
    let pick = Pick { selector: Selector::Last, fields: vec!["i".into()], grid: Grid::WHOLE };
    let selection = Selection { output: Output::Picked(pick), ..Selection::default() };
    let evaluator = Evaluator::new(selection).unwrap();
    let mut series = evaluator.begin(KEY.into()).unwrap();
    series.push(rows(&[(9, [(0, value(0, 1))].into())].into(), 0..10, false));
    assert!(evaluator.reads_newest_first() && !series.is_done());
    series.push(rows(&[(5, [(1, value(1, 1))].into())].into(), 0..10, false));
    assert!(series.is_done());
}

#[test]
fn numbers_compare_across_types_and_integers_exactly() {
    let holds = |comparison: Comparison, left: Value, right: Value| {
        comparison.holds(left.as_ref(), right.as_ref())
    };
    assert!(holds(Comparison::Less, Value::Integer(1 << 60), Value::Unsigned((1 << 60) + 1)));
    assert!(holds(Comparison::Less, Value::Integer(-1), Value::Unsigned(u64::MAX)));
    assert!(holds(Comparison::Equal, Value::Integer(0), Value::Float(-0.0)));
    assert!(holds(Comparison::GreaterOrEqual, "b".into(), "a".into()));
    assert!(!holds(Comparison::NotEqual, "1".into(), Value::Integer(2)));
    assert!(!holds(Comparison::Equal, true.into(), Value::Integer(1)));
}

#[test]
fn a_condition_beyond_a_limit_is_refused() {
    let nested =
        |levels| (1..levels).fold(Condition::default(), |inner, _| Condition::Any(vec![inner]));
    let travels = |condition: &Condition| {
        postcard::from_bytes::<Condition>(&postcard::to_vec(condition).unwrap()).is_ok()
    };
    assert!(travels(&nested(MAX_DEPTH)) && Matcher::new(&nested(MAX_DEPTH)).is_ok());
    assert!(!travels(&nested(MAX_DEPTH + 1)));
    assert_eq!(Matcher::new(&nested(MAX_DEPTH + 1)).unwrap_err(), SelectionError::TooDeep);
    // Invalid encodings: no terms, a list that lacks its parts, and two conditions in a row.
    for terms in [&b"\x00"[..], b"\x01\x00\xff\xff\xff\xff\x0f", b"\x02\x00\x00\x00\x00"] {
        assert!(postcard::from_bytes::<Condition>(terms).is_err());
    }
    let patterns = Condition::Any(vec![Condition::tag_matches("host", "a"); MAX_PATTERNS + 1]);
    assert_eq!(Matcher::new(&patterns).unwrap_err(), SelectionError::TooManyPatterns);
}

#[test]
fn lists_keep_the_escapes_of_their_keys() {
    let names = |listed: Listed| {
        let mut names = Vec::new();
        listed.names(br"my\ disk,a\ b=c\,d,path=/", |name| {
            names.push(String::from_utf8_lossy(name).into_owned())
        });
        names
    };
    assert_eq!(names(Listed::Measurements), [r"my\ disk"]);
    assert_eq!(names(Listed::TagKeys), [r"my\ disk,a\ b", r"my\ disk,path"]);
    assert_eq!(names(Listed::TagValues(vec!["a b".into()])), [r"my\ disk,a\ b=c\,d"]);
}

#[test]
fn a_sparse_series_of_many_fields_is_cut_before_its_rows_outgrow_a_block() {
    let mut series = Evaluator::new(Selection::default()).unwrap().begin(KEY.into()).unwrap();
    for field in 0..1_000 {
        let mut column =
            Column::new(FieldId(field), format!("f{field}").into(), FieldType::Boolean);
        column.present.extend_with(true, 10);
        for _ in 0..10 {
            column.values.push_empty();
        }
        let times = (0..10).map(|row| i64::from(field) * 10 + row).collect();
        series.push(Rows { times, versions: vec![Version(1); 10], columns: vec![column] });
    }
    let answer = series.finish().unwrap();
    let mut bytes = Vec::new();
    answer.encode(&mut bytes);
    assert!(SeriesAnswer::decode(&bytes.into()).is_ok_and(|decoded| decoded.rest.is_some()));
}
