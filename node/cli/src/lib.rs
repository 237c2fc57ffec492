//! The command `quorate`, as a library that serves only its own program and tests, and has no
//! stable API. Each subcommand has one file.
//!
//! Invariants: standard output has only results; logs and errors go to standard error. The exit
//! code is 0 if everything was done, 1 if something was rejected, dropped or failed, and 2 for
//! wrong usage.
//!
//! A release build does not optimise this crate. Work for each point, row or request belongs in
//! `quorate-cli-hot`.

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
mod listing;
mod manual;
mod memory;
mod node;
mod node_ctl;
mod other_policies;
mod platform;
mod private_output;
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
mod user_directories;
mod verify_report;
mod version;
mod write;
pub mod writers;

use std::{future::Future, process::ExitCode, sync::LazyLock};

use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use quorate_cli_hot::{
    allocator, fail, fields, legacy,
    logging::{self, tell, tell_with_help},
    output, piece, runtime, style, table, time,
};
#[doc(hidden)]
pub use quorate_cli_hot::{allocator::Allocator, fleet};
use quorate_client::Env;
use quorate_protocol::hello::MINOR;

use fail::Fail;
use host::handover::OwnershipHandover;

const NOTES: &str = "\
Begin with 'quorate dev'. 'quorate help COMMAND' explains each command.

Exit codes: 0 for success; 1 if something failed or was rejected or dropped; 2 for wrong usage.
Output to a terminal has colours, unless NO_COLOR is set.";

static VERSION: LazyLock<String> = LazyLock::new(|| {
    let zones = quorate_influxql::Tz::newest_release();
    format!("{} (protocol 1.{MINOR}, tzdata {zones})", env!("CARGO_PKG_VERSION"))
});

/// Quorate: a replicated time-series database.
#[derive(Debug, Parser)]
#[command(name = "quorate", version = VERSION.as_str(), after_help = NOTES)]
struct CommandLine {
    /// Filter for the log on standard error, for example 'info' or 'quorate_node=debug' [env:
    /// RUST_LOG]
    #[arg(long, global = true, value_name = "FILTER", display_order = 900)]
    log: Option<String>,
    #[command(subcommand)]
    command: TopLevelCommand,
}

#[derive(Debug, Subcommand)]
enum TopLevelCommand {
    Dev(dev::DevArgs),
    Demo(demo::DemoArgs),
    Init(host::init::InitArgs),
    Invite(host::invite::InviteArgs),
    Join(host::join::JoinArgs),
    Reset(host::reset::ResetArgs),
    TakeOver(host::take_over::TakeOverArgs),
    Container(host::container::ContainerArgs),
    #[command(subcommand)]
    Pods(host::pods::PodsCommand),
    #[command(subcommand)]
    Certs(certs::CertsCommand),
    Node(node::NodeArgs),
    Gateway(gateway::GatewayArgs),
    Status(status::StatusArgs),
    Usage(usage::UsageArgs),
    #[command(subcommand)]
    Db(db::DbCommand),
    #[command(subcommand)]
    Rp(rp::PolicyCommand),
    #[command(subcommand)]
    Cq(cq::CqCommand),
    Grant(grants::GrantArgs),
    Revoke(grants::RevokeGrantArgs),
    Grants(grants::ListGrantsArgs),
    #[command(subcommand)]
    Token(token::TokenCommand),
    Schema(schema::SchemaArgs),
    Write(Box<write::WriteArgs>),
    Query(query::QueryArgs),
    Ql(ql::QlArgs),
    Series(series::SeriesArgs),
    Export(export::ExportDatabaseArgs),
    Backup(backup::BackupArgs),
    Restore(restore::RestoreArgs),
    #[command(subcommand)]
    Import(import::ImportCommand),
    Rewrite(delete::RewriteArgs),
    Delete(delete::DeleteArgs),
    DropField(delete::DropFieldArgs),
    DropMeasurement(delete::DropMeasurementArgs),
    Deletions(delete::ListDeletionsArgs),
    #[command(subcommand)]
    Hints(hints::HintsCommand),
    #[command(subcommand)]
    NodeCtl(node_ctl::NodeCtlCommand),
    #[command(subcommand)]
    Shard(shard::ShardCommand),
    Repair(repair::RepairArgs),
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    Completions(manual::CompletionsArgs),
    Man(manual::ManPageArgs),
    /// Print the version
    Version,
}

/// Parses a command line. `backup list` is no alias of `backup ls`, because it backs up into a
/// directory named `list`. It means `ls` only where that reading fails, as in `backup list DIR`.
fn parse_line(line: &[std::ffi::OsString]) -> Result<clap::ArgMatches, clap::Error> {
    let parse = |line| help::grouped(CommandLine::command()).try_get_matches_from(line);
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
    let parsed =
        matches.and_then(|matches| Ok((CommandLine::from_arg_matches(&matches)?, matches)));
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
        TopLevelCommand::Node(_) | TopLevelCommand::Gateway(_) => {
            "info,openraft=off,quorate_client::write::report=warn"
        }
        TopLevelCommand::Dev(_) => "warn,quorate::audit=info",
        _ => "error",
    };
    if matches!(
        cli.command,
        TopLevelCommand::Node(_) | TopLevelCommand::Gateway(_) | TopLevelCommand::Dev(_)
    ) {
        logging::start_queue();
    }

    // A node's files belong to the user who runs it.
    let runs_node = matches!(cli.command, TopLevelCommand::Container(_) | TopLevelCommand::Node(_));
    let handover = if runs_node { None } else { OwnershipHandover::prepare(&matches) };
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

fn run(command: TopLevelCommand) -> Result<(), Fail> {
    let env = Env::system();
    match command {
        TopLevelCommand::Bench(command) => bench::run(&command, &env),
        TopLevelCommand::Certs(command) => certs::run(&command, &env),
        TopLevelCommand::Completions(command) => {
            manual::completions(&command, CommandLine::command())
        }
        TopLevelCommand::Man(command) => manual::man(&command, CommandLine::command()),
        TopLevelCommand::Version => version::run(&CommandLine::command()),
        TopLevelCommand::Dev(command) => block_on(dev::run(command, env)),
        TopLevelCommand::Demo(command) => block_on(demo::run(command, env)),
        TopLevelCommand::Init(command) => block_on(host::init::run(command, env)),
        TopLevelCommand::Invite(command) => block_on(host::invite::run(command, env)),
        TopLevelCommand::Join(command) => block_on(host::join::run(command, env)),
        TopLevelCommand::Reset(command) => host::reset::run(&command),
        TopLevelCommand::TakeOver(command) => host::take_over::run(&command),
        TopLevelCommand::Container(command) => block_on(host::container::run(command, env)),
        TopLevelCommand::Pods(command) => block_on(host::pods::run(command, env)),
        TopLevelCommand::Node(command) => block_on(node::run(command)),
        TopLevelCommand::Gateway(command) => block_on(gateway::run(command, env)),
        TopLevelCommand::Status(command) => block_on(status::run(command, env)),
        TopLevelCommand::Usage(command) => block_on(usage::run(command, env)),
        TopLevelCommand::Db(command) => block_on(db::run(command, env)),
        TopLevelCommand::Rp(command) => block_on(rp::run(command, env)),
        TopLevelCommand::Cq(command) => block_on(cq::run(command, env)),
        TopLevelCommand::Grant(command) => block_on(grants::grant(command, env)),
        TopLevelCommand::Revoke(command) => block_on(grants::revoke(command, env)),
        TopLevelCommand::Grants(command) => block_on(grants::list(command, env)),
        TopLevelCommand::Token(command) => block_on(token::run(command, env)),
        TopLevelCommand::Schema(command) => block_on(schema::run(command, env)),
        TopLevelCommand::Write(command) => block_on(write::run(*command, env)),
        TopLevelCommand::Query(command) => block_on(query::run(command, env)),
        TopLevelCommand::Ql(command) => block_on(ql::run(command, env)),
        TopLevelCommand::Series(command) => block_on(series::run(command, env)),
        TopLevelCommand::Export(command) => block_on(export::run(command, env)),
        TopLevelCommand::Rewrite(command) => block_on(delete::rewrite(command, env)),
        TopLevelCommand::Delete(command) => block_on(delete::run(command, env)),
        TopLevelCommand::DropField(command) => block_on(delete::drop_field(command, env)),
        TopLevelCommand::DropMeasurement(command) => {
            block_on(delete::drop_measurement(command, env))
        }
        TopLevelCommand::Deletions(command) => block_on(delete::list(command, env)),
        TopLevelCommand::Import(command) => block_on(import::run(command, env)),
        TopLevelCommand::Backup(command) => {
            backup::lower_priority();
            block_on(backup::run(command, env))
        }
        TopLevelCommand::Restore(command) => block_on(restore::run(command, env)),
        TopLevelCommand::Hints(command) => block_on(hints::run(command, env)),
        TopLevelCommand::NodeCtl(command) => block_on(node_ctl::run(command, env)),
        TopLevelCommand::Repair(command) => block_on(repair::run(command, env)),
        TopLevelCommand::Shard(command) => block_on(shard::run(command, env)),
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
        CommandLine::command().debug_assert();
    }

    #[test]
    fn list_is_accepted_wherever_ls_is() {
        let mut commands = vec![CommandLine::command()];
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

        let cli = CommandLine::try_parse_from(["quorate", "db", "list"]).unwrap();
        assert!(matches!(cli.command, TopLevelCommand::Db(db::DbCommand::Ls { .. })));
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
        assert!(check(&CommandLine::command()) >= 7);
    }
}
