//! `quorate container`: the entry point of the image. It sets a directory up at the first start, and then becomes its node.
//!
//! Invariants: nothing listens for HTTP before the databases, users and scripts of the first start are done. The node does not
//! start while nobody could log in. Nothing outside the directory is changed, so the files of an InfluxDB beside it stay.

mod first_start;
mod variables;

use std::{
    env, fs,
    net::{Ipv4Addr, SocketAddr},
    os::unix::{fs::chown, process::CommandExt},
    path::{Path, PathBuf},
    process::Command,
};

use clap::Args;
use quorate_certs::authority::DEFAULT_CLUSTER;
use quorate_client::Env;
use rustix::fs::{Access, access};

use self::variables::Variables;
use super::{
    DIR_VARIABLE, Host, Record,
    addresses::{Advertised, GATEWAY_PORT},
    init,
    join::Invited,
    unusable,
};
use crate::{fail::Fail, memory::Memory, node::settings, signals::stop_signal, tell};

const EXAMPLES: &str = "\
The first start creates what the variables of InfluxDB's image ask for, and runs the scripts:
  INFLUXDB_DB                                          a database
  INFLUXDB_ADMIN_USER, INFLUXDB_ADMIN_PASSWORD         a user with all rights
  INFLUXDB_USER, INFLUXDB_USER_PASSWORD                a user that reads and writes that database
  INFLUXDB_READ_USER, INFLUXDB_READ_USER_PASSWORD      a user that reads it
  INFLUXDB_WRITE_USER, INFLUXDB_WRITE_USER_PASSWORD    a user that writes it
  INFLUXDB_HTTP_AUTH_ENABLED=false                     everybody who reaches the port may do everything
With _FILE after its name, a variable names a file with the value. A missing password is generated and printed.

The gateway serves plain HTTP on port 8086. Variables such as QUORATE__MEMORY change settings.";

/// Run a node in a container, with the variables of InfluxDB's image
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Container {
    /// Directory for the data, the certificates and the CA
    #[arg(long, env = DIR_VARIABLE, value_name = "DIR")]
    dir: PathBuf,
    /// Name or IP address at which other containers reach this node, if a cluster is to grow from it
    #[arg(long, value_name = "HOST[:PORT]", value_parser = Advertised::parse, default_value = "127.0.0.1")]
    advertise: Advertised,
    /// File of an invitation, to join its cluster instead of founding one
    #[arg(long, value_name = "FILE", conflicts_with = "advertise")]
    join: Option<PathBuf>,
    /// Take the place of the member that the invitation names, whose data is gone
    #[arg(long, requires = "join")]
    replace: bool,
    /// Directory of the InfluxQL scripts that the first start runs
    #[arg(long, value_name = "DIR", default_value = "/docker-entrypoint-initdb.d")]
    scripts: PathBuf,
    /// If the command starts as root, it gives the directory to this user and group, and runs as them
    #[arg(long, env = "QUORATE_UID", value_name = "ID", value_parser = clap::value_parser!(u32).range(1..))]
    uid: Option<u32>,
}

pub(crate) async fn run(args: Container, env: Env) -> Result<(), Fail> {
    let host = Host::at(Some(args.dir.clone()))?;
    let mut next = Command::new(env::current_exe().map_err(unusable(Path::new("this program")))?);
    if let Some(uid) = args.uid.filter(|_| rustix::process::geteuid().is_root()) {
        let give =
            fs::create_dir_all(&host.dir).and_then(|()| chown(&host.dir, Some(uid), Some(uid)));
        give.map_err(unusable(&host.dir))?;
        next.args(env::args_os().skip(1)).uid(uid).gid(uid);
    } else {
        // The first process of a container ignores the signals that it does not handle.
        let record = tokio::select! {
            () = stop_signal(false)? => return Ok(()),
            record = prepare(&args, &host, &env) => record?,
        };
        next.arg("node")
            .arg("--config")
            .arg(host.config())
            .arg("--certs")
            .arg(host.certs())
            .args(record.start_flags());
    }
    Err(Fail::failed(format!("cannot start the node: {}", next.exec())))
}

async fn prepare(args: &Container, host: &Host, env: &Env) -> Result<Record, Fail> {
    let variables = Variables::read()?;
    check_volume(&host.dir)?;
    let (_lock, earlier) = host.lock()?;
    let configure = |advertised: &Advertised| {
        let any = |port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port));
        host.configure(Some(format!(
            "# Each start writes this file again. Variables such as QUORATE__MEMORY override it.\n{}\
             http = \"127.0.0.1:7180\"\ngateway_settings.plain = true\ngateway_settings.open = {}\n",
            host.common_settings(advertised, any(advertised.port), any(GATEWAY_PORT)),
            variables.is_open
        )))
    };
    if let Some(file) = &args.join {
        // The invitation may be deleted once the node is a member.
        let member = earlier.clone().filter(|_| host.cluster_file().exists() && !file.exists());
        if let Some((record, address)) = member.zip(host.setting("advertise")) {
            return configure(&Advertised::parse(&address).map_err(Fail::failed)?).map(|()| record);
        }
        let invited = Invited::read(Some(file), env)?;
        let record = invited.accept(host, earlier, args.replace, env).await?;
        return configure(&invited.advertised).map(|()| record);
    }
    let mut record = init::founder(host, earlier, "n1")?;
    host.save(&record)?;
    configure(&args.advertise)?;
    let settings =
        settings::open(Some(&host.config()), |text| settings::read(text, Memory::default(), true))?;
    let is_open = settings.hosted.gateway_settings.open;
    if !record.is_finished || !(is_open || record.is_closed) {
        let scripts = first_start::scripts(&args.scripts, &record)?;
        if !is_open && !host.has_run() && variables.users.is_empty() && scripts.is_empty() {
            return Err(variables::nobody_can_log_in());
        }
        init::certify(
            host,
            (DEFAULT_CLUSTER, &record.name),
            &args.advertise.names(&[]),
            env.unix_time(),
        )?;
        first_start::run((host, &mut record), settings.node, (&variables, &scripts), env).await?;
    }
    if is_open || record.is_closed { Ok(record) } else { Err(variables::nobody_can_log_in()) }
}

/// Checks that the directory can be written, and points to the import if an InfluxDB has used the volume.
fn check_volume(dir: &Path) -> Result<(), Fail> {
    let volume = dir.parent().unwrap_or(dir);
    if ["meta/meta.db", "wal"].iter().any(|name| volume.join(name).exists()) {
        tell(&format!(
            "warning: {} has the files of an InfluxDB, which Quorate neither reads nor changes. To copy their points, run \
             InfluxDB on them beside this container, and then run 'quorate import influx URL' in this one",
            volume.display()
        ));
    }
    match dir.ancestors().find(|it| it.exists()).filter(|it| access(*it, Access::WRITE_OK).is_err())
    {
        None => Ok(()),
        Some(closed) => Err(Fail::failed(format!(
            "this user may not write to {}; start the container once as root ('--user 0', or 'user: root' in a Compose \
             file), and it takes {} for its own user and gives up root",
            closed.display(),
            dir.display()
        ))),
    }
}
