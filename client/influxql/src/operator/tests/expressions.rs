//! Arithmetic, comparisons and mathematical functions.

use quorate_protocol::{point::Value, schema::FieldType};

use super::{frame, full, sparse, texts};
use crate::{
    ast::Operator::{self, *},
    column::Column,
    operator::{ColumnExpression, MathFunction, expression::TypeError},
};

fn binary(operator: Operator) -> ColumnExpression {
    ColumnExpression::Binary(
        operator,
        Box::new(ColumnExpression::Column(0)),
        Box::new(ColumnExpression::Column(1)),
    )
}

/// Evaluates an expression, and checks that the result has the type that was announced.
fn evaluated(expression: &ColumnExpression, columns: &[Column]) -> Column {
    let kinds: Vec<_> = columns.iter().map(|column| Some(column.kind())).collect();
    let result = expression.evaluate(&frame(&vec![0; columns[0].len()], columns)).unwrap();
    assert_eq!(expression.kind(&kinds), Ok(Some(result.kind())));
    result
}

#[test]
fn arithmetic_has_the_types_of_influxdb_and_never_panics() {
    let min = i64::MIN;
    let max = i64::MAX;
    for (left, operator, right, expected) in [
        (full(&[3_i64, 1]), Divide, full(&[2_i64, 0]), full(&[1.5, 0.0])),
        (full(&[3_u64, 1]), Divide, full(&[2_u64, 0]), full(&[1_u64, 0])),
        (full(&[-7, 1, min]), Modulo, full(&[4_i64, 0, -1]), full(&[-3_i64, 0, 0])),
        (full(&[7.5, 1.0]), Modulo, full(&[2_i64, 0]), sparse(&[Some(1.5), None])),
        (full(&[max - 2, max]), Add, full(&[1_i64, min]), full(&[max - 1, -1])),
        (sparse(&[None, Some(7_u64)]), Subtract, full(&[5_u64, 5]), sparse(&[None, Some(2_u64)])),
        (full(&[f64::MAX, 2.0]), Multiply, full(&[2_u64, 2]), sparse(&[None, Some(4.0)])),
        (sparse(&[None, Some(6_i64)]), BitXor, full(&[1_i64, 3]), sparse(&[None, Some(5_i64)])),
        (full(&[true, true]), BitAnd, full(&[true, false]), full(&[true, false])),
    ] {
        assert_eq!(evaluated(&binary(operator), &[left, right]), expected, "{operator:?}");
    }
}

#[test]
fn a_comparison_is_exact_and_false_for_null_and_for_other_types() {
    for (left, operator, right, expected) in [
        (full(&[-1, i64::MAX]), Less, full(&[u64::MAX, 1]), [true, false]),
        (full(&[(1_i64 << 53) + 1, 2]), Greater, full(&[1_i64 << 53, 2]), [true, false]),
        (sparse(&[None, Some(1.5)]), NotEqual, full(&[1_i64, 1]), [false, true]),
        (texts(&["1", "a"]), NotEqual, full(&[1.0, 1.0]), [false, false]),
    ] {
        assert_eq!(evaluated(&binary(operator), &[left, right]), full(&expected), "{operator:?}");
    }
}

#[test]
fn null_is_false_in_lists_and_patterns() {
    let columns = [sparse(&[None, Some(true), Some(true)]), texts(&["a", "b"]).take(&[1, 0, 2])];
    let input = Box::new(ColumnExpression::Column(1));
    let regex = crate::Pattern::new("a").unwrap();
    let parts = vec![
        ColumnExpression::Column(0),
        ColumnExpression::Matches { input, regex, negated: true, reads_digits: false },
    ];
    assert_eq!(evaluated(&ColumnExpression::All(parts.clone()), &columns), full(&[false; 3]));
    assert_eq!(evaluated(&ColumnExpression::Any(parts), &columns), full(&[true; 3]));
}

#[test]
fn mathematical_functions_keep_integers_where_they_can() {
    for (name, columns, expected) in [
        ("abs", vec![full(&[-3, i64::MAX])], full(&[3, i64::MAX])),
        ("round", vec![full(&[-2.5, 0.4])], full(&[-3.0, 0.0])),
        ("sqrt", vec![full(&[-1_i64, 9])], sparse(&[None, Some(3.0)])),
        ("pow", vec![full(&[2_i64, 0]), full(&[3_i64, -1])], sparse(&[Some(8.0), None])),
    ] {
        let math = MathFunction::named(name).unwrap();
        let call = ColumnExpression::Math(
            math,
            (0..math.arguments()).map(ColumnExpression::Column).collect(),
        );
        assert_eq!(evaluated(&call, &columns), expected, "{name}");
    }
}

#[test]
fn types_that_do_not_fit_are_named() {
    use FieldType::{Float, Integer, Unsigned};
    let error = binary(BitAnd).kind(&[Some(Float), Some(Integer)]).unwrap_err();
    assert_eq!(error.to_string(), "the operator & does not take float and integer");
    assert_eq!(binary(Add).kind(&[Some(Integer), Some(Unsigned)]), Err(TypeError::Signs(Add)));
    let one = Box::new(ColumnExpression::Literal(Value::Integer(1)));
    let next = ColumnExpression::Binary(Add, Box::new(ColumnExpression::Column(0)), one);
    assert_eq!(evaluated(&next, &[full(&[u64::MAX - 1])]), full(&[u64::MAX]));
    assert_eq!(next.kind(&[None]), Ok(None));
}
