//! The directory of invitations that all pods share: which of them are this pod's, and what the
//! other pods answer.
//!
//! Invariants: a pod's invitations are those whose address begins with its host name. Only a
//! finished handshake says that a pod is in no cluster. A pod that starts with data, or does not
//! answer, counts as silent.

use std::{fs, io, path::Path, time::Duration};

use futures_util::future::join_all;
use quorate_certs::{Credentials, Invitation, invitation::InvitationError};
use quorate_client::Env;
use quorate_protocol::{
    code::Close,
    id::{ClusterId, NodeId},
    map::ClusterMap,
};
use quorate_transport::{config::TransportConfig, connection::Dialer};
use tokio::time::{Instant, sleep};

use super::namespace;
use crate::{
    fail::Fail,
    host::{join::InvitedNode, unusable},
    tell,
};

const HOST_NAME: &str = "/proc/sys/kernel/hostname";
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TELL_EVERY: Duration = Duration::from_secs(10);

/// The invitations in a directory, which need not exist. Files of other kinds are left out.
pub(in crate::host) fn in_directory(dir: &Path) -> Result<Vec<Invitation>, Fail> {
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(unusable(dir))?,
    };
    let files = entries.flatten().map(|entry| entry.path()).filter(|path| path.is_file());
    let read = files.filter_map(|file| match Invitation::read(&file) {
        Err(InvitationError::Foreign) => None,
        read => Some(read.map_err(|error| {
            Fail::advised(error).map_facts(|why| format!("{}: {why}", file.display()))
        })),
    });
    read.collect()
}

/// What a pod says when it is dialled.
#[derive(PartialEq, Eq)]
pub(in crate::host) enum PodProbeAnswer {
    Member,
    NoCluster,
    Silent(String),
}

impl PodProbeAnswer {
    /// Why the pod has not answered.
    pub(in crate::host) fn silence(&self) -> Option<&str> {
        if let Self::Silent(why) = self { Some(why) } else { None }
    }
}

/// The invitations of all pods, as one of them sees them.
pub(in crate::host) struct PodInvitations {
    pod: String,
    /// The invitations of nodes, by the number of their pod, and then from the oldest to the
    /// newest.
    nodes: Vec<InvitedNode>,
    /// The certificates of all invitations, also those of clients.
    pub(in crate::host) certificates: Vec<Credentials>,
}

/// Whether this is the name of the first pod of a StatefulSet.
pub(super) fn is_first(pod: &str) -> bool {
    pod.ends_with("-0")
}

fn pod_of(invited: &InvitedNode) -> &str {
    invited.advertised.host.split('.').next().unwrap_or_default()
}

impl PodInvitations {
    /// Reads the directory. It must have an invitation for this pod, in this pod's namespace.
    pub(in crate::host) fn read(dir: &Path, env: &Env) -> Result<Self, Fail> {
        let host = fs::read_to_string(HOST_NAME).map_err(unusable(Path::new(HOST_NAME)))?;
        let pod = host.trim().split('.').next().unwrap_or_default().to_owned();
        let all = in_directory(dir)?;
        let certificates = all
            .iter()
            .filter_map(|invitation| invitation.credentials(env.unix_time()).ok())
            .collect();
        let nodes = all.into_iter().filter(|invitation| invitation.advertise.is_some());
        let mut nodes = nodes
            .map(|invitation| InvitedNode::of(invitation, env))
            .collect::<Result<Vec<_>, _>>()?;
        // Of two numbers, the shorter is the lower.
        nodes.sort_by_key(|invited| {
            (
                pod_of(invited).len(),
                pod_of(invited).to_owned(),
                invited.name.len(),
                invited.name.clone(),
            )
        });
        let read = Self { pod, nodes, certificates };
        read.oldest()?;
        read.own().try_for_each(|own| namespace::check_invitation(&own.advertised.address()))?;
        Ok(read)
    }

    fn own(&self) -> impl Iterator<Item = &InvitedNode> {
        self.nodes.iter().filter(|invited| pod_of(invited) == self.pod)
    }

    fn invite_it(&self, why: &str) -> Fail {
        let pod = &self.pod;
        Fail::failed(why).help(format!(
            "run 'quorate pods invite' for {pod}, and update the Secret of the invitations"
        ))
    }

    pub(in crate::host) fn oldest(&self) -> Result<&InvitedNode, Fail> {
        self.own().next().ok_or_else(|| self.invite_it("this pod has no invitation"))
    }

    /// The invitation with which this pod dials, because the cluster may refuse the earlier ones.
    pub(in crate::host) fn newest(&self) -> Result<&InvitedNode, Fail> {
        self.own().last().map_or_else(|| self.oldest(), Ok)
    }

    /// The invitation under which this pod joins a cluster: that of the member at its address,
    /// whose data is gone, or else the oldest whose name has not left.
    pub(in crate::host) fn choose(&self, map: &ClusterMap) -> Result<&InvitedNode, Fail> {
        let address = self.oldest()?.advertised.address();
        let Some(member) = map.active_nodes().find(|node| node.addr == address) else {
            let unused =
                self.own().find(|invited| map.nodes.iter().all(|node| node.name != invited.name));
            return unused.ok_or_else(|| {
                self.invite_it("the node of this pod has left, and its name cannot be reused")
            });
        };
        let name = &member.name;
        self.own().find(|invited| invited.name == *name).ok_or_else(|| {
            Fail::failed(format!(
                "the member {name} has the address of this pod, but its invitation is missing"
            ))
            .help("put the invitation back into the Secret")
            .help(format!("or run 'quorate node-ctl remove {name} --yes'"))
        })
    }

    /// The name of the first pod of the StatefulSet. The error says that it has no invitation.
    pub(in crate::host) fn first_pod(&self) -> Result<&str, &'static str> {
        self.nodes.iter().map(pod_of).find(|pod| is_first(pod)).ok_or(
            "the invitations lack the first pod, so they were made without the cluster's directory 'secrets'; find that missing \
             directory, run 'quorate pods invite' with it, and update the Secret",
        )
    }

    /// Whether this pod has that name.
    pub(in crate::host) fn is_own(&self, pod: &str) -> bool {
        self.pod == pod
    }

    /// Refuses unless the process with this start id answers at this pod's address.
    pub(in crate::host) async fn check_own_name(
        &self,
        start: Option<u128>,
        env: &Env,
    ) -> Result<(), Fail> {
        let address = self.newest()?.advertised.address();
        let dialer = self.dialer(env)?;
        let dialled = dialer.dial(&address, NodeId(0)).await;
        let found = dialled.map(|connection| connection.introduction().map(|theirs| theirs.start));
        dialer.shutdown().await;
        match found {
            Ok(found) if found == start => Ok(()),
            Ok(_) => Err(Fail::failed(format!(
                "another process answers at {address}, so this pod does not join or replace a \
                 member"
            ))
            .help(
                "if the pod's invitations are those of another cluster, run 'quorate pods invite' \
                 with a new directory, and replace the Secrets here",
            )),
            Err(error) => Err(Fail::failed(format!(
                "this pod joins once it reaches itself at its host name, which may not be in DNS yet ({error})"
            ))),
        }
    }

    fn dialer(&self, env: &Env) -> Result<Dialer, Fail> {
        let credentials = self.newest()?.credentials(env)?;
        let config = TransportConfig::default();
        let endpoint = env.client_endpoint(&config).map_err(Fail::failed)?;
        Dialer::new(env.clone(), endpoint, credentials, config).map_err(Fail::failed)
    }

    /// The addresses of all pods.
    pub(in crate::host) fn addresses(&self) -> Vec<String> {
        let mut all: Vec<_> =
            self.nodes.iter().map(|invited| invited.advertised.address()).collect();
        all.dedup();
        all
    }

    /// The names of the invitations for an address, which are also those of their files.
    pub(super) fn names_at(&self, address: &str) -> Vec<&str> {
        let there = self.nodes.iter().filter(|node| node.advertised.address() == address);
        there.map(|node| node.name.as_str()).collect()
    }

    /// The addresses of the other pods.
    pub(in crate::host) fn others(&self) -> Vec<String> {
        let mut others = self.addresses();
        others.retain(|other| self.own().all(|own| own.advertised.address() != *other));
        others
    }

    pub(in crate::host) async fn ask_others(
        &self,
        env: &Env,
    ) -> Result<Vec<(String, PodProbeAnswer)>, Fail> {
        self.ask(self.others(), env).await
    }

    /// Dials each of these addresses once.
    pub(in crate::host) async fn ask(
        &self,
        addresses: Vec<String>,
        env: &Env,
    ) -> Result<Vec<(String, PodProbeAnswer)>, Fail> {
        let dialer = self.dialer(env)?;
        let asked = addresses.into_iter().map(async |address| {
            let answer = match dialer.dial(&address, NodeId(0)).await {
                Ok(connection) => {
                    connection.close(Close::Done, "");
                    let is_outside = connection.welcome().cluster == ClusterId(0);
                    if is_outside { PodProbeAnswer::NoCluster } else { PodProbeAnswer::Member }
                }
                Err(error) => PodProbeAnswer::Silent(error.to_string()),
            };
            (address, answer)
        });
        let answers = join_all(asked).await;
        dialer.shutdown().await;
        Ok(answers)
    }
}

/// Paces a wait, and says from time to time what it is for.
pub(in crate::host) struct WaitPacer {
    limit: Duration,
    begun: Instant,
    told: Option<(String, Instant)>,
}

impl WaitPacer {
    pub(in crate::host) fn new(limit: Duration) -> Self {
        Self { limit, begun: Instant::now(), told: None }
    }

    /// Pauses before the next attempt, or fails with the reason once the time is up.
    pub(in crate::host) async fn pause(&mut self, why: &str) -> Result<(), Fail> {
        if self.begun.elapsed() >= self.limit {
            return Err(Fail::failed(why));
        }
        if self.told.as_ref().is_none_or(|(told, at)| told != why && at.elapsed() >= TELL_EVERY) {
            tell(&format!("note: waiting: {why}"));
            self.told = Some((why.to_owned(), Instant::now()));
        }
        sleep(RETRY_DELAY).await;
        Ok(())
    }
}
