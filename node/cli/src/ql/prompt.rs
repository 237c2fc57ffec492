//! The interactive prompt of `quorate ql`.
//!
//! Invariants: an error or Ctrl-C ends a statement and never the prompt. A line that may have a
//! password stays out of the history, which only its user can read.

use std::{fs, path::PathBuf};

use clap::ValueEnum;
use quorate_cli_hot::query::printer::Format;
use rustyline::{CompletionType, Config, error::ReadlineError, history::FileHistory};

use super::{QlSession, complete::PromptCompleter, read};
use crate::{
    confirm::{check_answer, question},
    connect::map_with,
    fail::Fail,
    table::printable,
    tell, user_directories,
};

const HELP: &str = "\
Type InfluxQL, for example:
  SHOW MEASUREMENTS
  SELECT * FROM cpu ORDER BY time DESC LIMIT 5
Other commands:
  insert [into POLICY] L  write one line of line protocol
  use DB[.POLICY]         use another database, or one policy of it
  format table|csv|json   show rows in another way
  exit                    leave, as Ctrl-D does; Ctrl-C stops a query
Tab completes a word, and Enter runs the line. A statement that destroys data asks first.";

type PromptEditor = rustyline::Editor<PromptCompleter, FileHistory>;

/// The number of lines that the history keeps.
const HISTORY_LINES: usize = 1_000;

/// Reads and runs lines until the user leaves.
pub(super) async fn run(session: &mut QlSession) -> Result<(), Fail> {
    let terminal = |error| Fail::failed(format!("cannot use the terminal: {error}"));
    let config = Config::builder().max_history_size(HISTORY_LINES).map_err(terminal)?;
    let config = config.completion_type(CompletionType::List).build();
    let mut editor = PromptEditor::with_config(config).map_err(terminal)?;

    let mut history = history_file();
    if let Some(file) = &history {
        // There is no file before the first line.
        let _ = editor.load_history(file);
    }

    tell("Type InfluxQL, or 'help'.");
    loop {
        let client = session.client.clone();
        let database = session.context.database.clone();
        editor.set_helper(Some(PromptCompleter { client, database }));
        let prompt =
            format!("{}> ", printable(session.context.database.as_deref().unwrap_or_default()));
        let line = match tokio::task::block_in_place(|| editor.readline(&prompt)) {
            Ok(line) => line,
            Err(ReadlineError::Interrupted) => continue,
            Err(ReadlineError::Eof) => return Ok(()),
            Err(error) => return Err(terminal(error)),
        };

        let lower = line.to_ascii_lowercase();
        let may_have_secret = lower.contains("password") || lower.contains("destinations");
        if !may_have_secret {
            let _ = editor.add_history_entry(line.trim());
        }
        if let Some(Err(error)) = history.as_ref().map(|file| editor.append_history(file)) {
            tell(&format!("warning: the history cannot be saved: {error}"));
            history = None;
        }

        let command = line.trim().trim_end_matches(';');
        let (word, argument) = command.split_once(char::is_whitespace).unwrap_or((command, ""));
        let done = match word.to_ascii_lowercase().as_str() {
            "" => continue,
            "exit" | "quit" => return Ok(()),
            "help" => {
                tell(HELP);
                continue;
            }
            "use" => choose_database(session, argument.trim()).await,
            "format" => choose_format(session, argument.trim()),
            _ => run_until_interrupted(session, &line, &mut editor).await,
        };
        match done {
            Err(Fail::Usage(text) | Fail::Failed(text)) => tell(&format!("quorate: {text}")),
            other => other?,
        }
    }
}

async fn run_until_interrupted(
    session: &mut QlSession,
    line: &str,
    editor: &mut PromptEditor,
) -> Result<(), Fail> {
    let statements = read(line, &session.bound)?;
    // The editor reads the answer, so that Ctrl-C and Ctrl-D mean no.
    let confirm = || {
        let answer = tokio::task::block_in_place(|| editor.readline(&question("yes")));
        check_answer(&answer.unwrap_or_default(), "yes")
    };
    tokio::select! {
        done = session.run(&statements, confirm) => done,
        Ok(()) = tokio::signal::ctrl_c() => Err(session.interruption()),
    }
}

/// Changes to `DB` or `DB.POLICY`. The name of a database that exists may itself have a dot.
pub(super) async fn choose_database(session: &mut QlSession, name: &str) -> Result<(), Fail> {
    let name = name.replace('"', "");
    let map = session.client.map();
    let (database, policy) = match name.rsplit_once('.') {
        Some((database, policy)) if map.database_named(&name).is_none() => (database, Some(policy)),
        _ => (name.as_str(), None),
    };
    map_with(&session.client, database).await?;
    session.context.database = Some(database.to_owned());
    session.context.policy = policy.map(str::to_owned);
    Ok(())
}

fn choose_format(session: &mut QlSession, name: &str) -> Result<(), Fail> {
    let format = Format::from_str(name, true);
    session.look.format = format.map_err(|_| Fail::usage("the formats are table, csv and json"))?;
    Ok(())
}

/// The file of the history, in the user's directory for state. Returns `None` if there is no such
/// directory.
fn history_file() -> Option<PathBuf> {
    let state = user_directories::state()?;
    fs::create_dir_all(&state).ok()?;
    Some(state.join("history"))
}
