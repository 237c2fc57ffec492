//! Generated statements print as text that parses to the same statements.

use std::time::Duration;

use proptest::{collection::vec, option, prelude::*, sample::select};
use quorate_client::admin::PolicyOptions;

use super::{OPERATORS, read};
use crate::ast::*;

/// Names, short ones and odd ones. A carriage return in quotes ends a line, as in InfluxDB.
fn name() -> BoxedStrategy<String> {
    let words = select(vec!["duration", "distinct", "fill", "tz"]).prop_map(str::to_owned);
    prop_oneof!["[a-zA-Z_][a-z0-9_]{0,6}", "[ -~\nä]{1,6}", words].boxed()
}

fn pattern() -> impl Strategy<Value = Pattern> {
    select(["", "^a/b$", r"\d+\/;'", "--"].map(|text| Pattern::new(text).unwrap()).to_vec())
}

fn matcher() -> impl Strategy<Value = Matcher> {
    prop_oneof![name().prop_map(Matcher::Name), pattern().prop_map(Matcher::Regex)]
}

/// An expression without comparisons.
fn value() -> BoxedStrategy<Expr> {
    let cast = option::of(select(vec![Cast::Float, Cast::Unsigned, Cast::Field, Cast::Tag]));
    let leaf = prop_oneof![
        (name(), cast).prop_map(|(name, cast)| Expr::Name { name, cast }),
        option::of(Just(Cast::Tag)).prop_map(Expr::Wildcard),
        any::<i64>().prop_map(Expr::Integer),
        (u64::MAX / 2 + 1..).prop_map(Expr::Unsigned),
        any::<f64>().prop_filter("finite", |number| number.is_finite()).prop_map(Expr::Float),
        name().prop_map(Expr::Text),
        any::<bool>().prop_map(Expr::Boolean),
        (-i64::MAX..).prop_map(Expr::Duration),
    ];
    let tree = leaf.prop_recursive(3, 12, 2, |inner| {
        let arguments = vec(prop_oneof![inner.clone(), pattern().prop_map(Expr::Regex)], 0..3);
        let call =
            |(name, arguments): (String, _)| Expr::Call { name: name.to_lowercase(), arguments };
        prop_oneof![binary(inner, false), (name(), arguments).prop_map(call)]
    });
    tree.boxed()
}

fn binary(side: BoxedStrategy<Expr>, compares: bool) -> impl Strategy<Value = Expr> {
    let ops: Vec<_> =
        OPERATORS.iter().map(|&(_, op)| op).filter(|op| op.compares() == compares).collect();
    (select(ops), side.clone(), side, pattern()).prop_map(|(op, left, right, pattern)| {
        let matches = matches!(op, Operator::Matches | Operator::MatchesNot);
        Expr::binary(op, left, if matches { Expr::Regex(pattern) } else { right })
    })
}

fn condition() -> impl Strategy<Value = Option<Expr>> {
    option::of(value().prop_recursive(3, 8, 2, |inner| {
        let list = vec(inner.clone(), 2..4);
        prop_oneof![binary(inner, true), list.clone().prop_map(Expr::And), list.prop_map(Expr::Or)]
    }))
}

fn measurement() -> impl Strategy<Value = Measurement> {
    (option::of(name()), option::of(name()), matcher())
        .prop_map(|(database, policy, name)| Measurement { database, policy, name })
}

fn page() -> impl Strategy<Value = Page> {
    (option::of(1..9usize), 0..3usize).prop_map(|(limit, offset)| Page { limit, offset })
}

fn query(input: impl Strategy<Value = Input>) -> impl Strategy<Value = Select> {
    let field = (value(), option::of(name())).prop_map(|(expr, alias)| Field { expr, alias });
    let fill = select(vec![
        Fill::Null,
        Fill::None,
        Fill::Previous,
        Fill::Linear,
        Fill::Integer(-1),
        Fill::Float(2.0),
    ]);

    let order = option::of(select(vec![Order::Ascending, Order::Descending]));
    let zone = option::of(Just("Europe/Berlin".parse::<crate::Tz>().unwrap()));
    let lists = (vec(field, 1..3), vec(input, 1..3), vec(value(), 0..2));
    let offset = prop_oneof![
        (-13..13_i32).prop_map(CalendarOffset::Months),
        (-2..3_i64).prop_map(CalendarOffset::Duration),
    ];
    let calendar = (0..30_u32, offset).prop_map(|(months, offset)| Calendar { months, offset });

    (lists, option::of(calendar), condition(), fill, order, page(), page(), zone).prop_map(
        |((fields, from, group_by), calendar, condition, fill, order, rows, series, zone)| Select {
            ranking: None,
            fields,
            into: None,
            from,
            condition,
            group_by,
            calendar,
            fill,
            fill_lookback: (fill == Fill::Previous && order.is_none())
                .then_some(Duration::from_secs(90)),
            order,
            rows,
            series,
            zone,
            is_continuous: false,
        },
    )
}

fn selection() -> impl Strategy<Value = Statement> {
    let stored = || measurement().prop_map(Input::Measurement);
    let subquery = query(stored()).prop_map(|select| Input::Subquery(Box::new(select))).boxed();
    let target = (option::of(name()), option::of(name()), option::of(name()))
        .prop_map(|(database, policy, measurement)| Target { database, policy, measurement });
    (query(prop_oneof![stored(), subquery]), option::of(target))
        .prop_map(|(select, into)| Statement::Select(Box::new(Select { into, ..select })))
}

fn show() -> impl Strategy<Value = Statement> {
    let keys = prop_oneof![
        matcher().prop_map(|key| Keys::Among(vec![key])),
        matcher().prop_map(Keys::Except),
        vec(name().prop_map(Matcher::Name), 2..4).prop_map(Keys::Among),
    ];
    let others = select(vec![Subject::Measurements, Subject::TagKeys, Subject::Series]);
    let subject = prop_oneof![keys.prop_map(Subject::TagValues), others];
    let cardinality = option::of(select(vec![Cardinality::Estimated, Cardinality::Exact]));
    (subject, cardinality, option::of(name()), vec(measurement(), 0..2), condition(), page())
        .prop_map(|(subject, cardinality, database, from, condition, rows)| {
            let show = Show {
                subject,
                cardinality,
                database,
                from,
                condition,
                group_by: Vec::new(),
                rows,
                series: Page::default(),
            };
            Statement::Show(Box::new(show))
        })
}

fn options() -> impl Strategy<Value = PolicyOptions> {
    let duration = || {
        prop_oneof![
            (1..2_000_000u64).prop_map(Duration::from_secs),
            (1..9_000u64).prop_map(Duration::from_millis)
        ]
    };
    (duration(), option::of(duration()), 1..i32::MAX.unsigned_abs()).prop_map(
        |(retention, shard_duration, replication)| PolicyOptions {
            retention: Some(retention),
            shard_duration,
            replication: Some(replication),
        },
    )
}

fn manage() -> impl Strategy<Value = Statement> {
    let change = || {
        (name(), options(), any::<bool>()).prop_map(|(name, options, default)| PolicyChange {
            name,
            options,
            default,
        })
    };
    let action = prop_oneof![
        (option::of(name()), option::of(options())).prop_map(|(policy, options)| {
            Action::CreateDatabase { policy, options: options.unwrap_or_default() }
        }),
        Just(Action::DropDatabase),
        change().prop_map(Action::CreatePolicy),
        change().prop_map(Action::AlterPolicy),
        name().prop_map(Action::DropPolicy),
    ];
    (name(), action).prop_map(|(database, action)| Statement::Manage(Manage { database, action }))
}

fn delete() -> impl Strategy<Value = Statement> {
    let kind = select(vec![DeleteKind::Points, DeleteKind::Series]);
    let whole = name().prop_map(|name| (DeleteKind::Measurement, vec![Matcher::Name(name)], None));
    prop_oneof![(kind, vec(matcher(), 1..3), condition()), whole]
        .prop_map(|(kind, from, condition)| Statement::Delete(Delete { kind, from, condition }))
}

fn statement() -> impl Strategy<Value = Statement> {
    let policies = option::of(name()).prop_map(|database| Statement::ShowPolicies { database });
    prop_oneof![3 => selection().boxed(), 2 => show().boxed(), 2 => manage().boxed(), 1 => delete().boxed(), 1 => policies]
}

const WORDS: &str = "SELECT SELECT FROM WHERE SHOW TAG KEYS CREATE DATABASE WITH DURATION a a 'b' /c/ 1d 1 ( ) , . * - = =~ OR ;";

proptest! {
    #![proptest_config(ProptestConfig::with_cases(128))]

    #[test]
    fn a_printed_statement_is_read_as_itself(statements in vec(statement(), 0..3)) {
        let text: Vec<String> = statements.iter().map(ToString::to_string).collect();
        prop_assert_eq!(read(&text.join("; ")), Ok(statements));
    }

    #[test]
    fn every_text_is_read_or_refused(words in vec(select(WORDS.split(' ').collect::<Vec<_>>()), 0..12)) {
        let text = words.join(" ");
        match read(&text) {
            Ok(statements) => prop_assert!(statements.len() <= words.len()),
            Err(message) => prop_assert!(message.contains(" at line 1, char "), "{}: {}", text, message),
        }
    }
}
