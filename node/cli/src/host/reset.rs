//! `quorate reset`: deletes the node of this host, so that `init` or `join` can begin again.
//!
//! Invariants: nothing is deleted before all checks have passed and the user has agreed. Only files that Quorate has made are
//! deleted. The settings and the record go last, so the same command continues after an interruption.

use std::{
    fs,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use clap::Args;
use quorate_certs::{
    files::{CA_CERT, CA_KEY, LEAF_CERT, LEAF_KEY},
    request::REQUEST,
    revocation::CRL,
};
use quorate_node::tools::{CLUSTER_FILE, DataError, Files, Inventory, Owner, final_name};
use quorate_protocol::name::shell_word;

use super::{ADMIN, DIR_VARIABLE, Host, RECORD, service::PUBLIC_CA};
use crate::{confirm::confirm, fail::Fail, output::Output, tell};

const EXAMPLES: &str = "\
Examples:
  sudo systemctl stop quorate && sudo quorate reset
  quorate reset --dir ~/quorate                          without root and systemd

Use this after a mistaken 'quorate init', or after the node has left its cluster. The command lists what it
will delete, and asks: the node's data, certificates and settings, and a CA that this host has. Other files in
those directories stay. It refuses while the node runs, and while the node has points or hints that it has not
handed on by leaving its cluster.";

/// Delete the node of this host, to start afresh
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Reset {
    /// Directory that 'quorate init', 'join' or 'container' was given [default: those of the systemd unit]
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Also delete points and hints of which this host may have the only copy
    #[arg(long)]
    accept_loss: bool,
    /// Do not ask
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(args: &Reset) -> Result<(), Fail> {
    let (host, mut out) = (Host::at(args.dir.clone())?, Output::new());
    let _lock = host.dir.exists().then(|| host.lock_directory()).transpose()?;
    let record = host.record().ok().flatten().filter(|record| !record.name.is_empty());
    // Names such as `certs/tls.key` say nothing in a directory that has never had a node.
    if record.is_none() && !host.has_run() && !(host.is_system() && host.dir.exists()) {
        out.line(&format!("{} has no node, so there is nothing to delete.", host.dir.display()))?;
        return out.flush();
    }
    let (data, cluster_file) = (host.data(), host.cluster_file());
    let mut inventory = match Inventory::take(&data) {
        Err(DataError::Locked(_)) => return Err(host.still_runs()),
        Ok(_) if host.is_running() => return Err(host.still_runs()),
        taken => taken.map_err(Fail::failed)?,
    };
    if inventory.may_lose_writes() && !args.accept_loss {
        return Err(Fail::failed(format!(
            "{} holds {}, and its node has not left its cluster, so nothing was deleted; start the node and run 'quorate \
             node-ctl leave NAME', which hands them on, or add --accept-loss to delete them",
            data.display(),
            held(&inventory)
        )));
    }
    let mut files = std::mem::take(&mut inventory.files);
    files.append(host.files(record.is_some())?);
    // The directories may lie inside each other.
    let own = files.own.clone();
    files.others.retain(|other| *other != data && !own.iter().any(|it| it.starts_with(other)));
    for (title, paths) in [("This deletes:", &files.own), ("These stay:", &files.others)] {
        let lines = String::from_iter(paths.iter().map(|it| format!("\n  {}", it.display())));
        if !paths.is_empty() {
            out.line(&format!("{title}{lines}"))?;
        }
    }
    out.flush()?;
    warn(&host, &inventory, &files);
    if !args.yes {
        confirm("yes")?;
    }
    files.delete().map_err(|error| {
        Fail::failed(format!("cannot delete {error}; correct that, and repeat this command"))
    })?;
    // A directory stays if it has other files, or if a disk is mounted on it.
    let of_cluster = cluster_file.parent().filter(|_| host.is_system());
    for directory in [Some(&*data), of_cluster, Some(&*host.dir)].into_iter().flatten() {
        let _ = fs::remove_dir(directory);
    }
    out.line("This host has no node now. Next: 'quorate init' or 'quorate join'.")?;
    out.flush()
}

const fn held(inventory: &Inventory) -> &'static str {
    match (inventory.has_points, inventory.has_hints) {
        (true, true) => "points, and hints for other nodes",
        (true, false) => "points",
        (false, _) => "hints for other nodes",
    }
}

/// Names what cannot be had back.
fn warn(host: &Host, inventory: &Inventory, files: &Files) {
    if inventory.may_lose_writes() {
        tell(&format!("warning: this deletes {}, which may exist nowhere else", held(inventory)));
    }
    if !inventory.has_left && !host.members().is_empty() {
        tell(
            "warning: this node may still be a member of its cluster; afterwards run 'quorate node-ctl remove NAME --yes' on \
             another host, or return with 'quorate join FILE --replace'",
        );
    }
    let key = host.pki().join(CA_KEY);
    if key.exists() && files.own.iter().any(|path| key.starts_with(path)) {
        tell(&format!(
            "warning: this deletes the CA's key, {}, without which nobody can be invited to its cluster; if that cluster \
             goes on, copy {} to a safe place first",
            key.display(),
            host.pki().display()
        ));
    }
}

impl Host {
    /// The advice with which refusals end.
    pub(super) fn afresh(&self) -> String {
        let dir = format!(" --dir {}", shell_word(&self.dir.to_string_lossy()));
        let dir = if self.is_system() { "" } else { &dir };
        format!("to start this host afresh, stop its node and run 'quorate reset{dir}'")
    }

    fn still_runs(&self) -> Fail {
        let pid = self.dir.join("node.pid");
        let stop = if self.is_system() {
            "it with 'systemctl stop quorate'".to_owned()
        } else if pid.exists() {
            format!("it with 'kill $(cat {})'", shell_word(&pid.to_string_lossy()))
        } else {
            "its process or container".to_owned()
        };
        Fail::failed(format!("the node is running, so nothing was deleted; stop {stop}"))
    }

    /// Finds a node that does not hold the lock of the data directory: one that is starting, or has its data elsewhere.
    fn is_running(&self) -> bool {
        let config = self.config();
        let is_node = |line: Vec<u8>| {
            let words = Vec::from_iter(line.split(|byte| *byte == 0));
            words.contains(&&b"node"[..]) && words.contains(&config.as_os_str().as_bytes())
        };
        // Another container has the same paths, but other files under them.
        let root = |process: &Path| fs::read_link(process.join("ns/mnt")).ok();
        let mut processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let has_process = processes.any(|it| {
            fs::read(it.path().join("cmdline")).is_ok_and(is_node)
                && root(&it.path()) == root(Path::new("/proc/self"))
        });
        let is_started = || {
            let mut ask = Command::new("systemctl");
            let state = ask.args(["is-active", "quorate"]).stdin(Stdio::null()).output();
            // A node that waits for its restart is "activating".
            state.is_ok_and(|it| it.stdout.starts_with(b"activ"))
        };
        has_process || (self.is_system() && is_started())
    }

    /// The files outside the data directory. `was_set_up` says that `init`, `join` or `container` has made the directory.
    fn files(&self, was_set_up: bool) -> Result<Files, Fail> {
        let has = |path: &Path, text| fs::read_to_string(path).is_ok_and(|it| it.contains(text));
        let rule = |path: &Path| match final_name(path) {
            // A link may lead to the only copy of a CA.
            _ if path.is_symlink() => Owner::Other,
            "certs" | ADMIN => Owner::Mixed(of_holder),
            "pki" => Owner::Mixed(of_authority),
            RECORD | "node.toml" | CLUSTER_FILE => Owner::Quorate,
            "node.pid" | "node.log" => Owner::own_if(was_set_up),
            "run" => Owner::own_if(has(path, " node --config ")),
            "start" => Owner::own_if(has(path, "QUORATE_START=")),
            _ => Owner::Other,
        };
        let mut files = Files::sort(&self.dir, &rule).map_err(Fail::failed)?;
        let outside = [Some(self.cluster_file()), self.is_system().then(|| PUBLIC_CA.into())];
        for file in outside.into_iter().flatten().filter(|it| it.is_file()) {
            if !files.own.iter().any(|own| file.starts_with(own)) {
                files.own.push(file);
            }
        }
        files.own.sort_by_key(|path| (path.ends_with(RECORD), path.ends_with("node.toml")));
        Ok(files)
    }
}

/// The owner of an entry among the certificates of a node or a client.
fn of_holder(path: &Path) -> Owner {
    let own = [CA_CERT, CRL, LEAF_CERT, LEAF_KEY, REQUEST, CLUSTER_FILE];
    Owner::own_if(own.contains(&published_name(path)))
}

/// The owner of an entry in the directory of a CA, which has a directory for each certificate that it has signed.
fn of_authority(path: &Path) -> Owner {
    if path.join(LEAF_CERT).exists() && !path.is_symlink() {
        return Owner::Mixed(of_holder);
    }
    Owner::own_if([CA_CERT, CA_KEY, CRL].contains(&published_name(path)))
}

/// The name of a file, also while it is being written as `.NAME.PID-N.tmp`.
fn published_name(path: &Path) -> &str {
    let name = final_name(path);
    let draft = || Some(name.strip_prefix('.')?.strip_suffix(".tmp")?.rsplit_once('.')?.0);
    draft().unwrap_or(name)
}
