//! The text that `quorate dev` prints when its cluster is ready.
//!
//! Invariant: the three commands work as printed, in any working directory of a shell with the same
//! environment.

use std::{env, net::SocketAddr, path::Path};

use quorate_protocol::name::shell_word;
use serde_json::{Value, json};

use super::directory::DevDir;
use crate::{
    children::ChildCluster,
    connect::{CERTS_VARIABLE, CONNECT_VARIABLE},
    fail::Fail,
    node::hosted::local_address,
    output::Output,
    style::{COMMAND, GOOD, HEADING},
};

/// The point that the first command writes.
const EXAMPLE_POINT: &str = "'room,floor=2 temperature=21.5'";

/// The facts to print.
pub(super) struct StartupBanner<'a> {
    pub(super) dir: &'a DevDir,
    pub(super) cluster: &'a ChildCluster,
    pub(super) gateway: SocketAddr,
    /// Whether the cluster has tokens, so that the gateway would refuse a plain `curl`.
    pub(super) needs_token: bool,
}

impl StartupBanner<'_> {
    /// The object of `--json`.
    pub(super) fn json(&self) -> Value {
        let nodes = self.cluster.members.iter();
        let nodes =
            nodes.map(|node| json!({"name": node.name, "addr": node.addr, "pid": node.pid()}));
        json!({
            "ready": true,
            "addr": self.gateway.to_string(),
            "page": self.page_url(),
            "dir": self.dir.path().to_string_lossy(),
            "connect": self.cluster.seeds().join(","),
            "certs": self.dir.admin_certs().to_string_lossy(),
            "nodes": nodes.collect::<Vec<_>>(),
        })
    }

    /// Prints the text. The cluster goes on if nobody reads it.
    pub(super) fn print(&self) -> Result<(), Fail> {
        match self.write(&mut Output::new()) {
            Err(Fail::Closed) => Ok(()),
            other => other,
        }
    }

    fn write(&self, out: &mut Output) -> Result<(), Fail> {
        out.styled(GOOD, "Quorate is ready.")?;
        out.line(&format!("  InfluxDB API  http://{}", self.gateway))?;
        out.line(&format!("  web page      {}", self.page_url()))?;
        for node in &self.cluster.members {
            let pid = node.pid().unwrap_or_default();
            out.line(&format!("  node {:<7}  {} (process {pid})", node.name, node.addr))?;
        }
        out.line(&format!("  data          {}", self.dir.path().display()))?;
        out.line(&format!("  client certs  {}", self.dir.admin_certs().display()))?;
        out.line("")?;
        out.styled(HEADING, "In another terminal, write a point, read it, and check the cluster:")?;
        for command in self.commands() {
            out.styled(COMMAND, &format!("  {command}"))?;
        }
        out.line("\nCtrl-C stops Quorate. The next start continues with the same data.")?;
        out.flush()
    }

    /// The address of the web page, as a browser on this machine reaches it.
    fn page_url(&self) -> String {
        format!("http://{}/", local_address(self.gateway))
    }

    fn commands(&self) -> [String; 3] {
        let quorate = shell_word(&program()).into_owned();
        let flags = self.cluster_flags();
        let write = if self.needs_token {
            format!("echo {EXAMPLE_POINT} | {quorate} write metrics{flags}")
        } else {
            // curl sends even requests for this machine to a proxy.
            let has_proxy = ["http_proxy", "all_proxy", "ALL_PROXY"].into_iter().any(is_set);
            let direct = if has_proxy { " --noproxy '*'" } else { "" };
            let addr = local_address(self.gateway);
            format!("curl -i{direct} 'http://{addr}/write?db=metrics' -d {EXAMPLE_POINT}")
        };
        let read = format!("{quorate} ql metrics 'SELECT * FROM room'{flags}");
        [write, read, format!("{quorate} status{flags}")]
    }

    /// The flags that name this cluster; empty if commands find it without them.
    fn cluster_flags(&self) -> String {
        if self.dir.is_default() && !is_set(CONNECT_VARIABLE) && !is_set(CERTS_VARIABLE) {
            return String::new();
        }
        let certs = shell_word(&self.dir.admin_certs().to_string_lossy()).into_owned();
        format!(" --connect {} --certs {certs}", self.cluster.seeds().join(","))
    }
}

fn is_set(variable: &str) -> bool {
    env::var_os(variable).is_some()
}

/// How a shell reaches this program: by its name if PATH leads to it, otherwise by its absolute
/// path.
fn program() -> String {
    let Ok(own) = env::current_exe() else { return "quorate".to_owned() };
    let path = env::var_os("PATH").unwrap_or_default();
    let first = env::split_paths(&path).map(|dir| dir.join("quorate")).find(|file| file.is_file());
    let is_on_path = first.and_then(|file| file.canonicalize().ok()).as_ref() == Some(&own);
    if is_on_path { Path::new("quorate") } else { &own }.to_string_lossy().into_owned()
}
