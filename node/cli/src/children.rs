//! A cluster of child processes on this machine, with its certificates.
//!
//! Invariant: no child outlives this process. A node stops when its standard input closes, which
//! happens however this process ends, and a node is killed when its handle is dropped. Used by
//! `dev`, `demo` and `bench write`.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use quorate_certs::{Authority, Config, Credentials, Existing, Role, Roles, UnixTime};
use quorate_protocol::{id::NodeId, shell};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt, BufReader},
    process::{Child, Command},
    time::{Instant, timeout, timeout_at},
};

use crate::fail::Fail;

/// The name of the CA's directory within the cluster's directory.
pub(crate) const PKI: &str = "pki";
/// How long a node may take until it serves.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the nodes may take to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The name of the node at this index: n1, n2 and so on. Its data directory has the same name.
pub(crate) fn node_name(index: usize) -> String {
    format!("n{}", index + 1)
}

/// A node and its process.
pub(crate) struct ChildNode {
    pub(crate) name: String,
    pub(crate) id: NodeId,
    pub(crate) addr: String,
    child: Option<Child>,
}

impl ChildNode {
    /// The id of the node's process, while the node runs.
    pub(crate) fn pid(&self) -> Option<u32> {
        self.child.as_ref().and_then(Child::id)
    }
}

/// The nodes of a cluster, with the directory of their data, certificates and logs.
pub(crate) struct ChildCluster {
    dir: PathBuf,
    program: PathBuf,
    pub(crate) members: Vec<ChildNode>,
}

/// The description of a new cluster.
pub(crate) struct ChildClusterSpec<'a> {
    /// The cluster's name.
    pub(crate) name: &'a str,
    /// The number of nodes, which are called n1, n2 and so on.
    pub(crate) nodes: usize,
    /// The names and roles of the clients.
    pub(crate) clients: &'a [(&'a str, &'a [Role])],
}

impl ChildCluster {
    /// A cluster in this directory, without any running node yet.
    pub(crate) fn new(dir: &Path) -> Result<Self, Fail> {
        let program = std::env::current_exe()
            .map_err(|error| Fail::failed(format!("cannot find this program: {error}")))?;
        Ok(Self { dir: dir.to_owned(), program, members: Vec::new() })
    }

    /// Creates the certificates of a new cluster and starts its nodes.
    pub(crate) async fn start(
        dir: &Path,
        setup: &ChildClusterSpec<'_>,
        now: UnixTime,
    ) -> Result<Self, Fail> {
        let names: Vec<String> = (0..setup.nodes).map(node_name).collect();
        make_certificates(&dir.join(PKI), setup, &names, now).map_err(Fail::advised)?;
        let mut cluster = Self::new(dir)?;
        // The nodes start one by one, so that their ids follow their names.
        for name in &names {
            let first = cluster.members.first().map(|first| first.addr.clone());
            let mode = first.as_ref().map_or(vec!["--bootstrap"], |first| vec!["--join", first]);
            cluster.add(name, "127.0.0.1:0", &mode).await?;
        }
        Ok(cluster)
    }

    /// Starts a node whose certificate exists, with these further flags, and waits until it serves.
    pub(crate) async fn add(
        &mut self,
        name: &str,
        listen: &str,
        flags: &[&str],
    ) -> Result<&ChildNode, Fail> {
        let member = self.launch(name, listen, flags).await?;
        self.members.push(member);
        Ok(&self.members[self.members.len() - 1])
    }

    /// Finds a node whose process has ended by itself, and describes its end. Each end is reported
    /// once.
    pub(crate) fn reap(&mut self) -> Option<String> {
        let (name, status) = self.members.iter_mut().find_map(|member| {
            let status = member.child.as_mut()?.try_wait().ok()??;
            member.child = None;
            Some((member.name.clone(), status))
        })?;
        let log = self.log_file(&name);
        Some(format!("node {name} has ended ({status}); its log is {}", log.display()))
    }

    fn log_file(&self, name: &str) -> PathBuf {
        self.dir.join(format!("{name}.log"))
    }

    /// The addresses of all nodes, as seeds for a client.
    pub(crate) fn seeds(&self) -> Vec<String> {
        self.members.iter().map(|member| member.addr.clone()).collect()
    }

    /// The identity of one of the clients.
    pub(crate) fn credentials(&self, name: &str, now: UnixTime) -> Result<Credentials, Fail> {
        Credentials::load(&self.dir.join(PKI).join(name), now).map_err(Fail::advised)
    }

    /// The command line with which a user can start this node again.
    pub(crate) fn command(&self, member: &ChildNode) -> String {
        let dir = self.dir.display();
        let ChildNode { name, addr, .. } = member;
        let data = shell::option("--data", &format!("{dir}/{name}"));
        let certs = shell::option("--certs", &format!("{dir}/{PKI}/{name}"));
        format!("quorate node {data} --listen {addr} {certs}")
    }

    /// The member with this id.
    pub(crate) fn member(&self, id: NodeId) -> Result<&ChildNode, Fail> {
        let found = self.members.iter().find(|member| member.id == id);
        found.ok_or_else(|| Fail::failed(format!("node {id} is not a node of this cluster")))
    }

    /// Ends a node as a power cut would: SIGKILL. Returns when the process is gone.
    pub(crate) async fn kill(&mut self, id: NodeId) -> Result<u32, Fail> {
        let member = self.members.iter_mut().find(|member| member.id == id);
        let child = member.and_then(|member| member.child.take());
        let mut child = child.ok_or_else(|| Fail::failed(format!("node {id} does not run")))?;
        let pid = child.id().unwrap_or(0);
        child
            .kill()
            .await
            .map_err(|error| Fail::failed(format!("cannot kill node {id}: {error}")))?;
        Ok(pid)
    }

    /// Suspends a node with SIGSTOP, or resumes it.
    pub(crate) fn freeze(&self, id: NodeId, frozen: bool) -> Result<(), Fail> {
        if let Some(child) = &self.member(id)?.child {
            signal(child, if frozen { Signal::STOP } else { Signal::CONT });
        }
        Ok(())
    }

    /// Starts a node again with its data and its former address.
    pub(crate) async fn restart(&mut self, id: NodeId) -> Result<(), Fail> {
        let member = self.member(id)?;
        let again = self.launch(&member.name, &member.addr, &[]).await?;
        if again.id != id {
            return Err(Fail::failed(format!("node {id} came back as node {}", again.id)));
        }
        if let Some(slot) = self.members.iter_mut().find(|member| member.id == id) {
            *slot = again;
        }
        Ok(())
    }

    /// Stops all nodes gracefully.
    pub(crate) async fn stop(&mut self) -> Result<(), Fail> {
        let mut stopping = Vec::new();
        for member in &mut self.members {
            if let Some(child) = member.child.take() {
                // A suspended process handles SIGTERM only after it has been resumed.
                signal(&child, Signal::CONT);
                signal(&child, Signal::TERM);
                stopping.push((member.name.clone(), child));
            }
        }
        let mut ended = Ok(());
        let deadline = Instant::now() + STOP_TIMEOUT;
        for (name, mut child) in stopping {
            let status = timeout_at(deadline, child.wait()).await;
            if !matches!(status, Ok(Ok(status)) if status.success()) {
                let how = match status {
                    Ok(Ok(status)) => status.to_string(),
                    Ok(Err(error)) => error.to_string(),
                    Err(_) => "it took too long".to_owned(),
                };
                ended = Err(Fail::failed(format!("node {name} did not stop cleanly: {how}")));
                // The first failure is reported already, so a failure of the kill adds nothing.
                let _ = child.kill().await;
            }
        }
        ended
    }

    async fn launch(&self, name: &str, listen: &str, extra: &[&str]) -> Result<ChildNode, Fail> {
        let log_file = self.log_file(name);
        let failed = |what: &str, error: std::io::Error| {
            Fail::failed(format!("cannot {what} for node {name}: {error}"))
        };
        let log = File::options().create(true).append(true).open(&log_file);
        let log = log.map_err(|error| failed("open the log", error))?;

        let mut child = Command::new(&self.program)
            .arg("node")
            .arg("--data")
            .arg(self.dir.join(name))
            .arg("--certs")
            .arg(self.dir.join(PKI).join(name))
            .args(["--listen", listen, "--exit-with-stdin"])
            .args(extra)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            // In its own process group the node does not get Ctrl-C. This process gets it, and
            // stops the nodes in order.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .map_err(|error| failed("start the process", error))?;

        let ready = timeout(START_TIMEOUT, ready_line(&mut child)).await;
        let Ok(Some((id, addr))) = ready else {
            // A process closes its standard output a moment before its exit status is available.
            let status = timeout(Duration::from_secs(1), child.wait()).await;
            let status = status.ok().and_then(Result::ok);
            return Err(Fail::failed(not_ready(name, status, &log_file)));
        };
        Ok(ChildNode { name: name.to_owned(), id, addr, child: Some(child) })
    }
}

/// Sends a signal to a process. A process that has ended already is ignored.
fn signal(child: &Child, signal: Signal) {
    let pid = child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
    if let Some(pid) = pid {
        let _ = kill_process(pid, signal);
    }
}

/// Reads the id and address from the line that a node prints when it is ready. Returns none if the
/// node ends first.
async fn ready_line(child: &mut Child) -> Option<(NodeId, String)> {
    let mut lines = BufReader::new(child.stdout.take()?).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        let Ok(line) = serde_json::from_str::<Value>(&line) else {
            continue;
        };
        if line["ready"] == true {
            let id = line["id"].as_u64()?;
            let addr = line["addr"].as_str()?;
            return Some((NodeId(id), addr.to_owned()));
        }
    }
    None
}

/// Explains why a node did not start, with the last line of its log.
fn not_ready(name: &str, status: Option<ExitStatus>, log: &Path) -> String {
    let how = match status {
        Some(status) => format!("ended with {status}"),
        None => "was not ready in time".to_owned(),
    };
    let text = fs::read_to_string(log).unwrap_or_default();

    // The advice of an error follows its facts, on lines of its own.
    let lines: Vec<&str> = text.lines().filter(|line| !line.trim().is_empty()).collect();
    let last = match lines.iter().rposition(|line| !line.starts_with("  help: ")) {
        Some(facts) => lines[facts..].join("\n"),
        None => "nothing".to_owned(),
    };
    format!("node {name} {how}; its log {} ends with: {last}", log.display())
}

/// Creates a CA, and a certificate for each node and each client.
fn make_certificates(
    dir: &Path,
    setup: &ChildClusterSpec<'_>,
    names: &[String],
    now: UnixTime,
) -> Result<(), quorate_certs::IssueError> {
    let refuse = Existing::Refuse;
    let authority = Authority::create(dir, setup.name, Config::default(), now, refuse)?;
    for name in names {
        authority.issue_node(dir, name, &[], now, refuse)?;
    }
    for (name, roles) in setup.clients {
        let roles: Roles = roles.iter().copied().collect();
        authority.issue_client(dir, name, roles, now, refuse)?;
    }
    Ok(())
}
