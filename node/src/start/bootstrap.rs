//! Decides which cluster a node joins when its data directory belongs to none. A node that is told
//! to found a cluster joins its old cluster instead, if that still runs.
//!
//! After a node has lost its disk, it looks like a new machine, and its command line still says
//! `--bootstrap`. So the node first asks the members that are listed in its cluster file
//! ([`crate::members::cluster_file`]) and in the setting `members`. It also listens for a while,
//! because the members of a running cluster keep dialling a node that they have lost.
//!
//! Invariants: a node that a running cluster knows founds no other cluster. It waits while a member
//! in its cluster file does not answer. If no member in that file has the cluster, the node refuses
//! to start, because their disks may just not be mounted. Without the file and without `members`,
//! it founds a cluster at once.

use std::{path::Path, sync::Arc, time::Duration};

use quorate_protocol::{
    code::{Close, Code},
    id::{ClusterId, NodeId},
    message::Joined,
};
use quorate_transport::connection::{Connection, Dialer};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, sleep_until},
};

use super::{
    StartError, StartMode,
    contacts::JoinContacts,
    join::{JoinFailure, join, join_until},
    startup_service::StartupService,
};
use crate::{config::NodeConfig, data::NodeIdentity, members::cluster_file::ClusterFile};

/// Pause between dials of a member that does not answer.
const DIAL_PAUSE: Duration = Duration::from_millis(200);
/// Pause between attempts to rejoin a cluster that refuses this node for now.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);
/// How often a node logs that it still waits for members to answer. It also checks then that its
/// cluster file still exists.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// The result of a search for the node's cluster.
enum SearchResult {
    /// The node at this address is in a cluster.
    Member(String),
    /// All nodes have answered, and none is in a cluster.
    NoCluster,
    /// The search has timed out. No member of a cluster was found, but some nodes have not
    /// answered, or there were none to ask.
    Silence,
}

/// The members that a node asks before it founds a cluster.
#[derive(Debug, Default, PartialEq, Eq)]
struct KnownMembers {
    addresses: Vec<String>,
    /// Whether the node's last cluster had other members, as far as it knows.
    had_others: bool,
}

impl KnownMembers {
    fn of(config: &NodeConfig, identity: &NodeIdentity) -> Self {
        let mut members = Self::default();
        if let Some(path) = &config.cluster_file {
            match ClusterFile::read(path, &identity.cluster_name, &identity.name) {
                Ok(Some(file)) => {
                    members.addresses.extend(file.members.into_iter().map(|member| member.addr));
                    members.had_others = !members.addresses.is_empty();
                }
                Ok(None) => {}
                // The file exists, so the node was in a cluster, although the members of that
                // cluster are unknown.
                Err(error) => {
                    tracing::warn!("{} cannot be read: {error}", path.display());
                    members.had_others = true;
                }
            }
        }
        for address in config.member_addresses() {
            if !members.addresses.contains(&address) {
                members.addresses.push(address);
            }
        }
        members
    }
}

/// Refuses to found a cluster if the cluster file records one, and `is_hopeless` says of that file
/// that no other member can have the cluster.
fn refuse_lost_cluster(
    config: &NodeConfig,
    cluster: &str,
    name: &str,
    is_hopeless: fn(&ClusterFile) -> bool,
) -> Result<(), StartError> {
    let Some(path) = &config.cluster_file else { return Ok(()) };
    match ClusterFile::read(path, cluster, name) {
        Ok(Some(file)) if is_hopeless(&file) => Err(StartError::OnlyDataMissing {
            data: config.data.clone(),
            cluster_file: path.clone(),
        }),
        _ => Ok(()),
    }
}

/// Refuses the missing data of a single node before the start creates any file, which would lie in
/// the way of the disk and make the directory look used.
pub(super) fn check_before_opening(
    config: &NodeConfig,
    mode: &StartMode,
    cluster: &str,
    name: &str,
) -> Result<(), StartError> {
    let is_missing = |name: &str| matches!(config.data.join(name).try_exists(), Ok(false));
    let is_empty = ["identity.json", "meta", "journal", "shards"].into_iter().all(is_missing);
    let has_nobody_to_ask = match mode {
        StartMode::Bootstrap => config.members.is_none(),
        StartMode::Restart => true,
        StartMode::Join(_) => false,
    };
    if is_empty && has_nobody_to_ask {
        refuse_lost_cluster(config, cluster, name, |file| file.members.is_empty())?;
    }
    Ok(())
}

/// Makes a node that has no cluster a member of one. The node founds a new cluster, joins the
/// cluster that `mode` names, or rejoins the cluster that it belonged to.
pub(super) async fn enter(
    config: &NodeConfig,
    dialer: &Arc<Dialer>,
    startup: &StartupService,
    identity: &mut NodeIdentity,
    advertise: &str,
    mode: StartMode,
) -> Result<(), StartError> {
    let joined = match mode {
        _ if identity.rejoins => {
            Some(rejoin(config, dialer, startup, identity, advertise, mode).await?)
        }
        StartMode::Bootstrap => {
            look_for_cluster(config, dialer, startup, identity, advertise).await?
        }
        StartMode::Join(addresses) => {
            let contacts = JoinContacts::new(config, identity, addresses, Some(startup));
            Some(join(config, dialer, identity, advertise, &contacts).await?)
        }
        StartMode::Restart => return Err(StartError::NoCluster),
    };

    identity.founder = joined.is_none();
    if identity.founder {
        // All members that the file lists have answered that they have no cluster.
        refuse_lost_cluster(config, &identity.cluster_name, &identity.name, |_| true)?;
    }
    let (cluster, node) = match joined {
        Some(joined) => (joined.cluster, joined.node),
        None => (ClusterId(dialer.env().next_u128()), NodeId(1)),
    };
    identity.set_member(cluster, node);
    startup.enter();
    Ok(())
}

/// Rejoins the cluster when the data directory still has that cluster's data but has lost its node
/// id. This happens in every start mode, so the node never founds another cluster.
async fn rejoin(
    config: &NodeConfig,
    dialer: &Arc<Dialer>,
    startup: &StartupService,
    identity: &NodeIdentity,
    advertise: &str,
    mode: StartMode,
) -> Result<Joined, StartError> {
    let mut through = KnownMembers::of(config, identity).addresses;
    let mut named = config.member_addresses();
    if let StartMode::Join(addresses) = mode {
        through.extend_from_slice(&addresses);
        named.extend(addresses);
    }

    let until = Instant::now() + config.join_timeout();
    while Instant::now() < until {
        if let SearchResult::Member(living) =
            search(dialer, startup, &through, config.found_after()).await
        {
            return rejoin_through(config, dialer, startup, identity, advertise, named, living)
                .await;
        }
        sleep(DIAL_PAUSE).await;
    }
    Err(StartError::IdentityLost { data: config.data.clone() })
}

/// Looks for a cluster that this node belongs to, and joins it again. Returns `None` if there is
/// none, so that the node may found one.
async fn look_for_cluster(
    config: &NodeConfig,
    dialer: &Arc<Dialer>,
    startup: &StartupService,
    identity: &NodeIdentity,
    advertise: &str,
) -> Result<Option<Joined>, StartError> {
    let members = KnownMembers::of(config, identity);
    if members == KnownMembers::default() {
        return Ok(None);
    }

    let mut timeout =
        if members.had_others { config.found_after() } else { config.transport.connect_timeout };
    let asked = members.addresses.join(",");
    let path = config.cluster_file.as_deref().unwrap_or(Path::new(""));
    let file = path.display();
    if members.had_others {
        tracing::warn!(
            "{file} says that this node belongs to a cluster, and its data directory is empty: looking for \
             that cluster ({asked})"
        );
    } else {
        tracing::info!("checking whether {asked} already belong to a cluster before bootstrapping");
    }

    let living = loop {
        match search(dialer, startup, &members.addresses, timeout).await {
            SearchResult::Member(living) => break living,
            _ if !members.had_others => return Ok(None),
            SearchResult::Silence if path.exists() => tracing::warn!(
                help = format!(
                    "start the other nodes, or mount this node's disk and restart it. Only if the \
                     data of all its nodes is gone for good, stop this node and delete {file}; \
                     after 'quorate init' or in a container, follow 'Starting afresh' in the \
                     manual instead"
                ),
                "this node waits for a member of its cluster ({asked}), and will not bootstrap a \
                 second cluster"
            ),
            _ => {
                tracing::warn!("found no existing cluster at {asked}");
                return Ok(None);
            }
        }
        timeout = REMINDER_INTERVAL;
    };

    tracing::warn!("not bootstrapping: {living} already belongs to a cluster");
    let named = config.member_addresses();
    rejoin_through(config, dialer, startup, identity, advertise, named, living).await.map(Some)
}

/// Asks the nodes at `addresses` whether they are in a cluster, and also listens for members that
/// dial this node.
async fn search(
    dialer: &Arc<Dialer>,
    startup: &StartupService,
    addresses: &[String],
    timeout: Duration,
) -> SearchResult {
    let until = Instant::now() + timeout;
    let mut asked = JoinSet::new();
    for address in addresses {
        let dialer = Arc::clone(dialer);
        let address = address.clone();
        asked.spawn(async move {
            let connection = ask(dialer, address.clone()).await;
            connection.close(Close::Done, "");
            (connection.welcome().cluster != ClusterId(0)).then_some(address)
        });
    }

    let answers = async {
        while let Some(answer) = asked.join_next().await {
            if let Ok(Some(living)) = answer {
                return SearchResult::Member(living);
            }
        }
        if addresses.is_empty() { std::future::pending().await } else { SearchResult::NoCluster }
    };

    tokio::select! {
        biased;
        member = startup.sought() => SearchResult::Member(member.to_string()),
        living = answers => living,
        () = sleep_until(until) => SearchResult::Silence,
    }
}

/// Dials until a node answers.
pub(super) async fn ask(dialer: Arc<Dialer>, address: String) -> Arc<Connection> {
    loop {
        match dialer.dial(&address, NodeId(0)).await {
            Ok(connection) => return connection,
            Err(error) => tracing::debug!("{error}"),
        }
        sleep(DIAL_PAUSE).await;
    }
}

/// Joins the cluster that runs at `member`. If it knows this node's name, the node takes the place
/// of its lost disk. If the cluster refuses the name, the node logs that at once, but keeps asking
/// until the join times out. The node thus exits rarely enough that a service manager does not
/// restart it in a tight loop. It does exit in the end, so that a restart can find a disk that was
/// mounted meanwhile.
async fn rejoin_through(
    config: &NodeConfig,
    dialer: &Dialer,
    startup: &StartupService,
    identity: &NodeIdentity,
    advertise: &str,
    mut named: Vec<String>,
    member: String,
) -> Result<Joined, StartError> {
    // The address that has answered goes first.
    named.sort_by_key(|address| *address != member);
    let contacts = JoinContacts::new(config, identity, named, Some(startup));

    let deadline = Instant::now() + config.join_timeout();
    let mut is_logged = false;
    loop {
        let joined = join_until(config, dialer, identity, advertise, &contacts, deadline).await;
        let JoinFailure { reason, refused } = match joined {
            Ok(joined) => return Ok(joined),
            Err(unjoined) => unjoined,
        };
        if refused != Some(Code::AlreadyExists) {
            return Err(StartError::Join { addresses: member, reason });
        }
        let name = identity.name.clone();
        let data = config.data.clone();
        let known = StartError::DataLost { name, data, member: member.clone(), reason };
        if Instant::now() + REFUSED_PAUSE >= deadline {
            return Err(known);
        }
        if !std::mem::replace(&mut is_logged, true) {
            tracing::error!(help = known.advice().join("; "), "{known}");
        }
        sleep(REFUSED_PAUSE).await;
    }
}
