//! Estimates the memory that parsed statements use.
//!
//! Invariant: a size includes the allocator's overhead for each allocation.

use super::admin::{Admin, Command};
use super::ast::{
    Expr, Field, Input, Keys, Matcher, Measurement, Select, Show, Statement, Subject,
};

/// The memory of a tree.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SyntaxTreeSize {
    /// The bytes that each clone allocates again.
    pub(crate) tree: usize,
    /// The bytes of regular expressions, which clones share.
    pub(crate) patterns: usize,
    /// How many values the regular expressions list.
    pub(crate) values: usize,
}

/// Returns the memory of an allocation of `bytes`, including the allocator's overhead.
pub(crate) const fn block(bytes: usize) -> usize {
    bytes.next_multiple_of(16) + 16
}

impl SyntaxTreeSize {
    pub(crate) fn of(statement: &Statement) -> Self {
        // This covers the statement itself, and the box of a `SHOW`.
        let mut size = Self { tree: size_of::<Statement>() + size_of::<Show>(), ..Self::default() };
        match statement {
            Statement::Select(select) => size.select(select),
            Statement::Show(show) => size.show(show),
            Statement::Delete(delete) => {
                size.list(&delete.from, Self::matcher);
                if let Some(condition) = &delete.condition {
                    size.expr(condition);
                }
            }
            Statement::Manage(_) => size.tree += statement.to_string().len(),
            Statement::ShowPolicies { database } => size.texts([database]),
            Statement::ShowDatabases | Statement::ShowUsers | Statement::Unsupported(_) => {}
        }
        size
    }

    pub(crate) fn of_command(command: &Command) -> Self {
        let mut size = Self { tree: size_of::<Command>(), ..Self::default() };
        match command {
            Command::Statement(statement) => return Self::of(statement),
            Command::Admin(Admin::CreateQuery(query)) => size.select(&query.select),
            Command::Explain(explain) => size.select(&explain.select),
            Command::PolicyMeasurements(statement) => {
                size.tree += block(size_of::<Show>());
                size.texts([&statement.database, &statement.policy]);
                size.show(&statement.show);
            }
            Command::Admin(other) => size.tree += other.to_string().len(),
        }
        size
    }

    pub(crate) fn of_select(select: &Select) -> Self {
        let mut size = Self::default();
        size.select(select);
        size
    }

    pub(crate) fn of_expr(expr: &Expr) -> Self {
        let mut size = Self { tree: size_of::<Expr>(), ..Self::default() };
        size.expr(expr);
        size
    }

    fn select(&mut self, select: &Select) {
        self.tree += block(size_of::<Select>());
        self.list(&select.fields, |size, Field { expr, alias }| {
            size.expr(expr);
            size.texts([alias]);
        });
        self.list(&select.from, |size, input| match input {
            Input::Measurement(measurement) => size.measurement(measurement),
            Input::Subquery(inner) => size.select(inner),
        });
        if let Some(target) = &select.into {
            self.texts([&target.database, &target.policy, &target.measurement]);
        }
        if let Some(condition) = &select.condition {
            self.expr(condition);
        }
        self.list(&select.group_by, Self::expr);
        if let Some(ranking) = &select.ranking {
            self.tree += block(size_of_val(&**ranking));
            self.expr(&ranking.key);
        }
    }

    fn show(&mut self, show: &Show) {
        match &show.subject {
            Subject::TagValues(Keys::Among(keys)) => self.list(keys, Self::matcher),
            Subject::TagValues(Keys::Except(key)) => self.matcher(key),
            _ => {}
        }
        self.texts([&show.database]);
        self.list(&show.from, Self::measurement);
        if let Some(condition) = &show.condition {
            self.expr(condition);
        }
        self.list(&show.group_by, Self::expr);
    }

    fn measurement(&mut self, Measurement { database, policy, name }: &Measurement) {
        self.texts([database, policy]);
        self.matcher(name);
    }

    fn matcher(&mut self, matcher: &Matcher) {
        match matcher {
            Matcher::Name(name) => self.tree += block(name.len()),
            Matcher::Regex(pattern) => self.patterns += pattern.bytes(),
        }
    }

    fn expr(&mut self, expr: &Expr) {
        match expr {
            Expr::Name { name: text, .. } | Expr::Text(text) => self.tree += block(text.len()),
            Expr::Regex(pattern) => {
                self.patterns += pattern.bytes();
                self.values += pattern.list().map_or(0, |list| list.len());
            }
            Expr::Call { name, arguments } => {
                self.tree += block(name.len());
                self.list(arguments, Self::expr);
            }
            Expr::Case(branches) => {
                self.tree += block(size_of_val(&branches[..]));
                expr.children().for_each(|part| self.expr(part));
            }
            Expr::Clauses(clauses) => {
                self.tree += block(size_of_val(&**clauses));
                self.texts([&clauses.measurement]);
                self.list(&clauses.ignored, |size, tag| size.tree += block(tag.len()));
                expr.children().for_each(|condition| self.expr(condition));
            }
            Expr::And(parts) | Expr::Or(parts) => self.list(parts, Self::expr),
            Expr::Binary { left, right, .. } => {
                self.tree += 2 * block(size_of::<Expr>());
                self.expr(left);
                self.expr(right);
            }
            _ => {}
        }
    }

    fn list<T>(&mut self, items: &[T], each: impl Fn(&mut Self, &T)) {
        self.tree += block(size_of_val(items));
        for item in items {
            each(self, item);
        }
    }

    fn texts<const N: usize>(&mut self, texts: [&Option<String>; N]) {
        self.tree += texts.into_iter().flatten().map(|text| block(text.len())).sum::<usize>();
    }
}
