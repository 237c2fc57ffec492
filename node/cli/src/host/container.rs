//! `quorate container`: the entry point of the image. It sets a directory up at the first start,
//! and then becomes its node.
//!
//! `configuration` reads InfluxDB's file and variables, `endpoints` and `listeners` turn them into
//! settings, and `sources` decides which of them count. `service` puts those together, and `paused`
//! has the switches that would change the data. `health` is the image's health check.
//!
//! Invariants: no gateway listens before the import, the databases, users and scripts of the first
//! start are done. The node does not start while nobody could log in. No file outside the directory
//! is changed, so those of an InfluxDB beside it stay.

mod configuration;
mod earlier_cluster;
mod endpoints;
mod findings;
pub(crate) mod first_import;
mod first_start;
mod health;
mod influxd;
mod last_start;
mod listeners;
pub(crate) mod opened_by_file;
mod paused;
mod pod;
mod service;
mod sources;
mod variables;
pub(super) mod volume;

use std::{
    env,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket},
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use clap::Args;
use quorate_certs::authority::DEFAULT_CLUSTER;
use quorate_client::Env;
use quorate_memory::Machine;

pub(super) use self::last_start::LAST_START;
pub(crate) use self::{first_import::notices, influxd::command_line};
use self::{
    first_import::{FirstImport, InfluxDirectories, InfluxReaderHandle},
    variables::{ContainerVariables, InitialSetup},
};
use super::{
    DIALLED_BY_FILE, DIR_VARIABLE, HostDirectory, HostRecord,
    addresses::{AdvertisedAddress, GATEWAY_PORT, are_families_apart, is_own},
    init,
    join::InvitedNode,
    pods::invitations::WaitPacer,
    unusable,
};
use crate::{
    connect::host_port,
    fail::Fail,
    memory::MemoryAllowance,
    node::settings::{self, NodeFileSettings},
    stop::{StopDeadline, USUAL_LIMIT},
    tell, tell_with_help,
};

/// How long a new node waits for the file of its invitation.
const INVITATION_TIMEOUT: Duration = Duration::from_secs(60);

const EXAMPLES: &str = "\
The first start creates what the variables of InfluxDB's image ask for, and runs the scripts:
  INFLUXDB_DB                                        a database
  INFLUXDB_ADMIN_USER, INFLUXDB_ADMIN_PASSWORD       a user with all rights
  INFLUXDB_USER, INFLUXDB_USER_PASSWORD              a user that reads and
                                                     writes that database
  INFLUXDB_READ_USER, INFLUXDB_READ_USER_PASSWORD    a user that reads it
  INFLUXDB_WRITE_USER, INFLUXDB_WRITE_USER_PASSWORD  a user that writes it
  INFLUXDB_HTTP_AUTH_ENABLED=false                   everybody who reaches the
                                                     port may do everything
  INFLUXDB_GRAPHITE_ENABLED=true                     a listener and its
                                                     database; also _UDP_ and
                                                     _COLLECTD_, and their other
                                                     settings, such as _DATABASE
With _FILE after its name, a variable names a file with the value. A missing password is generated and printed.

InfluxDB's configuration is in its variables, and in /etc/influxdb/influxdb.conf or the file of -config or
INFLUXDB_CONFIG_PATH. The container follows its directories, HTTP address, HTTPS, authentication and
listeners. Other settings on who can connect, such as OpenTSDB or a Unix socket, stop a first start.
So does the import of a retention or a continuous query that InfluxDB has paused. While the retention
is paused, nothing expires.
  QUORATE_ACCEPT_CONFIG_DIFFERENCES=true   start without following those
  QUORATE_ADOPT_INFLUXDB_CONFIG=true       follow the configuration on a volume
                                           that has served under 0.1.9 or earlier

If the first start finds the files of an InfluxDB 1.x, it imports them instead, with their users and
passwords. It then runs no script, and creates only the users that are missing.
  QUORATE_FIRST_START_IMPORT=false         do not import, or end an unfinished
                                           import
  QUORATE_FIRST_START_IMPORT_SPACE=500MiB  the free space to ask for, instead of
                                           the estimate
If InfluxDB has got points or changed logins since, a start exits, and prints the command that
imports them.
  QUORATE_SKIP_INFLUXDB_CHANGE=ID          go on without the one change that
                                           the message names

By default, the gateway serves plain HTTP on port 8086. Variables such as QUORATE__MEMORY change settings,
and win over InfluxDB's.
The command 'influxd' of InfluxDB's image means this command.";

/// Run a node in a container, with the variables of InfluxDB's image
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct ContainerArgs {
    /// Directory for the data, the certificates and the CA
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: PathBuf,
    /// Name or IP address at which other containers reach this node, if a cluster is to grow from
    /// it [default: 127.0.0.1]
    #[arg(long, value_name = "HOST[:PORT]", value_parser = AdvertisedAddress::parse)]
    advertise: Option<AdvertisedAddress>,
    /// Directory of the cluster's invitations, on another volume; if this node loses its data, it
    /// rejoins with its own invitation. Without --advertise, the node is a pod that finds its
    /// invitation by its host name; see 'quorate pods'
    #[arg(long, value_name = "DIR", conflicts_with = "join")]
    invitations: Option<PathBuf>,
    /// File of an invitation, to join its cluster instead of founding one
    #[arg(long, value_name = "FILE", conflicts_with = "advertise")]
    join: Option<PathBuf>,
    /// Take the place of the member that the invitation names, whose data is gone
    #[arg(long, requires = "join")]
    replace: bool,
    /// Addresses of current members, if the nodes that the invitation names have left the cluster
    #[arg(long, value_name = "HOST:PORT,...", value_delimiter = ',', value_parser = host_port, requires = "join")]
    connect: Vec<String>,
    /// Directory of the InfluxQL scripts that the first start runs
    #[arg(long, value_name = "DIR", default_value = "/docker-entrypoint-initdb.d")]
    scripts: PathBuf,
    /// If the command starts as root, it gives the directory to this user and group, and runs as
    /// them
    #[arg(long, env = volume::UID_VARIABLE, value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    uid: Option<u32>,
    /// InfluxDB's configuration file, as its -config names it [default: $INFLUXDB_CONFIG_PATH, or
    /// /etc/influxdb/influxdb.conf]
    #[arg(long, value_name = "FILE", overrides_with = "influxdb_config")]
    influxdb_config: Option<PathBuf>,
    /// Start nothing, but exit with 0 if the container serves; this waits while it starts or
    /// imports
    #[arg(long)]
    health_check: bool,
    /// Serve nothing, but import the points that InfluxDB has got since the first start, and exit
    #[arg(long, conflicts_with = "health_check")]
    import_newer: bool,
    /// Also take what InfluxDB has changed of this user's password and grants, or drop it if
    /// InfluxDB has; may be repeated
    #[arg(long, value_name = "NAME", requires = "import_newer")]
    replace_user: Vec<String>,
    /// Flags of InfluxDB's server that were left out
    #[arg(long, hide = true, value_name = "FLAG")]
    ignored: Vec<String>,
    /// Only read InfluxDB's files for the container that has started this process
    #[arg(long, hide = true)]
    reader: bool,
}

pub(crate) async fn run(args: ContainerArgs, env: Env) -> Result<(), Fail> {
    let host = HostDirectory::at(Some(args.dir.clone()))?;
    if args.health_check {
        return health::check().await;
    }
    if args.reader {
        return first_import::serve(&host, &env).await;
    }

    let mut next = Command::new(env::current_exe().map_err(unusable(Path::new("this program")))?);
    if let Some(uid) = args.uid.filter(|_| rustix::process::geteuid().is_root()) {
        let directories =
            InfluxDirectories::of_configuration(&host, args.influxdb_config.as_deref());
        if FirstImport::root_lacks_capabilities(&args, &host, &directories) {
            let variables = ContainerVariables::read(&args, &host)?;
            let mut import = FirstImport::new(&host, &variables)?;
            import.decide(&args, &variables, &env).await?;
            import.close();
        }

        volume::hand_over(&host.dir, uid)?;
        if FirstImport::needs_reader(&args, &host, &directories) {
            InfluxReaderHandle::new(&host, &directories)?.pass_on(&mut next)?;
        }
        next.args(command_line()?.iter().skip(1)).env(volume::WAS_ROOT, "1").uid(uid).gid(uid);
    } else {
        // The first process of a container ignores the signals that it does not handle.
        let stop = StopDeadline::within(USUAL_LIMIT, false)?;
        for flag in &args.ignored {
            tell_with_help(
                &format!("warning: InfluxDB's {flag} has no effect"),
                &["variables such as QUORATE__MEMORY change settings"],
            );
        }
        let mut variables = ContainerVariables::read(&args, &host)?;
        let mut import = FirstImport::new(&host, &variables)?;
        if args.import_newer {
            return tokio::select! {
                () = stop.requested() => {
                    Err(Fail::failed("interrupted").help("the same command continues the import"))
                }
                ended = Box::pin(import_newer(&args, &host, &variables, import, &env)) => ended,
            };
        }

        let record = tokio::select! {
            () = stop.requested() => return Ok(()),
            record = prepare(&args, &host, &mut variables, &mut import, &env) => record?,
        };

        variables.service.begin(&host)?;
        import.close();
        InfluxReaderHandle::withhold_from(&mut next);
        if let Some(seconds) = variables.service.paused.retention_grace_s {
            // This replaces the user's variable, which would win over the node's file.
            next.env("QUORATE__RETENTION_GRACE_S", seconds.to_string());
        }
        // The node may refuse these flags in the other order, as those of a script of 0.1.6.
        next.arg("node")
            .arg("--certs")
            .arg(host.certs())
            .arg("--config")
            .arg(host.config())
            .args(record.start_flags());
    }
    Err(Fail::failed(format!("cannot start the node: {}", next.exec())))
}

/// Imports what InfluxDB has changed since the first start. The node has the settings of its last
/// start, because this command line replaces the service's own.
async fn import_newer(
    args: &ContainerArgs,
    host: &HostDirectory,
    variables: &ContainerVariables,
    mut import: FirstImport,
    env: &Env,
) -> Result<(), Fail> {
    volume::check(host)?;
    let Some(record) = host.record()?.filter(|_| host.has_run()) else {
        return Err(Fail::failed(format!("no node has run in {}", host.dir.display()))
            .help("give this container the volumes and variables of the service"));
    };
    let (_lock, _) = host.lock()?;

    let NodeFileSettings { node, hosted, memory } = load_for_start(host, variables)?;
    crate::files::raise();
    memory.install(Some(&node), Some(&hosted.gateway_settings));

    let ended = import.import_meantime(&args.replace_user, &record, node, env).await;
    import.close();
    ended
}

async fn prepare(
    args: &ContainerArgs,
    host: &HostDirectory,
    variables: &mut ContainerVariables,
    import: &mut FirstImport,
    env: &Env,
) -> Result<HostRecord, Fail> {
    import.decide(args, variables, env).await?;
    volume::check(host)?;
    volume::check_disk(host)?;
    variables.service.check(host)?;

    if let (Some(dir), None) = (&args.invitations, &args.advertise) {
        return pod::prepare(args, dir, host, variables, import, env).await;
    }

    let (_lock, earlier) = host.lock()?;
    if let Some(file) = args.join.as_ref().filter(|_| !host.has_run()) {
        wait_for_invitation(file).await?;
    }
    let invited =
        match args.join.as_ref().map(|file| InvitedNode::read(Some(file), env)).transpose() {
            // A member needs no invitation, so its file may be gone, empty or expired. Docker puts
            // a directory in its place.
            Err(Fail::Failed(why)) if host.has_run() => {
                tell(&format!(
                    "note: this node has joined, and starts without an invitation ({why})"
                ));
                None
            }
            read => read?,
        };

    // Installing it again would take back the CAs that were added since.
    let invited =
        invited.filter(|invited| !host.cluster_file().exists() || !invited.is_installed(host, env));

    let (record, advertised) = if let Some(mut invited) = invited {
        invited.connect_to(&args.connect);
        invited.listen = Some(listen_address(host, &invited.advertised));
        (invited.accept(host, earlier, args.replace, env).await?, invited.advertised)
    } else {
        let advertised = advertised(args, host)?;
        let invitations = args.invitations.as_ref().filter(|_| !host.has_run());
        let own = invitations.map(|dir| earlier_cluster::invitation(dir, &advertised, env));
        match (own.transpose()?.flatten(), earlier) {
            (Some(invited), earlier) => {
                (invited.accept(host, earlier, true, env).await?, advertised)
            }
            (None, Some(record))
                if host.has_run() && (args.join.is_some() || !record.seeds.is_empty()) =>
            {
                (record, advertised)
            }
            (None, earlier) => {
                return found(args, host, earlier, variables, import, &advertised, env).await;
            }
        }
    };

    if !host.has_run() {
        variables.service.join()?;
    }
    variables.note_that_they_are_unused("this node has joined a cluster");
    configure(host, &advertised, variables).map(|()| record)
}

/// Waits while the directory of an invitation is there, and the file is not. Another container may
/// be about to write it.
async fn wait_for_invitation(file: &Path) -> Result<(), Fail> {
    let mut pacer = WaitPacer::new(INVITATION_TIMEOUT);
    while file.parent().is_some_and(Path::is_dir) && matches!(file.try_exists(), Ok(false)) {
        let file = file.display();
        let why = format!(
            "the invitation {file} does not exist. Make it with 'quorate invite NAME --advertise \
             HOST' on the node that has the CA"
        );
        pacer.pause(&why).await?;
    }
    Ok(())
}

/// The address of a node that has no invitation. A node that others dial keeps its address unless
/// it is given another.
fn advertised(args: &ContainerArgs, host: &HostDirectory) -> Result<AdvertisedAddress, Fail> {
    let is_dialled = args.join.is_some() || !host.members().is_empty();
    let present = host.setting("advertise").filter(|_| is_dialled);
    let default = || AdvertisedAddress::parse(present.as_deref().unwrap_or("127.0.0.1"));
    args.advertise.clone().map_or_else(default, Ok).map_err(Fail::failed)
}

/// Prepares the node that founds the cluster, or has founded it.
async fn found(
    args: &ContainerArgs,
    host: &HostDirectory,
    earlier: Option<HostRecord>,
    variables: &ContainerVariables,
    import: &mut FirstImport,
    advertised: &AdvertisedAddress,
    env: &Env,
) -> Result<HostRecord, Fail> {
    // Once the node has a certificate, the commands beside it may be the ones that dial.
    if !host.has_run() && !host.certs().exists() && !advertised.is_loopback() {
        let time = Duration::from_secs(load(None, None)?.node.found_after_s);
        // Outside a stack with shared invitations, the packet may be a stranger's, and must not
        // block the volume for good.
        let memory = args.invitations.as_ref().map(|_| host.dir.join(DIALLED_BY_FILE));
        earlier_cluster::listen(listen_address(host, advertised), time, memory.as_deref()).await?;
    }
    let record = init::founder(host, earlier, "n1")?;
    host.save(&record)?;
    let name = record.name.clone();
    let sans = advertised.names(&[]);
    let certify = || init::certify(host, DEFAULT_CLUSTER, &name, &sans, env.unix_time());
    configure(host, advertised, variables)?;
    start_first(args, host, record, variables, import, certify, env).await
}

fn load(file: Option<&Path>, machine: Option<Machine>) -> Result<NodeFileSettings, Fail> {
    settings::open(file, |text| settings::read(text, MemoryAllowance::new(None, machine), true))
}

/// The settings of a node that runs in this process.
fn load_for_start(
    host: &HostDirectory,
    variables: &ContainerVariables,
) -> Result<NodeFileSettings, Fail> {
    let mut settings = load(Some(&host.config()), Machine::read())?;
    if let Some(seconds) = variables.service.paused.retention_grace_s {
        settings.node.retention_grace_s = seconds;
    }
    Ok(settings)
}

/// Takes the configured founder through its first start, unless that is over. `certify` gives the
/// node its certificate.
async fn start_first(
    args: &ContainerArgs,
    host: &HostDirectory,
    mut record: HostRecord,
    variables: &ContainerVariables,
    import: &mut FirstImport,
    certify: impl FnOnce() -> Result<(), Fail>,
    env: &Env,
) -> Result<HostRecord, Fail> {
    let NodeFileSettings { node, hosted, memory } = load_for_start(host, variables)?;
    let is_open = hosted.gateway_settings.open;
    if record.is_finished && (is_open || record.is_closed) {
        variables.note_that_they_are_unused("the first start is over");
        import.warn_of_passwords(&variables.service);
        return Ok(record);
    }

    let is_used = import.is_used_volume();
    let scripts = if is_used { Vec::new() } else { first_start::scripts(&args.scripts, &record)? };
    if !is_open && !is_used && !host.has_run() && !variables.has_users && scripts.is_empty() {
        return Err(variables::nobody_can_log_in());
    }

    // An unreadable file stops a first start before it founds a cluster.
    let setup = if record.is_finished { None } else { Some(InitialSetup::read()?) };
    import.begin()?;
    certify()?;

    let _http = import.serve_progress(&node).await?;
    if import.is_due() {
        // The node takes writes at full speed now. The reader has the share of the gateway, which
        // does not run yet.
        crate::files::raise();
        memory.install(Some(&node), Some(&hosted.gateway_settings));
    }

    let least_free = node.journal.segment_bytes;
    let inputs = first_start::FirstStartInputs {
        variables,
        scripts: &scripts,
        setup: setup.as_ref(),
        import,
    };
    let ended =
        first_start::run(host, &mut record, node, &hosted.gateway_settings, inputs, env).await;
    ended.map_err(|fail| import.explain(fail, least_free))?;
    if !is_open && !record.is_closed {
        return Err(variables::nobody_can_log_in());
    }

    import.warn_of_passwords(&variables.service);
    Ok(record)
}

fn configure(
    host: &HostDirectory,
    advertised: &AdvertisedAddress,
    variables: &ContainerVariables,
) -> Result<(), Fail> {
    let service = &variables.service;
    let (listen, usual) = wildcards(advertised);
    let gateway = service.endpoints.address.clone().unwrap_or_else(|| usual.into());

    service.remember(host)?;
    host.configure(Some(format!(
        "# Each start writes this file again. Variables such as QUORATE__MEMORY override it.\n{}http = \"{}\"\n{}",
        host.common_settings(advertised, listen, gateway),
        health::ADDRESS,
        service.settings()
    )))
}

/// Where the node will listen.
fn listen_address(host: &HostDirectory, advertised: &AdvertisedAddress) -> SocketAddr {
    let set = host.setting("listen").and_then(|address| address.parse().ok());
    set.unwrap_or_else(|| wildcards(advertised).0)
}

/// The addresses on which the node and its gateway listen. The wildcard of IPv6 takes IPv4 too.
fn wildcards(advertised: &AdvertisedAddress) -> (SocketAddr, SocketAddr) {
    let any = |is_both, port| {
        if is_both {
            SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))
        } else {
            SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))
        }
    };
    let found = advertised.resolve();
    // The gateway dials a node that listens on IPv6 at ::1, which Docker may have turned off.
    let node = (found.is_empty() || found.iter().any(IpAddr::is_ipv6))
        && is_own(Ipv6Addr::LOCALHOST.into());
    let gateway = if are_families_apart() { node } else { UdpSocket::bind(any(true, 0)).is_ok() };
    (any(node, advertised.port), any(gateway, GATEWAY_PORT))
}
