//! Runs the commands of operators inside another program, so that tests can type them into a
//! simulated cluster.
//!
//! Invariant: a command is parsed and run by the same code as on the command line. Only its clock
//! and network differ.

use std::pin::Pin;

use clap::Parser;
use quorate_client::Env;

use crate::{CommandLine, TopLevelCommand, db, fail::Fail, node_ctl, repair, restore, rp, status};

/// Runs a command line, whose first word is the program's name. The error is the command's message.
pub fn run(words: Vec<String>, env: Env) -> Pin<Box<dyn Future<Output = Result<(), String>>>> {
    Box::pin(async move {
        let ended =
            match CommandLine::try_parse_from(words).map_err(|error| error.to_string())?.command {
                TopLevelCommand::Db(command) => db::run(command, env).await,
                TopLevelCommand::NodeCtl(command) => node_ctl::run(command, env).await,
                TopLevelCommand::Repair(command) => repair::run(command, env).await,
                TopLevelCommand::Restore(command) => restore::run(command, env).await,
                TopLevelCommand::Rp(command) => rp::run(command, env).await,
                TopLevelCommand::Status(command) => status::run(command, env).await,
                _ => Err(Fail::usage("this command needs a process of its own")),
            };
        match ended {
            Ok(()) | Err(Fail::Closed) => Ok(()),
            Err(Fail::Told) => Err("the command has printed its error".to_owned()),
            Err(Fail::Failed(text) | Fail::Usage(text)) => Err(text.to_string()),
        }
    })
}
