//! `quorate reset`: deletes the node of this host, so that `init` or `join` can begin again.
//!
//! Invariants: nothing is deleted before all checks have passed and the user has agreed. Only files
//! that Quorate has made are deleted. The signs that the node has run go before the last files of
//! its data, and the settings and the record after them, so the same command continues after an
//! interruption. Beside InfluxDB's files, a mark stays that keeps a container from importing them.

use std::{
    fs,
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
use quorate_protocol::{name::shell_word, shell};

use super::{
    ADMIN, DIALLED_BY_FILE, DIR_VARIABLE, HostDirectory, HostRecord, IMPORT_STATE, RECORD_FILE,
    container::{LAST_START, first_import, opened_by_file::OPENED_BY_FILE},
    service::PUBLIC_CA,
};
use crate::{
    confirm::confirm,
    fail::Fail,
    memory::MemoryAllowance,
    node::{directories::has_identity, settings},
    output::Output,
    tell, tell_with_help,
};

const EXAMPLES: &str = "\
Examples:
  sudo systemctl stop quorate && sudo quorate reset
  quorate reset --dir ~/quorate                          without root and systemd

Use this after a mistaken 'quorate init', or after the node has left its cluster. The command lists what it
will delete, and asks: the node's data, certificates and settings, and a CA that this host has. Other files in
those directories stay. It refuses while the node runs. Without --accept-loss, it also refuses while the node has
points or hints that it has not handed on by leaving its cluster, if its data is missing, and if it is one of
only two members.";

/// Delete the node of this host, to start afresh
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ResetArgs {
    /// Directory that 'quorate init', 'join' or 'container' was given [default: those of the
    /// systemd unit]
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Continue although this host may have the only copy of points or hints, or its cluster loses
    /// its majority
    #[arg(long)]
    accept_loss: bool,
    /// Do not ask for confirmation
    #[arg(long)]
    yes: bool,
}

pub(crate) fn run(args: &ResetArgs) -> Result<(), Fail> {
    let host = HostDirectory::at(args.dir.clone())?;
    let mut out = Output::new();
    let _lock = host.dir.exists().then(|| host.lock_directory()).transpose()?;
    host.check_settings()?;

    let record = host.record().ok().flatten().filter(|record| !record.name.is_empty());
    // Names such as `certs/tls.key` say nothing in a directory that has never had a node.
    if record.is_none() && !host.has_run() && !(host.is_system() && host.dir.exists()) {
        out.line(&format!("{} has no node, so there is nothing to delete.", host.dir.display()))?;
        return out.flush();
    }

    let data = host.data();
    let cluster_file = host.cluster_file();
    host.check_own(&data)?;
    let mut inventory = match Inventory::take(&data) {
        Err(DataError::Locked(_)) => return Err(host.still_runs()),
        Ok(_) if host.is_running() => return Err(host.still_runs()),
        taken => taken.map_err(|error| crate::node::advised(&error, error.advice()))?,
    };

    let mut files = std::mem::take(&mut inventory.files);
    files.append(host.files(record.is_some())?);

    let name = record.as_ref().map_or("NAME", |record| &record.name);
    let losses = host.possible_losses(&inventory, &files, record.as_ref(), name);
    if !losses.is_empty() && !args.accept_loss {
        let lines: String = losses.iter().map(|loss| format!("\n  {loss}")).collect();
        return Err(Fail::failed(format!(
            "nothing was deleted; resolve the following, or add --accept-loss to continue \
             anyway:{lines}"
        )));
    }

    files.own.append(&mut inventory.last);
    files.own.sort_by_key(|path| (path.ends_with(RECORD_FILE), path.ends_with("node.toml")));
    files.check_deletable().map_err(|error| {
        Fail::failed(format!("this user cannot change {error}, so nothing was deleted"))
            .help("correct the permissions, or run this command as root")
    })?;

    // The directories may lie inside each other.
    let own = files.own.clone();
    files.others.retain(|other| {
        let is_entered = *other == data || own.iter().any(|path| path.starts_with(other));
        !is_entered || (other.is_symlink() && !own.contains(other))
    });
    files.others.extend([&data, &host.dir].into_iter().filter(|path| path.is_symlink()).cloned());
    files.others.sort();
    files.others.dedup();

    for (title, paths) in [("This deletes:", &files.own), ("These stay:", &files.others)] {
        let lines: String = paths.iter().map(|path| format!("\n  {}", path.display())).collect();
        if !paths.is_empty() {
            out.line(&format!("{title}{lines}"))?;
        }
    }
    out.flush()?;

    warn_of_losses(&host, &inventory, &files, name);
    if !args.yes {
        confirm("yes")?;
    }

    first_import::mark_reset(&host)?;
    files.delete().map_err(|error| {
        Fail::failed(format!("cannot delete {error}"))
            .help("remove the cause, and repeat this command")
    })?;
    // A directory stays if it has other files, or if a disk is mounted on it.
    let of_cluster = cluster_file.parent().filter(|_| host.is_system());
    for directory in [Some(&*data), of_cluster, Some(&*host.dir)].into_iter().flatten() {
        let _ = fs::remove_dir(directory);
    }

    out.line("This host has no node now. Next: 'quorate init' or 'quorate join'.")?;
    out.flush()
}

const fn describe_stored_data(inventory: &Inventory) -> &'static str {
    match (inventory.has_points, inventory.has_hints) {
        (true, true) => "points, and hints for other nodes",
        (true, false) => "points",
        (false, _) => "hints for other nodes",
    }
}

/// Names what cannot be had back.
fn warn_of_losses(host: &HostDirectory, inventory: &Inventory, files: &Files, name: &str) {
    if inventory.may_lose_writes() {
        tell(&format!(
            "warning: this deletes {}, which may exist nowhere else",
            describe_stored_data(inventory)
        ));
    }
    if !inventory.has_left && !host.members().is_empty() {
        let first = if host.is_one_of_two() {
            "the other node is left without a majority; afterwards run 'quorate node-ctl recover' on its host"
        } else {
            "if the others are then left without a majority, run 'quorate node-ctl recover' on one of their hosts"
        };
        tell(&format!(
            "warning: this node may still be a member of its cluster, and {first}. Then run 'quorate node-ctl remove {}' \
             there, or return with 'quorate join FILE --replace'",
            shell::arguments(&[name], "--yes")
        ));
    }
    let key = host.pki().join(CA_KEY);
    if key.exists() && files.own.iter().any(|path| key.starts_with(path)) {
        tell_with_help(
            &format!(
                "warning: this deletes the CA's key, {}, without which nobody can be invited to \
                 its cluster",
                key.display()
            ),
            &[&format!(
                "if that cluster goes on, copy {} to a safe place first",
                host.pki().display()
            )],
        );
    }
}

impl HostDirectory {
    /// The advice with which refusals end. It names `reset` only if that cannot lose a point.
    pub(super) fn reset_advice(&self) -> String {
        let data = self.data();
        if Inventory::may_hold_writes(&data) {
            return format!(
                "{} has points that may exist nowhere else, so keep it: --dir sets up another \
                 node in a directory of its own",
                data.display()
            );
        }
        let was_started = self.record().ok().flatten().is_some_and(|record| record.is_finished);
        if !has_identity(&data) && (was_started || self.cluster_file().exists()) {
            return format!(
                "if the disk of {} exists but is not mounted, mount it, and if its data is gone \
                 for good, see \"Starting afresh\" in the manual",
                data.display()
            );
        }
        let dir = format!(" {}", shell::option("--dir", &self.dir.to_string_lossy()));
        let dir = if self.is_system() { "" } else { &dir };
        format!("to start this host afresh, stop its node and run 'quorate reset{dir}'")
    }

    /// Refuses settings that the node would refuse, because they say where its data is.
    fn check_settings(&self) -> Result<(), Fail> {
        let file = Some(self.config()).filter(|file| file.symlink_metadata().is_ok());
        let read = |text: &str| settings::read(text, MemoryAllowance::default(), true).map(drop);
        match settings::open(file.as_deref(), read) {
            Err(Fail::Usage(why) | Fail::Failed(why)) => Err(Fail::Failed(why).map_facts(|facts| {
                format!(
                    "{facts}; the settings say where the node's data is, so nothing was deleted; \
                     correct them, and repeat this command"
                )
            })),
            read => read,
        }
    }

    /// Whether the cluster has one other member, which is no majority.
    fn is_one_of_two(&self) -> bool {
        self.members().len() == 1
    }

    /// What the deletion may lose, each with the way to avoid that.
    fn possible_losses(
        &self,
        inventory: &Inventory,
        files: &Files,
        record: Option<&HostRecord>,
        name: &str,
    ) -> Vec<String> {
        let data = self.data();
        let mut losses = Vec::new();
        let data = data.display();
        let leave =
            format!("start the node and run 'quorate node-ctl leave {}'", shell::operand(name));

        // The cluster file may be on the missing disk too.
        let certificate = self.certs().join(LEAF_CERT);
        let was_started = record
            .is_some_and(|record| record.is_finished || !record.seeds.is_empty())
            && certificate.exists()
            && files.own.iter().any(|own| certificate.starts_with(own));
        if !inventory.was_used && (was_started || self.cluster_file().exists()) {
            losses.push(format!(
                "the node's data is missing from {data}, and may have points; mount its disk, or correct 'data' in {}",
                self.config().display()
            ));
        }

        if inventory.may_lose_writes() {
            losses.push(format!(
                "{data} holds {}, and its node has not left its cluster; {leave}, which moves them to other nodes",
                describe_stored_data(inventory)
            ));
        }

        if !inventory.has_left && self.is_one_of_two() {
            losses.push(format!(
                "this node is one of two members, so the other would be left without a majority until 'quorate node-ctl \
                 recover' is run on its host; {leave} first"
            ));
        }

        losses
    }

    fn still_runs(&self) -> Fail {
        let pid = self.dir.join("node.pid");
        let stop = if self.is_system() {
            "the node with 'systemctl stop quorate'".to_owned()
        } else if pid.exists() {
            format!("the node with 'kill $(cat {})'", shell_word(&pid.to_string_lossy()))
        } else {
            "the node's process or container".to_owned()
        };
        Fail::failed("the node is running, so nothing was deleted").help(format!("stop {stop}"))
    }

    /// Finds a node that does not hold the lock of the data directory: one that is starting, or has
    /// its data elsewhere.
    fn is_running(&self) -> bool {
        let is_started = || {
            let mut ask = Command::new("systemctl");
            let state = ask.args(["is-active", "quorate"]).stdin(Stdio::null()).output();
            // A node that waits for its restart is "activating".
            state.is_ok_and(|output| output.stdout.starts_with(b"activ"))
        };
        self.has_process() || (self.is_system() && is_started())
    }

    /// The files outside the data directory. `was_set_up` says that `init`, `join` or `container`
    /// has made the directory.
    fn files(&self, was_set_up: bool) -> Result<Files, Fail> {
        let has = |path: &Path, text| {
            fs::read_to_string(path).is_ok_and(|content| content.contains(text))
        };
        let rule = |path: &Path| match final_name(path) {
            // A link may lead to the only copy of a CA.
            _ if path.is_symlink() => Owner::Other,
            "certs" | ADMIN => Owner::Mixed(of_holder),
            "pki" => Owner::Mixed(of_authority),
            RECORD_FILE | DIALLED_BY_FILE | "node.toml" | CLUSTER_FILE | first_import::REPORT => {
                Owner::Quorate
            }
            LAST_START | OPENED_BY_FILE => Owner::Quorate,
            "node.pid" | "node.log" => Owner::own_if(was_set_up),
            name if name.starts_with(IMPORT_STATE) => Owner::Quorate,
            name if name.starts_with(first_import::notices::PREFIX) => Owner::own_if(was_set_up),
            "run" => Owner::own_if(has(path, " node --config ")),
            "start" => Owner::own_if(has(path, "QUORATE_START=")),
            _ => Owner::Other,
        };
        let mut files = Files::sort(&self.dir, &rule).map_err(Fail::failed)?;
        let outside = [Some(self.cluster_file()), self.is_system().then(|| PUBLIC_CA.into())];
        for file in outside.into_iter().flatten().filter(|path| path.is_file()) {
            if !files.own.iter().any(|own| file.starts_with(own)) {
                files.own.push(file);
            }
        }
        Ok(files)
    }
}

/// The owner of an entry among the certificates of a node or a client.
fn of_holder(path: &Path) -> Owner {
    let own = [CA_CERT, CRL, LEAF_CERT, LEAF_KEY, REQUEST, CLUSTER_FILE];
    Owner::own_if(own.contains(&published_name(path)))
}

/// The owner of an entry in the directory of a CA, which has a directory for each certificate that
/// it has signed.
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
