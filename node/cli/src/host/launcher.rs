//! Finds out whether the `run` of a copied directory has started this process.
//!
//! The script of 0.1.6 and earlier names the origin's files also in a copy, and replaces its shell
//! with the node. Only the launcher still knows which file it has started: a shell leaves it in
//! `_`, a parent such as cron's shell has it in its command line, and systemd has it in the unit.
//!
//! Invariants: the copy takes the origin's place only if the launcher's whole command is to start
//! its script. Any weaker sign of a copy refuses the start. A command line that those scripts
//! cannot have written is never questioned.

use std::{
    env, fs,
    os::unix::process::{CommandExt, parent_id},
    path::{Path, PathBuf},
    process::{self, Command, Stdio},
};

use quorate_protocol::name::shell_word;

use super::{
    HostDirectory,
    moved::{is_host, is_same},
    script::{self, quoted},
    unusable,
};
use crate::{fail::Fail, tell};

/// No released script has the flags in this order.
const PLAIN_START: &str = "'quorate node --certs DIR/certs --config DIR/node.toml'";

/// Becomes the node of the copy, if the copy's script has started this process with the files of
/// its origin.
pub(crate) fn follow() -> Result<(), Fail> {
    let line: Vec<_> = env::args_os().skip(1).collect();
    let Some((dir, flags)) = script::released_line(&line) else { return Ok(()) };
    let origin = HostDirectory::at(Some(dir.to_owned()))?;
    // The package's unit and a container have such a line, but no script.
    if origin.is_system() || (is_host(dir) && origin.script().is_empty()) {
        return Ok(());
    }
    let Some(copy) = started(&origin)?.filter(|host| !is_same(&host.dir, dir)) else {
        return Ok(());
    };
    // Other commands recognise a running node by its command line, so that must name the copy.
    let mut node = Command::new(env::current_exe().map_err(unusable(Path::new("this program")))?);
    node.arg("node").arg("--certs").arg(copy.certs()).arg("--config").arg(copy.config());
    Err(Fail::failed(format!("cannot start the node: {}", node.args(flags).exec())))
}

/// The directory whose script has started this process, if the launcher says so.
fn started(origin: &HostDirectory) -> Result<Option<HostDirectory>, Fail> {
    let host_of = |file: PathBuf| {
        let file = fs::canonicalize(file).ok().filter(|file| file.ends_with("run"))?;
        let host = HostDirectory::at(Some(file.parent()?.to_owned())).ok()?;
        (is_host(&host.dir) && script::is_released(&host.script(), &origin.dir)).then_some(host)
    };

    let typed = PathBuf::from(env::var_os("_").unwrap_or_default());
    if is_same(&typed, Path::new("/proc/self/exe")) {
        return Ok(None);
    }
    if let Some(host) = host_of(typed) {
        return Ok(Some(host));
    }

    let command = launcher_command().unwrap_or_default();
    let mut named: Vec<_> = script::words(&command).map(at_home).filter_map(host_of).collect();
    let is_direct = script::words(&command).map(at_home).any(|word| word == origin.config());
    if is_single(&command) && named.len() + usize::from(is_direct) == 1 {
        return Ok(named.pop());
    }

    named.extend(
        ["run".into(), HostDirectory::from_env()?.dir.join("run")].into_iter().filter_map(host_of),
    );
    let dir = origin.dir.display();
    if let Some(copy) = named.iter().find(|host| !is_same(&host.dir, &origin.dir)) {
        return Err(Fail::failed(format!(
            "{} is a copy of {dir}, and its script 'run' still names the files of {dir}, so it is \
             unclear which node is meant",
            copy.dir.display()
        ))
        .help(format!("start the copy with {PLAIN_START}, which also corrects its script")));
    }
    if is_host(&origin.dir) {
        tell(&format!("note: this is the node of {dir}; start a copy of it with {PLAIN_START}"));
    }
    Ok(None)
}

/// The command of the parent process, or of the unit if the parent is systemd, in the syntax of a
/// shell.
fn launcher_command() -> Option<String> {
    let read = |name: &str| fs::read_to_string(format!("/proc/{}/{name}", parent_id())).ok();
    if read("comm")? == "systemd\n" {
        return unit_command();
    }
    let line = read("cmdline")?;
    let arguments: Vec<_> = line.split_terminator('\0').collect();
    Some(match arguments[..] {
        [.., flags, command] if flags.starts_with('-') && flags.ends_with('c') => {
            command.to_owned()
        }
        ref words => words.iter().map(|word| shell_word(word)).collect::<Vec<_>>().join(" "),
    })
}

fn unit_command() -> Option<String> {
    let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
    let unit = groups.rsplit(['/', '\n']).find(|name| name.ends_with(".service"))?;
    let manager = if parent_id() == 1 { "--system" } else { "--user" };
    let mut ask = Command::new("systemctl");
    ask.args([manager, "show", "--property=ExecStart", "--", unit]).stdin(Stdio::null());
    let shown = String::from_utf8(ask.output().ok()?.stdout).ok()?;
    // systemd is also the parent of the processes whose own parent has ended.
    let own = shown.lines().find(|line| line.contains(&format!(" ; pid={} ; ", process::id())))?;
    let (program, rest) = own.split_once("path=")?.1.split_once(" ; argv[]=")?;
    let words = rest.split_once(" ; ignore_errors=")?.0;
    Some(words.replacen(program, &quoted(Path::new(program)), 1))
}

/// Whether a shell starts only one program for this text.
fn is_single(command: &str) -> bool {
    !command.replace(">&", ">").trim_end().contains([';', '&', '|', '\n', '(', '`'])
}

/// Expands the user's home at the start of a word, as the shell has done.
fn at_home(word: PathBuf) -> PathBuf {
    let rest = ["~", "$HOME", "${HOME}"].iter().find_map(|home| word.strip_prefix(home).ok());
    let expanded = rest.zip(env::var_os("HOME")).map(|(rest, home)| Path::new(&home).join(rest));
    expanded.unwrap_or(word)
}
