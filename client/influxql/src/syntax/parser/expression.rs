//! Parses expressions by precedence climbing.
//!
//! Invariants: no tree higher than [`MAX_HEIGHT`] is returned, and the parser's own recursion is
//! bounded too. A chain of `AND` or `OR` is parsed in a loop and becomes one node.

use super::{ParseError, ParseResult, StatementParser};
use crate::syntax::{
    ast::{Cast, Expr, MAX_HEIGHT, Operator},
    duration,
    token::{Keyword, Symbol, TokenKind},
};

/// The maximum recursion depth of the parser. Each level of a tree may need one call for an operand
/// and one for parentheses.
const MAX_DEPTH: usize = 2 * MAX_HEIGHT;

/// How each operator is written.
pub(in crate::syntax) const OPERATORS: [(Symbol, Operator); 16] = [
    (Symbol::Plus, Operator::Add),
    (Symbol::Minus, Operator::Subtract),
    (Symbol::Times, Operator::Multiply),
    (Symbol::Divide, Operator::Divide),
    (Symbol::Modulo, Operator::Modulo),
    (Symbol::BitAnd, Operator::BitAnd),
    (Symbol::BitOr, Operator::BitOr),
    (Symbol::BitXor, Operator::BitXor),
    (Symbol::Equal, Operator::Equal),
    (Symbol::NotEqual, Operator::NotEqual),
    (Symbol::Less, Operator::Less),
    (Symbol::AtMost, Operator::AtMost),
    (Symbol::Greater, Operator::Greater),
    (Symbol::AtLeast, Operator::AtLeast),
    (Symbol::Matches, Operator::Matches),
    (Symbol::MatchesNot, Operator::MatchesNot),
];

const CASTS: [Cast; 7] = [
    Cast::Float,
    Cast::Integer,
    Cast::Unsigned,
    Cast::String,
    Cast::Boolean,
    Cast::Field,
    Cast::Tag,
];

/// How tightly an operator binds, from the loosest to the tightest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::syntax) enum PrecedenceLevel {
    Whole,
    Or,
    And,
    Comparison,
    Sum,
    Product,
    Operand,
}

impl Operator {
    pub(in crate::syntax) const fn level(self) -> PrecedenceLevel {
        match self {
            Self::Multiply | Self::Divide | Self::Modulo | Self::BitAnd => PrecedenceLevel::Product,
            Self::Add | Self::Subtract | Self::BitOr | Self::BitXor => PrecedenceLevel::Sum,
            _ => PrecedenceLevel::Comparison,
        }
    }
}

/// An expression, and how many levels it has.
pub(super) struct ExpressionTree {
    pub(super) expr: Expr,
    pub(super) height: usize,
}

impl From<Expr> for ExpressionTree {
    fn from(leaf: Expr) -> Self {
        Self { expr: leaf, height: 1 }
    }
}

impl StatementParser<'_, '_> {
    pub(super) fn expression(&mut self) -> ParseResult<Expr> {
        Ok(self.tree()?.expr)
    }

    pub(super) fn tree(&mut self) -> ParseResult<ExpressionTree> {
        self.above(PrecedenceLevel::Whole)
    }

    /// A field, a dimension or an argument: an expression, or a regular expression alone.
    pub(super) fn item(&mut self) -> ParseResult<Expr> {
        Ok(self.item_tree()?.expr)
    }

    fn item_tree(&mut self) -> ParseResult<ExpressionTree> {
        if self.is_at_regex() { self.regex_tree() } else { self.above(PrecedenceLevel::Whole) }
    }

    fn regex_tree(&mut self) -> ParseResult<ExpressionTree> {
        Ok(Expr::Regex(self.regex()?).into())
    }

    /// An expression whose operators all bind more tightly than `floor`.
    fn above(&mut self, floor: PrecedenceLevel) -> ParseResult<ExpressionTree> {
        if self.depth == MAX_DEPTH {
            return Err(self.too_deep());
        }
        self.depth += 1;
        self.has_expression = true;
        let mut tree = self.operand()?;
        loop {
            tree = match (self.next.kind, self.operator()) {
                (TokenKind::Keyword(Keyword::Or), _) if PrecedenceLevel::Or > floor => {
                    self.chain(tree, Keyword::Or, PrecedenceLevel::Or, Expr::Or)
                }
                (TokenKind::Keyword(Keyword::And), _) if PrecedenceLevel::And > floor => {
                    self.chain(tree, Keyword::And, PrecedenceLevel::And, Expr::And)
                }
                (_, Some(op)) if op.level() > floor => self.binary(tree, op),
                _ => break,
            }?;
        }
        self.depth -= 1;
        Ok(tree)
    }

    /// The operator that comes next, if one does.
    fn operator(&self) -> Option<Operator> {
        let found =
            OPERATORS.iter().find(|(symbol, _)| self.next.kind == TokenKind::Symbol(*symbol));
        found.map(|(_, op)| *op)
    }

    fn binary(&mut self, left: ExpressionTree, op: Operator) -> ParseResult<ExpressionTree> {
        self.take();
        let right = match op {
            Operator::Matches | Operator::MatchesNot => self.regex_tree(),
            _ => self.above(op.level()),
        }?;
        self.node(Expr::binary(op, left.expr, right.expr), left.height.max(right.height))
    }

    /// Parses the further operands of a chain of `AND` or `OR`, and joins them all into one node.
    fn chain(
        &mut self,
        first: ExpressionTree,
        word: Keyword,
        level: PrecedenceLevel,
        join: fn(Vec<Expr>) -> Expr,
    ) -> ParseResult<ExpressionTree> {
        let mut list = vec![first.expr];
        let mut below = first.height;
        while self.accept(word) {
            let next = self.above(level)?;
            below = below.max(next.height);
            list.push(next.expr);
        }
        list.shrink_to_fit();
        self.node(join(list), below)
    }

    /// Makes a tree of `expr`, whose highest child has `below` levels. Fails if it is too high.
    pub(super) fn node(&self, expr: Expr, below: usize) -> ParseResult<ExpressionTree> {
        if below < MAX_HEIGHT {
            Ok(ExpressionTree { expr, height: below + 1 })
        } else {
            Err(self.too_deep())
        }
    }

    fn too_deep(&self) -> ParseError {
        self.error_at_next_token(&format!(
            "the expression has more than {MAX_HEIGHT} levels of parentheses, calls and arithmetic"
        ))
    }

    fn operand(&mut self) -> ParseResult<ExpressionTree> {
        match self.next.kind {
            TokenKind::Symbol(Symbol::Open) => self.parentheses(),
            TokenKind::Symbol(Symbol::Plus) => self.signed(1),
            TokenKind::Symbol(Symbol::Minus) => self.signed(-1),
            TokenKind::Name => self.name_or_call(),
            TokenKind::Keyword(Keyword::Distinct) => self.distinct(),
            _ => self.leaf().map(ExpressionTree::from),
        }
    }

    fn parentheses(&mut self) -> ParseResult<ExpressionTree> {
        self.take();
        let tree = self.above(PrecedenceLevel::Whole)?;
        self.expect_symbol(Symbol::Close)?;
        Ok(tree)
    }

    /// Parses a sign and its operand. The sign becomes part of a literal, and multiplies anything
    /// else.
    fn signed(&mut self, sign: i8) -> ParseResult<ExpressionTree> {
        self.take();
        match self.next.kind {
            TokenKind::Integer | TokenKind::Number | TokenKind::Duration => {
                self.number(sign).map(ExpressionTree::from)
            }
            TokenKind::Name | TokenKind::Symbol(Symbol::Open) => {
                let ExpressionTree { expr, height } = self.operand()?;
                self.node(
                    Expr::binary(Operator::Multiply, Expr::Integer(sign.into()), expr),
                    height,
                )
            }
            _ => Err(self.unexpected("identifier, number, duration, (")),
        }
    }

    fn name_or_call(&mut self) -> ParseResult<ExpressionTree> {
        let name = self.name()?;
        if self.accept(Symbol::Open) {
            self.call(&name)
        } else if self.begins_case(&name)? {
            self.case()
        } else {
            self.reference(name).map(ExpressionTree::from)
        }
    }

    fn distinct(&mut self) -> ParseResult<ExpressionTree> {
        self.take();
        if self.accept(Symbol::Open) {
            return self.call("distinct");
        }
        let arguments = vec![Expr::Name { name: self.name()?, cast: None }];
        self.node(Expr::Call { name: "distinct".to_owned(), arguments }, 1)
    }

    /// Parses the arguments of a function, after the opening parenthesis.
    fn call(&mut self, name: &str) -> ParseResult<ExpressionTree> {
        let empty = self.next.kind == TokenKind::Symbol(Symbol::Close);
        let mut trees = if empty { Vec::new() } else { self.list(Self::item_tree)? };
        let name = name.to_ascii_lowercase();
        self.end_call(&name, &mut trees)?;

        let below = trees.iter().map(|tree| tree.height).max().unwrap_or(0);
        let mut arguments: Vec<_> = trees.into_iter().map(|tree| tree.expr).collect();
        arguments.shrink_to_fit();
        self.node(Expr::Call { name, arguments }, below)
    }

    /// The rest of a field's or tag's name, in which dots need no quotes, and its cast.
    pub(super) fn reference(&mut self, mut name: String) -> ParseResult<Expr> {
        while self.accept(Symbol::Dot) {
            name.push('.');
            name.push_str(&self.name()?);
        }
        let cast = self.cast(&CASTS)?;
        Ok(Expr::Name { name, cast })
    }

    /// `::` and one of these types, if it comes next.
    fn cast(&mut self, allowed: &[Cast]) -> ParseResult<Option<Cast>> {
        if !self.accept(Symbol::DoubleColon) {
            return Ok(None);
        }
        let word = match self.next.kind {
            TokenKind::Keyword(word) => word.text(),
            TokenKind::Name => &self.next.text,
            _ => "",
        };
        let Some(cast) = allowed.iter().find(|cast| cast.to_string().eq_ignore_ascii_case(word))
        else {
            let names: Vec<String> = allowed.iter().map(Cast::to_string).collect();
            return Err(self.unexpected(&names.join(", ")));
        };
        self.take();
        Ok(Some(*cast))
    }

    fn leaf(&mut self) -> ParseResult<Expr> {
        match self.next.kind {
            TokenKind::Integer | TokenKind::Number | TokenKind::Duration => self.number(1),
            TokenKind::Text => Ok(Expr::Text(self.take().text.into_owned())),
            TokenKind::Keyword(Keyword::True | Keyword::False) => {
                Ok(Expr::Boolean(self.take().kind == TokenKind::Keyword(Keyword::True)))
            }
            TokenKind::Symbol(Symbol::Times) => {
                self.take();
                Ok(Expr::Wildcard(self.cast(&[Cast::Field, Cast::Tag])?))
            }
            TokenKind::Unbound => Err(self.refuse(match self.next.text.strip_prefix('$') {
                Some("") => "empty bound parameter".to_owned(),
                Some(name) => format!("missing parameter: {name}"),
                None => self.found(),
            })),
            _ => Err(self.unexpected("identifier, string, number, bool")),
        }
    }

    /// An integer, a float or a duration, times a sign. The value of a parameter may have a sign of
    /// its own.
    pub(super) fn number(&mut self, sign: i8) -> ParseResult<Expr> {
        let text: &str = &self.next.text;
        let (sign, text) = text.strip_prefix('-').map_or((sign, text), |rest| (-sign, rest));
        let number = match self.next.kind {
            TokenKind::Integer => self.integer(sign, text)?,
            TokenKind::Duration => {
                let length =
                    duration::parse(text).map_err(|error| self.refuse(error.to_string()))?;
                let ns = i64::try_from(length.as_nanos()).unwrap_or(i64::MAX);
                Expr::Duration(i64::from(sign) * ns)
            }
            _ => {
                let value = text.parse().ok().filter(|value: &f64| value.is_finite());
                let value =
                    value.ok_or_else(|| self.error_at_next_token("unable to parse number"))?;
                Expr::Float(f64::from(sign) * value)
            }
        };
        self.take();
        Ok(number)
    }

    fn integer(&self, sign: i8, digits: &str) -> ParseResult<Expr> {
        let size: u64 =
            digits.parse().map_err(|_| self.error_at_next_token("unable to parse integer"))?;
        match i64::try_from(i128::from(sign) * i128::from(size)) {
            Ok(value) => Ok(Expr::Integer(value)),
            Err(_) if sign > 0 => Ok(Expr::Unsigned(size)),
            Err(_) => Err(self.refuse(format!("constant -{size} underflows int64"))),
        }
    }
}
