//! Prepares the node of a pod. All pods have the same command, and a pod with an empty volume waits
//! until it can join.
//!
//! Invariants: a pod founds a cluster only on the order of `quorate pods found`, and never again
//! after its first start. It joins only when the founder's first start is over, so no gateway
//! serves before the users and databases exist. A member needs no invitation, and takes only
//! further host names from its own. A pod never uses an identity of another namespace, and joins
//! only under a name that leads to itself. A waiting pod does not exit, because Kubernetes would
//! start it again later and later.

use std::{path::Path, time::Duration};

use quorate_certs::Credentials;
use quorate_client::{Client, Env, config::ClientConfig};
use quorate_node::{start::StandIn, tools::Inventory};

use super::{
    ContainerArgs, configure, first_import::FirstImport, listen_address, start_first,
    variables::ContainerVariables,
};
use crate::{
    fail::Fail,
    host::{
        HostDirectory, HostRecord,
        addresses::AdvertisedAddress,
        invite::record_certificate,
        pods::invitations::{PodInvitations, PodProbeAnswer, WaitPacer, in_directory},
    },
    tell,
};

/// The stand-in of a waiting pod, with the certificate that it shows.
type ListeningStandIn = Option<(StandIn, Credentials)>;

pub(super) async fn prepare(
    args: &ContainerArgs,
    dir: &Path,
    host: &HostDirectory,
    variables: &mut ContainerVariables,
    import: &mut FirstImport,
    env: &Env,
) -> Result<HostRecord, Fail> {
    if Inventory::left(&host.data()) {
        return Err(Fail::failed("the node of this pod has left its cluster")
            .help("scale the StatefulSet down, and delete the pod's volume claim")
            .help(
                "with a new volume and a new invitation from 'quorate pods invite', the pod can \
                 join again",
            ));
    }

    let mut pacer = WaitPacer::new(Duration::MAX);
    while let Err(Fail::Failed(why)) = host.check_namespace() {
        pacer.pause(&why.to_string()).await?;
    }
    let (_lock, _) = host.lock()?;

    let mut stand_in = None;
    loop {
        match host.record()? {
            Some(record) if record.seeds.is_empty() && !record.is_finished => {
                close(&mut stand_in).await;
                return found(args, dir, host, record, variables, import, env).await;
            }
            Some(record) if host.has_run() => {
                if let Err(Fail::Failed(why)) = install_host_names(dir, host) {
                    tell(&format!(
                        "warning: cannot add the new host names of the invitation to this pod's certificate: {why}"
                    ));
                }
                return resume(host, record, variables);
            }
            _ => {}
        }

        match try_to_join(dir, host, &mut stand_in, env).await {
            Ok((record, advertised)) => {
                variables.service.join()?;
                return configure(host, &advertised, variables).map(|()| record);
            }
            Err(Fail::Failed(why)) => pacer.pause(&why.to_string()).await?,
            Err(other) => return Err(other),
        }
    }
}

/// Frees the node's port.
async fn close(stand_in: &mut ListeningStandIn) {
    if let Some((stand_in, _)) = stand_in.take() {
        stand_in.close().await;
    }
}

/// Gives a member's certificate the names that `quorate pods invite --san` has added to its
/// invitation.
fn install_host_names(dir: &Path, host: &HostDirectory) -> Result<(), Fail> {
    for invitation in in_directory(dir)? {
        let added = invitation.install_host_names(&host.certs()).map_err(Fail::advised)?;
        if !added.is_empty() {
            tell(&format!("note: this pod's certificate now also names {}", added.join(", ")));
        }
    }
    Ok(())
}

/// Prepares a member, which keeps its address.
fn resume(
    host: &HostDirectory,
    mut record: HostRecord,
    variables: &ContainerVariables,
) -> Result<HostRecord, Fail> {
    let address = host.setting("advertise").unwrap_or_default();
    let advertised = AdvertisedAddress::parse(&address)
        .map_err(|why| Fail::failed(format!("advertise in {}: {why}", host.config().display())))?;
    variables.note_that_they_are_unused("the first start is over");
    configure(host, &advertised, variables)?;
    // Without seeds, a node that has lost its data would found a cluster.
    if record.seeds.is_empty() {
        record.seeds.push(address);
    }
    Ok(record)
}

/// Carries out the order of `quorate pods found`, or continues with it.
async fn found(
    args: &ContainerArgs,
    dir: &Path,
    host: &HostDirectory,
    record: HostRecord,
    variables: &ContainerVariables,
    import: &mut FirstImport,
    env: &Env,
) -> Result<HostRecord, Fail> {
    let all = PodInvitations::read(dir, env)?;
    let own = all.oldest()?;
    tell(&format!("note: founding the cluster as {}", own.name));
    let install = || own.install(host);
    configure(host, &own.advertised, variables)?;
    let mut record = start_first(args, host, record, variables, import, install, env).await?;
    record.seeds = all.addresses();
    host.save(&record).map(|()| record)
}

/// Joins the cluster of the other pods, if they have one. Until then, a stand-in tells them that
/// this pod has none.
async fn try_to_join(
    dir: &Path,
    host: &HostDirectory,
    stand_in: &mut ListeningStandIn,
    env: &Env,
) -> Result<(HostRecord, AdvertisedAddress), Fail> {
    let all = PodInvitations::read(dir, env)?;
    let newest = all.newest()?;
    let credentials = all.newest()?.credentials(env)?;
    let listen = listen_address(host, &newest.advertised);

    // The operator may have begun again with another CA.
    if stand_in.as_ref().is_none_or(|(_, shown)| shown.chain() != credentials.chain()) {
        close(stand_in).await;
        let started = StandIn::start(env, listen, credentials.clone())
            .map_err(|error| crate::node::advised(&error, error.advice()))?;
        *stand_in = Some((started, credentials.clone()));
    }

    let answers = all.ask_others(env).await?;
    let members = answers.iter().filter(|(_, answer)| *answer == PodProbeAnswer::Member);
    let members: Vec<_> = members.map(|(address, _)| address.clone()).collect();
    if members.is_empty() {
        let silence = answers.iter().find_map(|(_, answer)| answer.silence());
        return Err(Fail::failed(format!(
            "this pod has no data, and no other pod answers as a member{}. It joins when one does. {}",
            silence.map(|why| format!(" ({why})")).unwrap_or_default(),
            all.first_pod().map_or_else(
                |missing| format!("It does not create a cluster, because {missing}"),
                |first| format!("If the cluster is new, run 'quorate pods found' in {first}")
            )
        )));
    }

    let own_start = stand_in.as_ref().map(|(stand_in, _)| stand_in.start_id());
    all.check_own_name(own_start, env).await?;

    let client = Client::builder().seeds(members.clone()).credentials(credentials);
    let client = client.env(env.clone()).connect().await?;
    let chosen = async {
        // An old map could lack that a name has left.
        let map = client.current_map(ClientConfig::default().connect_timeout).await;
        let map = map.map_err(|error| {
            Fail::from(error)
                .help("a pod joins only while more than half of the members are up")
                .help(
                    "if the members' data is gone for good, run 'quorate node-ctl recover' in a \
                     pod that has its data",
                )
        })?;
        // The first start ends by recording the founder's certificate.
        if client.admin().definitions().await?.certificates().next().is_none() {
            return Err(Fail::failed("the first pod is still creating users and databases"));
        }

        let chosen = all.choose(&map)?;
        for certificate in &all.certificates {
            // A full list of records keeps nobody out, and has its own notice.
            let _ = record_certificate(&client, certificate).await;
        }
        Ok(chosen)
    };
    let chosen = chosen.await;
    client.close().await;

    let invited = chosen?.through(members, listen);
    close(stand_in).await;
    let record = invited.accept(host, None, true, env).await?;
    tell(&format!("note: joining the cluster as {}", record.name));
    Ok((record, invited.advertised))
}
