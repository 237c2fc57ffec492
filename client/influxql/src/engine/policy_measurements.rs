//! Starts a `SHOW MEASUREMENTS` that lists the measurements of each policy.
//!
//! Invariant: the statement runs within the same limits as any other list.

use std::sync::Arc;

use futures_util::StreamExt;

use super::{Context, Engine, check_visible};
use crate::{
    Command, admin::PolicyMeasurements, error::Error, result::Chunks, show, syntax::SyntaxTreeSize,
};

impl Engine {
    /// Returns the answer to `statement`. `command` is the same statement, and gives its rights and
    /// its size.
    pub(super) fn policy_measurements(
        &self,
        command: &Command,
        statement: &PolicyMeasurements,
        context: &Context,
    ) -> Result<Chunks, Error> {
        check_visible(command.needs(None), context)?;
        let mut held = self.governor.budget().hold();
        held.set(SyntaxTreeSize::of_command(command).tree)?;

        let mut statement = statement.clone();
        if let Some(condition) = &mut statement.show.condition {
            condition.gather_chains();
        }
        let statement = Arc::new(statement);

        // The statement names its databases and policies itself.
        let context = Context { database: None, policy: None, ..context.clone() };
        let source = Arc::clone(&self.source);
        let chunks = self.governor.run_repeatable(move |budget| {
            let source = Arc::clone(&source);
            show::by_policy::run(source, Arc::clone(&statement), context.clone(), budget)
        });

        // The copy stays charged to the memory budget until the answer is dropped.
        Ok(chunks.inspect(move |_| _ = held.bytes()).boxed())
    }
}
