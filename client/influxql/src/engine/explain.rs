//! Starts an `EXPLAIN` statement.
//!
//! Invariant: `EXPLAIN` needs the rights of its `SELECT`, sees the same databases, and runs within
//! the same limits. It ignores `INTO`, so it never writes.

use std::sync::Arc;

use futures_util::{StreamExt, stream};

use super::{Context, Engine, check_visible};
use crate::{
    Command, admin::Explain, ast::Select, error::Error, execute, result::Chunks,
    syntax::SyntaxTreeSize,
};

impl Engine {
    /// Returns the answer to an `EXPLAIN`. `command` is the same statement as `explain`, and gives
    /// its rights and its size.
    pub(super) fn explain(
        &self,
        command: &Command,
        explain: &Explain,
        context: &Context,
    ) -> Result<Chunks, Error> {
        check_visible(command.needs(context.database.as_deref()), context)?;
        let mut held = self.governor.budget().hold();
        let names = [&context.database, &context.policy].into_iter().flatten().map(String::len);
        held.set(SyntaxTreeSize::of_command(command).tree + 3 * names.sum::<usize>())?;
        let mut select = Select { into: None, ..Select::clone(&explain.select) };
        select.gather_chains();
        let explain = Arc::new(Explain { select: Arc::new(select), analyze: explain.analyze });
        let source = Arc::clone(&self.source);
        let context = context.clone();
        let chunks = self.governor.run_repeatable(move |budget| {
            let source = Arc::clone(&source);
            let explain = Arc::clone(&explain);
            stream::once(execute::explain(source, explain, context.clone(), budget))
        });
        // The copy stays charged to the memory budget until the answer is dropped.
        Ok(chunks.inspect(move |_| _ = held.bytes()).boxed())
    }
}
