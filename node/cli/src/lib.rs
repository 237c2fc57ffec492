//! The command `quorate`: one file for each subcommand.
//!
//! Invariants: standard output has only results; logs and errors go to standard error. The exit
//! code is 0 if everything was done, 1 if something was rejected, dropped or failed, and 2 for
//! wrong usage.
//!
//! A release build does not optimise this crate. Work for each point, row or request belongs in
//! `quorate-cli-base`.

mod backup;
mod bench;
mod certs;
mod children;
mod confirm;
mod connect;
mod cq;
mod db;
mod delete;
mod deletion;
mod demo;
mod dev;
mod export;
mod files;
mod gateway;
mod grants;
mod help;
mod hints;
mod hints_import;
mod host;
mod http;
mod import;
#[doc(hidden)]
pub mod in_process;
mod manual;
mod memory;
mod node;
mod node_ctl;
mod other_policies;
mod platform;
mod progress;
mod ql;
mod query;
mod repair;
mod restore;
mod rp;
mod schema;
mod secret;
mod series;
mod serving;
mod shard;
mod signals;
mod status;
mod stop;
mod token;
mod usage;
mod verify_report;
mod version;
mod write;
pub mod writers;

use std::{future::Future, process::ExitCode, sync::LazyLock};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_cli_base::{
    allocator, fail, fields, legacy,
    logging::{self, tell, tell_with_help},
    output, piece, runtime, style, table, time,
};
#[doc(hidden)]
pub use quorate_cli_base::{allocator::Allocator, fleet};
use quorate_client::Env;
use quorate_protocol::hello::MINOR;

use fail::Fail;
use host::handover::Handover;

const NOTES: &str = "\
Begin with 'quorate dev'. 'quorate help COMMAND' explains each command.

Exit codes: 0 for success; 1 if something failed or was rejected or dropped; 2 for wrong usage.
Output to a terminal has colours, unless NO_COLOR is set.";

static VERSION: LazyLock<String> =
    LazyLock::new(|| format!("{} (protocol 1.{MINOR})", env!("CARGO_PKG_VERSION")));

/// Quorate: a replicated time-series database.
#[derive(Debug, Parser)]
#[command(name = "quorate", version = VERSION.as_str(), after_help = NOTES)]
struct Cli {
    /// Filter for the log on standard error, for example 'info' or 'quorate_node=debug' [env:
    /// RUST_LOG]
    #[arg(long, global = true, value_name = "FILTER", display_order = 900)]
    log: Option<String>,
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    Dev(dev::Dev),
    Demo(demo::Demo),
    Init(host::init::Init),
    Invite(host::invite::Invite),
    Join(host::join::Join),
    Reset(host::reset::Reset),
    TakeOver(host::take_over::TakeOver),
    Container(host::container::Container),
    #[command(subcommand)]
    Pods(host::pods::Pods),
    #[command(subcommand)]
    Certs(certs::Certs),
    Node(node::NodeArgs),
    Gateway(gateway::GatewayArgs),
    Status(status::Status),
    Usage(usage::Usage),
    #[command(subcommand)]
    Db(db::Db),
    #[command(subcommand)]
    Rp(rp::Rp),
    #[command(subcommand)]
    Cq(cq::Cq),
    Grant(grants::Grant),
    Revoke(grants::Revoke),
    Grants(grants::Grants),
    #[command(subcommand)]
    Token(token::Token),
    Schema(schema::Schema),
    Write(Box<write::Write>),
    Query(query::QueryArgs),
    Ql(ql::Ql),
    Series(series::SeriesArgs),
    Export(export::Export),
    Backup(backup::Backup),
    Restore(restore::RestoreArgs),
    #[command(subcommand)]
    Import(import::Import),
    Rewrite(delete::Rewrite),
    Delete(delete::Delete),
    DropField(delete::DropField),
    DropMeasurement(delete::DropMeasurement),
    Deletions(delete::Deletions),
    #[command(subcommand)]
    Hints(hints::Hints),
    #[command(subcommand)]
    NodeCtl(node_ctl::NodeCtl),
    #[command(subcommand)]
    Shard(shard::Shard),
    Repair(repair::RepairArgs),
    #[command(subcommand)]
    Bench(bench::Bench),
    Completions(manual::Completions),
    Man(manual::Man),
    /// Print the version
    Version,
}

/// Parses a command line. `backup list` is no alias of `backup ls`, because it backs up into a
/// directory named `list`. It means `ls` only where that reading fails, as in `backup list DIR`.
fn parse_line(line: &[std::ffi::OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let parse = |line| help::grouped(Cli::command()).try_get_matches_from(line);
    let error = match parse(line) {
        Ok(matches) => return Ok(matches),
        Err(error) => error,
    };

    let Some(at) = line.windows(2).position(|words| words == ["backup", "list"]) else {
        return Err(error);
    };
    let mut with_ls = line.to_vec();
    with_ls[at + 1] = "ls".into();
    parse(&with_ls).map_err(|_| error)
}

/// Runs the command line of this process.
pub fn main() -> ExitCode {
    allocator::prepare();
    let line = match host::container::command_line() {
        Ok(line) => line,
        Err(fail) => return exit_code(Err(fail)),
    };

    let matches = parse_line(&line);
    let parsed = matches.and_then(|matches| Ok((Cli::from_arg_matches(&matches)?, matches)));
    let (cli, matches) = match parsed {
        Ok(parsed) => parsed,
        Err(error) => {
            let error = query::influxql::add_tip(error, &line);
            let error = node_ctl::tip::add_tip(error, &line);
            let error = help::wrapped(error);
            if !(error.use_stderr() && logging::tell_journald(&error.render().to_string())) {
                // Help goes to standard output and is not an error, even if standard output is
                // closed.
                let _ = error.print();
            }
            return ExitCode::from(if error.use_stderr() { 2 } else { 0 });
        }
    };

    let default = match cli.command {
        // The log would format the span of every write, although a write logs nothing at this
        // level.
        Command::Node(_) | Command::Gateway(_) => {
            "info,openraft=off,quorate_client::write::report=warn"
        }
        Command::Dev(_) => "warn,quorate::audit=info",
        _ => "error",
    };
    if matches!(cli.command, Command::Node(_) | Command::Gateway(_) | Command::Dev(_)) {
        logging::start_queue();
    }

    // A node's files belong to the user who runs it.
    let runs_node = matches!(cli.command, Command::Container(_) | Command::Node(_));
    let handover = if runs_node { None } else { Handover::prepare(&matches) };
    let ended = logging::start(cli.log.as_deref(), default).and_then(|()| run(cli.command));
    if let Some(handover) = handover {
        handover.finish();
    }

    let code = exit_code(ended);
    logging::finish();
    code
}

/// Prints the failure, if there is one.
fn exit_code(ended: Result<(), Fail>) -> ExitCode {
    let (code, text) = match ended {
        Ok(()) | Err(Fail::Closed) => return ExitCode::SUCCESS,
        Err(Fail::Told) => return ExitCode::FAILURE,
        Err(Fail::Failed(text)) => (1, text),
        Err(Fail::Usage(text)) => (2, text),
    };
    tell(&format!("quorate: {text}"));
    ExitCode::from(code)
}

fn run(command: Command) -> Result<(), Fail> {
    let env = Env::system();
    match command {
        Command::Bench(command) => bench::run(&command, &env),
        Command::Certs(command) => certs::run(&command, &env),
        Command::Completions(command) => manual::completions(&command, Cli::command()),
        Command::Man(command) => manual::man(&command, Cli::command()),
        Command::Version => version::run(&Cli::command()),
        Command::Dev(command) => block_on(dev::run(command, env)),
        Command::Demo(command) => block_on(demo::run(command, env)),
        Command::Init(command) => block_on(host::init::run(command, env)),
        Command::Invite(command) => block_on(host::invite::run(command, env)),
        Command::Join(command) => block_on(host::join::run(command, env)),
        Command::Reset(command) => host::reset::run(&command),
        Command::TakeOver(command) => host::take_over::run(&command),
        Command::Container(command) => block_on(host::container::run(command, env)),
        Command::Pods(command) => block_on(host::pods::run(command, env)),
        Command::Node(command) => block_on(node::run(command)),
        Command::Gateway(command) => block_on(gateway::run(command, env)),
        Command::Status(command) => block_on(status::run(command, env)),
        Command::Usage(command) => block_on(usage::run(command, env)),
        Command::Db(command) => block_on(db::run(command, env)),
        Command::Rp(command) => block_on(rp::run(command, env)),
        Command::Cq(command) => block_on(cq::run(command, env)),
        Command::Grant(command) => block_on(grants::grant(command, env)),
        Command::Revoke(command) => block_on(grants::revoke(command, env)),
        Command::Grants(command) => block_on(grants::list(command, env)),
        Command::Token(command) => block_on(token::run(command, env)),
        Command::Schema(command) => block_on(schema::run(command, env)),
        Command::Write(command) => block_on(write::run(*command, env)),
        Command::Query(command) => block_on(query::run(command, env)),
        Command::Ql(command) => block_on(ql::run(command, env)),
        Command::Series(command) => block_on(series::run(command, env)),
        Command::Export(command) => block_on(export::run(command, env)),
        Command::Rewrite(command) => block_on(delete::rewrite(command, env)),
        Command::Delete(command) => block_on(delete::run(command, env)),
        Command::DropField(command) => block_on(delete::drop_field(command, env)),
        Command::DropMeasurement(command) => block_on(delete::drop_measurement(command, env)),
        Command::Deletions(command) => block_on(delete::list(command, env)),
        Command::Import(command) => block_on(import::run(command, env)),
        Command::Backup(command) => {
            backup::lower_priority();
            block_on(backup::run(command, env))
        }
        Command::Restore(command) => block_on(restore::run(command, env)),
        Command::Hints(command) => block_on(hints::run(command, env)),
        Command::NodeCtl(command) => block_on(node_ctl::run(command, env)),
        Command::Repair(command) => block_on(repair::run(command, env)),
        Command::Shard(command) => block_on(shard::run(command, env)),
    }
}

fn block_on(command: impl Future<Output = Result<(), Fail>>) -> Result<(), Fail> {
    runtime::run(Box::pin(command))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn list_is_accepted_wherever_ls_is() {
        let mut commands = vec![Cli::command()];
        let mut checked = 0;
        while let Some(command) = commands.pop() {
            if command.find_subcommand("ls").is_some() && command.get_name() != "backup" {
                let found = command.find_subcommand("list").map(clap::Command::get_name);
                assert_eq!(found, Some("ls"), "{}", command.get_name());
                checked += 1;
            }
            commands.extend(command.get_subcommands().cloned());
        }
        assert!(checked >= 7, "only {checked} commands have 'ls'");

        let cli = Cli::try_parse_from(["quorate", "db", "list"]).unwrap();
        assert!(matches!(cli.command, Command::Db(db::Db::Ls(_))));
    }

    #[test]
    fn backup_list_lists_only_if_a_directory_follows() {
        let subcommand = |line: &str| {
            let words: Vec<_> = line.split(' ').map(Into::into).collect();
            let matches = parse_line(&words).unwrap();
            matches.subcommand_matches("backup").unwrap().subcommand_name().map(str::to_owned)
        };

        assert_eq!(subcommand("quorate backup list /backup").as_deref(), Some("ls"));
        assert_eq!(subcommand("quorate backup list --connect 127.0.0.1:1 --certs pki"), None);
    }

    #[test]
    fn every_timeout_of_every_command_takes_a_duration() {
        use clap::Command;
        fn check(command: &Command) -> usize {
            let timeouts = command.get_arguments().filter(|arg| arg.get_long() == Some("timeout"));
            let own = timeouts.inspect(|arg| {
                let parser = arg.get_value_parser().clone();
                let alone = Command::new("c").arg(clap::Arg::new("value").value_parser(parser));
                assert!(alone.try_get_matches_from(["c", "5m"]).is_ok(), "{}", command.get_name());
            });
            own.count() + command.get_subcommands().map(check).sum::<usize>()
        }
        assert!(check(&Cli::command()) >= 7);
    }
}
