//! `quorate join`: makes this host a node of the cluster that has invited it.
//!
//! Invariant: an empty directory under a member's name looks like a lost disk, and takes that
//! member's place. So the name must be free, unless this host has joined under it before, or the
//! user asks to replace the member.
//!
//! The nodes that an invitation names may have left since. A returning member is then found by the
//! others, which keep dialling its address, and a new host needs `--connect`.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use quorate_certs::{Credentials, Invitation, IssueError};
use quorate_client::{Client, Env, config::ClientConfig};
use quorate_node::{NodeConfig, start::StandIn};
use tokio::time::timeout;

use super::{
    HostDirectory, HostRecord,
    addresses::{AdvertisedAddress, NodeSetupFlags},
    reach,
};
use crate::{
    connect::{explain_invitation, host_port},
    fail::Fail,
    output::Output,
    tell,
};

const EXAMPLES: &str = "\
Examples:
  sudo quorate join n2.invite
  quorate join n2.invite --dir ~/quorate        without root and systemd
  sudo quorate join n2.invite --replace         on a new machine, for a host that is gone

'quorate invite' makes the invitation. The command checks that the members reach this host, installs
the certificate, writes the configuration, starts the node with a gateway for HTTPS, and returns when
the node is a healthy member. If the command is interrupted, repeat it. With a new invitation for the
same name, it renews the node's certificate.

Other commands on this host find the cluster without flags. After --dir, set QUORATE_DIR for them.";

const TWO_HOSTS: &str = "
Two hosts are less available than one: while either is down, writes and reads at quorum fail. A third
host is needed, and then any one may be down.

Next, on the host that has the CA:
  quorate invite NAME --advertise HOST";

/// Make this host a node of the cluster that has invited it
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct JoinArgs {
    /// File of the invitation, or - for standard input [default: QUORATE_INVITE, or the file in
    /// QUORATE_INVITE_FILE]
    #[arg(value_name = "FILE")]
    file: Option<PathBuf>,
    /// Take the place of the member of this name, whose data is gone
    #[arg(long)]
    replace: bool,
    /// Addresses of current members, if the nodes that the invitation names have left the cluster
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = host_port)]
    connect: Vec<String>,
    #[command(flatten)]
    place: NodeSetupFlags,
}

/// A node's invitation that was checked.
pub(super) struct InvitedNode {
    invitation: Invitation,
    pub(super) name: String,
    pub(super) advertised: AdvertisedAddress,
    /// Where the node will listen. If this is set, the members must reach the host there before it
    /// joins.
    pub(super) listen: Option<SocketAddr>,
}

impl InvitedNode {
    pub(super) fn read(file: Option<&Path>, env: &Env) -> Result<Self, Fail> {
        let file =
            file.map(|file| if file == Path::new("-") { Path::new("/dev/stdin") } else { file });
        let invitation =
            file.map_or_else(Invitation::from_env, |file| Invitation::read(file).map(Some));
        let invitation = invitation.map_err(Fail::advised)?;
        let invitation = invitation
            .ok_or_else(|| Fail::usage("name the file that 'quorate invite' has made"))?;
        Self::of(invitation, env)
    }

    pub(super) fn of(invitation: Invitation, env: &Env) -> Result<Self, Fail> {
        let name = invitation
            .credentials(env.unix_time())
            .map_err(Fail::advised)?
            .identity()
            .name()
            .to_owned();
        let Some(advertised) = invitation
            .advertise
            .as_deref()
            .and_then(|address| AdvertisedAddress::parse(address).ok())
        else {
            return Err(Fail::failed(format!("this invitation is for the client {name}")).help(
                "make an invitation for a host with 'quorate invite NAME --advertise HOST'",
            ));
        };
        Ok(Self { invitation, name, advertised, listen: None })
    }

    /// This invitation with other members to ask, who must reach the host at `listen`.
    pub(super) fn through(&self, seeds: Vec<String>, listen: SocketAddr) -> Self {
        let mut invitation = self.invitation.clone();
        invitation.seeds = seeds;
        let name = self.name.clone();
        let advertised = self.advertised.clone();
        Self { invitation, name, advertised, listen: Some(listen) }
    }

    /// Asks these members in place of those of the invitation, if there are any.
    pub(super) fn connect_to(&mut self, members: &[String]) {
        if !members.is_empty() {
            self.invitation.seeds = members.to_vec();
        }
    }

    pub(super) fn credentials(&self, env: &Env) -> Result<Credentials, Fail> {
        self.invitation.credentials(env.unix_time()).map_err(Fail::advised)
    }

    /// Gives the host the certificate of this invitation.
    pub(super) fn install(&self, host: &HostDirectory) -> Result<(), Fail> {
        self.invitation.install(&host.certs()).map_err(|error| match error {
            IssueError::OtherAuthority(_) => Fail::advised(error).help(host.reset_advice()),
            other => Fail::advised(other),
        })
    }

    /// Whether the host has the certificate of this invitation.
    pub(super) fn is_installed(&self, host: &HostDirectory, env: &Env) -> bool {
        let present = Credentials::load(&host.certs(), env.unix_time()).ok();
        let both = present.zip(self.invitation.credentials(env.unix_time()).ok());
        both.is_some_and(|(present, invited)| present.chain() == invited.chain())
    }

    /// Checks that this host may have the name and that the members reach it, and installs the
    /// certificate.
    pub(super) async fn accept(
        &self,
        host: &HostDirectory,
        earlier: Option<HostRecord>,
        replace: bool,
        env: &Env,
    ) -> Result<HostRecord, Fail> {
        let earlier = earlier.filter(|_| host.has_run());
        let is_founder = earlier.as_ref().is_some_and(|record| record.seeds.is_empty());
        let mut record = earlier
            .unwrap_or_else(|| HostRecord { name: self.name.clone(), ..HostRecord::default() });
        if record.name != self.name {
            return Err(Fail::failed(format!(
                "this host is node {} of a cluster, and the invitation is for {}, so nothing was \
                 changed",
                record.name, self.name
            ))
            .help(host.reset_advice()));
        }

        let mut invitation = self.invitation.clone();
        // Only a member writes the cluster file.
        if !host.cluster_file().exists() {
            let client = self.connect(&mut invitation, replace || host.has_run(), env).await?;
            let checked = async {
                self.check_name(host, &client, replace).await?;
                let Some(listen) = self.listen else { return Ok(()) };
                let advertised = self.advertised.address();
                reach::before_joining(&client, &self.invitation, listen, &advertised, env).await
            };
            let checked = checked.await;
            client.close().await;
            checked?;
        }

        // A founder has no seeds, and keeps starting with `--bootstrap`.
        if !is_founder && !invitation.seeds.is_empty() {
            record.seeds = invitation.seeds;
        }
        host.save(&record)?;
        self.install(host).map(|()| record)
    }

    /// Connects to the cluster. If the seeds of a returning member fail, a member that dials this
    /// host becomes the first seed.
    async fn connect(
        &self,
        invitation: &mut Invitation,
        is_returning: bool,
        env: &Env,
    ) -> Result<Client, Fail> {
        let connect = |invitation: &Invitation| {
            Client::builder().invitation(invitation.clone()).env(env.clone()).connect()
        };
        let error = match connect(invitation).await {
            Ok(client) => return Ok(client),
            Err(error) => error,
        };

        if is_returning && let Some(member) = self.dialling_member(env).await {
            invitation.seeds.insert(0, member.to_string());
            if let Ok(client) = connect(invitation).await {
                return Ok(client);
            }
        }

        Err(explain_invitation(error))
    }

    /// Listens in the place of the node for as long as members take to dial a lost one, and returns
    /// the first that does.
    async fn dialling_member(&self, env: &Env) -> Option<SocketAddr> {
        let stand_in = StandIn::start(env, self.listen?, self.credentials(env).ok()?).ok()?;
        let time = Duration::from_secs(NodeConfig::default().found_after_s);
        tell(&format!(
            "note: the nodes in the invitation did not admit this host, so it waits {time:?} for \
             members to connect to {}",
            self.name
        ));

        let member = timeout(time, stand_in.sought()).await.ok();
        stand_in.close().await;
        member
    }

    async fn check_name(
        &self,
        host: &HostDirectory,
        client: &Client,
        replace: bool,
    ) -> Result<(), Fail> {
        if !replace {
            let current = client.current_map(ClientConfig::default().connect_timeout).await;
            current.map_err(|error| {
                Fail::from(error)
                    .help(
                        "a node joins only while more than half of the members are up, so start \
                         those that are down",
                    )
                    .help(
                        "if those members are gone for good, run 'quorate node-ctl recover' on a \
                         member",
                    )
                    .help("if this host takes the place of one of them, add --replace")
            })?;
        }
        let map = client.map();
        let name = &self.name;
        let member = map.active_nodes().find(|node| node.name == *name);
        match member {
            Some(node) if replace || (host.has_run() && node.addr == self.advertised.address()) => {
                Ok(())
            }
            Some(node) => Err(Fail::failed(format!(
                "{name} is already a member, at {}, and an invitation is for one host",
                node.addr
            ))
            .help("invite this host under another name")
            .help(format!("or add --replace if the data of {name} is gone for good"))),
            None if map.nodes.iter().any(|node| node.name == *name) => Err(Fail::failed(format!(
                "{name} is a former member, whose name cannot be used again"
            ))
            .help("invite this host under another name")),
            None => Ok(()),
        }
    }
}

pub(crate) async fn run(args: JoinArgs, env: Env) -> Result<(), Fail> {
    let mut invited = InvitedNode::read(args.file.as_deref(), &env)?;
    invited.connect_to(&args.connect);
    let host = HostDirectory::at(args.place.dir.clone())?;
    host.check_service()?;
    let (_lock, earlier) = host.lock()?;
    let configuration = args.place.configuration(&host, &invited.advertised)?;
    invited.listen = reach::listen_address(&host, configuration.as_deref());
    let record = invited.accept(&host, earlier, args.replace, &env).await?;
    host.configure(configuration)?;
    let client = host.client(&env)?;
    let started = async {
        host.start(&record, &client).await?;
        reach::after_joining(&client, &record.name).await
    };
    let started = started.await;
    let members = client.map().active_nodes().count();
    client.close().await;
    started?;
    let mut out = Output::new();
    out.line(&format!(
        "{} is a healthy member, one of {members}.\n\n{}\n",
        record.name,
        host.summary(&invited.advertised)
    ))?;
    out.line("The invitation is a secret, and is no longer needed: delete all its copies.")?;
    out.line(if members == 2 { TWO_HOSTS } else { "\nNext:\n  quorate status --wait replicated" })?;
    out.flush()
}
