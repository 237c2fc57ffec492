//! Starts the node of a host, under systemd or as a background process, and waits until it is a
//! healthy member.
//!
//! Invariants: a node that runs already is left running. A wait says what it waits for, and where
//! the node's log is.

use std::{
    fs::{self, File},
    net::{SocketAddr, TcpStream, UdpSocket},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::Duration,
};

use quorate_certs::files::CA_CERT;
use quorate_client::Client;
use quorate_gateway::ListenAddress;
use quorate_segment::disk;
use quorate_status::Survey;
use tokio::time::{Instant, sleep, timeout};

use super::{
    HostDirectory, HostRecord,
    addresses::AdvertisedAddress,
    own_node::NodeUsePurpose,
    script::{self, quoted},
    unusable, write,
};
use crate::{fail::Fail, node::hosted::local_address, tell};

/// The copy of `ca.crt` for senders, which may not enter the system's directory.
pub(super) const PUBLIC_CA: &str = "/etc/quorate-ca.crt";
const TIME_LIMIT: Duration = Duration::from_secs(120);
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Runs a tool of the system to its end.
fn run_system_tool(program: &str, arguments: &[&str]) -> Result<(), Fail> {
    let ended = Command::new(program).args(arguments).stdin(Stdio::null()).output();
    match ended.map_err(unusable(Path::new(program)))? {
        ended if ended.status.success() => Ok(()),
        ended => Err(Fail::failed(format!(
            "{program} has failed: {}",
            String::from_utf8_lossy(&ended.stderr).trim()
        ))),
    }
}

/// Whether the text of the unit's file `start` has nothing but the addresses to join.
fn only_joins(text: &str) -> bool {
    let addresses = text.strip_prefix("QUORATE_START=--join ");
    addresses.is_some_and(|addresses| addresses.split_whitespace().count() == 1)
}

/// Copies the `ca.crt` of a directory to [`PUBLIC_CA`], durably. Only root can do that.
pub(super) fn publish_ca(directory: &Path) -> Result<(), Fail> {
    let source = directory.join(CA_CERT);
    let public = Path::new(PUBLIC_CA);
    let text = fs::read(&source).map_err(unusable(&source))?;
    disk::replace_with_mode(public, &text, 0o644).map_err(unusable(public))
}

impl HostDirectory {
    /// Refuses to set up the system's directory where its service could not be started.
    pub(super) fn check_service(&self) -> Result<(), Fail> {
        let refusal = if !self.is_system() {
            return Ok(());
        } else if !Path::new("/run/systemd/system").exists() {
            Fail::failed("systemd does not run here")
        } else if !rustix::process::geteuid().is_root() {
            Fail::failed("only root can set up the service").help("use sudo")
        } else if run_system_tool("systemctl", &["cat", "quorate"])
            .and_then(|()| run_system_tool("id", &["quorate"]))
            .is_err()
        {
            Fail::failed("the unit quorate.service or the user quorate is missing")
                .help("install the package")
        } else {
            return Ok(());
        };
        Err(refusal.help("use --dir DIR to keep everything in a directory of your own"))
    }

    /// Starts the node unless it runs, and returns when it and its gateway work.
    pub(super) async fn start(&self, record: &HostRecord, client: &Client) -> Result<(), Fail> {
        // A node that runs already may just have got the certificate of an invitation.
        self.try_to_extend();
        let flags = record.start_flags();
        let mut child = if self.is_system() {
            Some(self.start_unit(&flags)?)
        } else {
            self.write_script(&flags)?;
            None
        };

        let log = if self.is_system() {
            "'journalctl -u quorate'".to_owned()
        } else {
            self.dir.join("node.log").display().to_string()
        };

        let has_failed = async {
            while child
                .as_mut()
                .and_then(|child| child.try_wait().ok()?)
                .is_none_or(|status| status.success())
            {
                // The node that has the port may be stopping, so this is tried again.
                if child.is_none() {
                    child = self.spawn()?;
                }
                sleep(POLL_INTERVAL).await;
            }
            Ok::<_, Fail>("it has stopped".to_owned())
        };

        let serves = async {
            wait_for_member(client, record).await?;
            let gateway =
                self.gateway().and_then(|gateway| gateway.resolve().ok()?.pop()).map(local_address);
            let opened = async {
                while gateway
                    .is_some_and(|addr| TcpStream::connect_timeout(&addr, POLL_INTERVAL).is_err())
                {
                    sleep(POLL_INTERVAL / 4).await;
                }
            };
            timeout(TELL_EVERY, opened).await.map_err(|_| "its gateway does not listen".to_owned())
        };

        let ended = tokio::select! {
            biased;
            why = has_failed => Err(why?),
            ended = serves => ended,
        };
        ended.map_err(|why| {
            Fail::failed(format!("{} is not ready: {why}", record.name))
                .help(format!("see {log}, and then repeat this command"))
        })?;

        // The process that has answered may be the original of this directory.
        self.check_directory(NodeUsePurpose::Use)?;
        self.check_reached(client).await
    }

    /// Returns the process of `systemctl`, which ends when the node is ready or has failed.
    fn start_unit(&self, flags: &[String]) -> Result<Child, Fail> {
        let start = self.dir.join("start");
        let line = format!("QUORATE_START={}\n", flags.join(" "));
        // A new invitation has newer addresses. Any other flags are the operator's, and stay.
        let is_renewed =
            only_joins(&line) && fs::read_to_string(&start).is_ok_and(|old| only_joins(&old));
        if !start.exists() || !self.has_run() || is_renewed {
            write(&start, &line)?;
        }

        let [dir, certs, config] =
            [&self.dir, &self.certs(), &self.config()].map(|path| path.display().to_string());
        run_system_tool("chown", &["root:quorate", &dir, &config])?;
        run_system_tool("chmod", &["u=rwX,g=rX,o=", &dir, &config])?;
        run_system_tool("chown", &["-R", "quorate:", &certs])?;
        publish_ca(&self.certs())?;
        // A node that runs already loads the certificates at once. A plain `reload` would log an
        // error for any other.
        let _ = run_system_tool("systemctl", &["try-reload-or-restart", "--no-block", "quorate"]);
        let mut command = Command::new("systemctl");
        command.args(["enable", "--now", "--quiet", "quorate"]).stdin(Stdio::null());
        command.spawn().map_err(unusable(Path::new("systemctl")))
    }

    /// Writes the script that runs the node.
    fn write_script(&self, flags: &[String]) -> Result<(), Fail> {
        let script = self.dir.join("run");
        let program = std::env::current_exe().map_err(unusable(Path::new("this program")))?;
        let text = script::text(&program, &self.dir, flags);
        disk::replace_with_mode(&script, text.as_bytes(), 0o755).map_err(unusable(&script))
    }

    /// Starts that script in the background, unless the node's port is taken.
    fn spawn(&self) -> Result<Option<Child>, Fail> {
        let script = self.dir.join("run");
        let log = self.dir.join("node.log");
        let listen = self.setting("listen").and_then(|address| address.parse::<SocketAddr>().ok());
        if listen.is_some_and(|addr| {
            UdpSocket::bind(addr).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
        }) {
            return Ok(None);
        }
        let open = || File::options().create(true).append(true).open(&log).map_err(unusable(&log));
        let mut command = Command::new("/bin/sh");
        command
            .arg(&script)
            .current_dir(&self.dir)
            .stdin(Stdio::null())
            .stdout(open()?)
            .stderr(open()?);
        // In a process group of its own, the node outlives Ctrl-C and the terminal.
        let child = command.process_group(0).spawn().map_err(unusable(&script))?;
        write(&self.dir.join("node.pid"), &format!("{}\n", child.id()))?;
        Ok(Some(child))
    }

    fn gateway(&self) -> Option<ListenAddress> {
        self.setting("gateway")?.parse().ok()
    }

    /// The file of the CA that senders on this host can read.
    pub(super) fn trusted_ca(&self) -> PathBuf {
        if self.is_system() { PUBLIC_CA.into() } else { self.certs().join(CA_CERT) }
    }

    /// The lines that say where the page is, and how to reach and control the node.
    pub(super) fn summary(&self, advertised: &AdvertisedAddress) -> String {
        let port = self.gateway();
        let page =
            port.map(|address| format!("  web page  https://{}/\n", advertised.at(address.port())));
        let ca = self.trusted_ca();
        let mut text = format!(
            "{}  CA file   {} (senders and browsers must trust it)",
            page.unwrap_or_default(),
            ca.display()
        );
        if !self.is_system() {
            let [dir, pid, run] = ["", "node.pid", "run"]
                .map(|name| quoted(self.dir.join(name).components().as_path()));
            text += &format!(
                "\n  to use    export QUORATE_DIR={dir}\n  to stop   kill $(cat {pid})\n  to start  {run} (for example after a reboot)"
            );
        }
        text
    }
}

/// Waits until the node of this record answers, follows a leader, has finished joining, and can do
/// its work.
pub(super) async fn wait_for_member(client: &Client, record: &HostRecord) -> Result<(), String> {
    let name = record.name.as_str();
    let begun = Instant::now();
    let mut told = Instant::now();

    loop {
        let survey = Survey::take(client).await;
        let node = survey.map.active_nodes().find(|node| node.name == name);
        let notices = node.and_then(|node| survey.notices.get(&node.id));
        let is_alone =
            record.seeds.is_empty() && survey.map.active_nodes().all(|node| node.name == name);
        let missing = match node.and_then(|node| survey.answer(node.id)) {
            None if is_alone => "it does not answer yet, and may still be starting",
            None => {
                "it does not answer as a member yet (UDP must be open between all nodes, in both \
                 directions)"
            }
            Some(status) if status.leader.is_none() && is_alone => "it is still starting",
            Some(status) if status.leader.is_none() => {
                "it sees no leader (more than half of the nodes must be up)"
            }
            Some(_) if survey.joining.contains(name) => "it is catching up with the metadata",
            Some(_) => {
                match notices
                    .into_iter()
                    .flatten()
                    .find(|notice| notice.stops || notice.kind == "address")
                {
                    Some(notice) => &notice.detail,
                    None => return Ok(()),
                }
            }
        };

        if begun.elapsed() >= TIME_LIMIT {
            return Err(missing.to_owned());
        }
        if told.elapsed() >= TELL_EVERY {
            tell(&format!("note: waiting for {name}: {missing}"));
            told = Instant::now();
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use quorate_client::Env;

    use super::*;
    use crate::host::init::certify;

    #[test]
    fn a_start_file_with_flags_of_the_operator_is_told_from_that_of_an_invitation() {
        assert!(only_joins("QUORATE_START=--join a:1,b:1\n"));
        for own in
            ["--bootstrap", "--bootstrap --join a:1", "--join a:1 --zone z", "--join a:1\nA=b"]
        {
            assert!(!only_joins(&format!("QUORATE_START={own}\n")), "{own}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_network_is_blamed_for_a_silent_node_only_if_there_are_others() {
        let directory = tempfile::tempdir().unwrap();
        let env = Env::system();
        let host = HostDirectory::at(Some(directory.path().to_owned())).unwrap();
        certify(&host, "prod", "n1", &[], env.unix_time()).unwrap();
        let silent = UdpSocket::bind("127.0.0.1:0").unwrap();
        let address = silent.local_addr().unwrap().to_string();
        let client = Client::builder().seed(address.clone()).certificates(host.certs());
        let client = client.connect_lazy().unwrap();
        for (seeds, words) in [(Vec::new(), "starting"), (vec![address], "UDP")] {
            let record = HostRecord { name: "n1".to_owned(), seeds, ..HostRecord::default() };
            let why = wait_for_member(&client, &record).await.unwrap_err();
            assert!(why.contains(words), "{why}");
        }
    }
}
