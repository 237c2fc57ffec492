//! Hands the messages of a statement to the application.
//!
//! Invariant: a statement has at most one message. It is handed over no later than the end of the
//! statement's answer, and goes to the log if the application has no handler.

use std::{
    sync::Arc,
    task::{Poll, ready},
};

use futures_util::{StreamExt, stream};

use crate::{Chunks, Command, Context, Engine, Messages, WriteCounter};

/// Receives the messages of a query.
pub(super) type MessageHandler = Arc<dyn Fn(&str) + Send + Sync>;

pub(super) fn log(message: &str) {
    tracing::warn!("{message}");
}

/// Runs a statement, and calls `handler` with its message.
pub(super) fn execute(
    engine: &Engine,
    command: Command,
    context: &Context,
    handler: MessageHandler,
) -> (Chunks, WriteCounter) {
    // Clones of a query share their context, and may run at the same time.
    let context = Context { messages: Messages::default(), ..context.clone() };
    let (mut chunks, counter) = engine.execute_counted(&command, &context);
    let client = engine.cluster().ok().cloned();
    let mut handler = Some(handler);

    let answer = stream::poll_fn(move |task| {
        let next = ready!(chunks.poll_next_unpin(task));
        let message = match &next {
            // The reader may want only the first row, so do not wait for the end.
            Some(Ok(_)) => context.messages.take(),
            Some(Err(_)) => {
                handler = None;
                None
            }
            None => context.messages.take().or_else(|| command.warning(&client.as_ref()?.map())),
        };

        if let Some(message) = message
            && let Some(handler) = handler.take()
        {
            handler(&message);
        }
        Poll::Ready(next)
    });
    (answer.boxed(), counter)
}

#[cfg(test)]
mod tests {
    use std::sync::Mutex;

    use quorate_client::{Batch, Level, Point, read::Row};

    use super::*;
    use crate::{InfluxQl, Limits, Memory, source::Source};

    #[tokio::test]
    async fn a_program_gets_one_message_for_each_statement_that_has_one() {
        let mut batch = Batch::new();
        for name in ["m", "n"] {
            batch.push(&Point::builder(name).field("v", 1.0).field("id", "a").at(0).unwrap());
        }
        let memory = Memory::new("db", &["autogen"]);
        memory.write("db", "autogen", Level::Quorum, &batch).await.unwrap();
        let engine = Engine::over(Arc::new(memory), Limits::default());

        let text = "SELECT sum(v) FROM m, n GROUP BY id; SELECT v FROM m; \
                    SELECT sum(v) * last(eur FROM price) FROM m";
        let seen = Arc::new(Mutex::new(Vec::new()));
        let sink = Arc::clone(&seen);
        let query = engine
            .influxql("db", text)
            .on_message(move |message| sink.lock().unwrap().push(message.to_owned()));
        query.clone().fetch_all::<Row>().await.unwrap();
        query.fetch_optional::<Row>().await.unwrap();

        let seen = seen.lock().unwrap();
        assert_eq!(seen.len(), 3, "{seen:?}");
        assert!(seen[0].contains("id is a field") && seen[1].contains("has no value"), "{seen:?}");
        assert_eq!(seen[2], seen[0]);
    }
}
