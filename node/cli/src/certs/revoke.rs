//! `quorate certs revoke`: revokes certificates in the cluster's metadata, or in the list of a CA's
//! directory.
//!
//! Invariant: the command never revokes the certificate that it uses itself, so that an admin is
//! left. It refuses the serial number of a CA before it revokes anything. Its report tells new
//! revocations from earlier ones.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use clap::Args;
use quorate_certs::{
    Authority, Config, Serial, UnixTime, files::LEAF_CERT, revocation::IsAuthority, show,
};
use quorate_client::{Client, Env};
use quorate_protocol::{
    definition::{Certificate, Edit},
    shell,
};
use serde_json::json;

use crate::{
    connect::ConnectFlags, fail::Fail, host::HostDirectory, output::Output, tell, tell_with_help,
};

const EXAMPLES: &str = "\
Examples:
  quorate certs revoke --name app
  quorate certs revoke --serial 23:10:ce:53:9a:33:51:96:09:71:0c:28:ac:52:37:1c:14:ec:9f:34
  quorate certs revoke --dir pki --name app

Without --dir, the cluster records the revocation, and all members refuse the certificate, including
those that return later. This needs the role admin, but not the CA. --name means every certificate that
'quorate init' and 'quorate invite' have made under that name. Invite the name again to admit it.

With --dir, the command needs no cluster. It updates the list of revoked certificates, pki/ca.crl, and
its copy in every directory of pki. Copy it to all nodes and clients. They load it within 30 s, nodes at
once on SIGHUP. To admit the same name again, renew its certificate.

Use --serial for older certificates that are no longer in the directory because they were renewed. Their
numbers are in the output of 'quorate certs show'. A CA's number is refused; see 'quorate certs rollover'.";

#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct RevokeCertArgs {
    /// Directory of a CA, to revoke in its list and not in the cluster
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Name of the node or client; may repeat
    #[arg(long, value_name = "NAME", required_unless_present = "serial")]
    name: Vec<String>,
    /// Serial number in hex; may repeat
    #[arg(long, value_name = "HEX", value_parser = serial)]
    serial: Vec<Serial>,
    #[command(flatten)]
    connect: ConnectFlags,
}

fn serial(text: &str) -> Result<Serial, String> {
    Serial::parse(text).ok_or_else(|| "not a hexadecimal number".to_owned())
}

pub(super) fn run(args: &RevokeCertArgs, env: &Env) -> Result<(), Fail> {
    match &args.dir {
        Some(dir) => in_list(args, dir, env.unix_time()),
        None => crate::block_on(
            args.connect.with(env, async |client| in_cluster(args, client, env).await),
        ),
    }
}

fn in_list(args: &RevokeCertArgs, dir: &Path, now: UnixTime) -> Result<(), Fail> {
    let ca = Authority::open(dir, Config::default()).map_err(Fail::advised)?;
    let mut serials = args.serial.clone();
    for name in &args.name {
        serials.push(ca.serial(dir, name).map_err(Fail::advised)?);
    }
    let earlier = Authority::revoked(dir).map_err(Fail::advised)?;
    let listed = ca.revoke(dir, &serials, now).map_err(Fail::advised)?;
    let list = dir.join(quorate_certs::revocation::CRL);
    let next = format!("copy {} to all nodes and clients", list.display());
    report(args, &serials, &earlier, listed, &next)
}

async fn in_cluster(args: &RevokeCertArgs, client: &Client, env: &Env) -> Result<(), Fail> {
    let known = client.admin().definitions().await?;
    let pki = HostDirectory::from_env()?.pki();
    let now = env.unix_time();

    let mut wanted: BTreeMap<_, _> =
        args.serial.iter().map(|serial| (serial.clone(), "")).collect();
    for name in &args.name {
        let recorded = known
            .certificates()
            .filter(|record| record.name == *name)
            .map(|record| Serial::new(&record.serial));
        // 'certs renew' tells the cluster nothing, so the CA's directory may have a later one.
        let renewed = show(&pki.join(name).join(LEAF_CERT), now).unwrap_or_default();
        let serials: Vec<_> = recorded
            .chain(renewed.first().and_then(|certificate| Serial::parse(&certificate.serial)))
            .collect();
        if serials.is_empty() && known.is_admin {
            return Err(Fail::failed(format!("the cluster knows no certificate of {name:?}"))
                .help("give the --serial that 'quorate certs show' prints"));
        }
        wanted.extend(serials.into_iter().map(|serial| (serial, name.as_str())));
    }

    let own = args.connect.seeds.check(env)?;
    if !known.is_admin {
        return Err(Fail::failed(format!("{} lacks the role admin", own.identity())));
    }
    if let Some(serial) = wanted.keys().find(|serial| own.is_authority(serial)) {
        return Err(Fail::advised(IsAuthority(serial.clone())));
    }
    if wanted.keys().any(|serial| serial.is_among(own.chain())) {
        return Err(Fail::failed(format!(
            "this command acts as {}, and would lock itself out",
            own.identity()
        ))
        .help("run the command on another host, or with another --invite"));
    }

    for (serial, name) in &wanted {
        let revoked = Certificate {
            serial: serial.bytes().to_vec(),
            name: (*name).to_owned(),
            is_revoked: true,
        };
        client.admin().define(Edit::RecordCertificate(revoked)).await?;
    }
    let serials: Vec<_> = wanted.keys().cloned().collect();
    // The CA then refuses to renew a certificate for the same key.
    if let Ok(ca) = Authority::open(&pki, Config::default())
        && let Err(error) = ca.revoke(&pki, &serials, now)
    {
        tell(&format!("warning: the CA's own list was not updated: {error}"));
    }

    for node in client.map().active_nodes().filter(|node| args.name.contains(&node.name)) {
        let name = &node.name;
        tell_with_help(
            &format!("note: {name} is still a member of the cluster"),
            &[&format!(
                "invite it again, or run 'quorate node-ctl remove {}'",
                shell::operand(name)
            )],
        );
    }
    for certificate in known.certificates().filter(|certificate| !certificate.is_revoked) {
        let other = &certificate.name;
        let is_related = args.name.iter().any(|name| base_name(name) == base_name(other));
        if is_related && !wanted.contains_key(&Serial::new(&certificate.serial)) {
            tell(&format!(
                "note: the certificate of {other} has a name of its own, and is still valid"
            ));
        }
    }

    let earlier: Vec<Serial> = known
        .certificates()
        .filter(|certificate| certificate.is_revoked)
        .map(|certificate| Serial::new(&certificate.serial))
        .collect();
    let others = earlier.iter().filter(|serial| !wanted.contains_key(serial)).count();
    let next = "all members refuse it, and so will those that return later";
    report(args, &serials, &earlier, others + serials.len(), next)
}

/// A name without the number that `quorate pods invite` gives a further invitation, as in
/// `quorate-3.2`.
fn base_name(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((base, number)) if number.parse::<u32>().is_ok() => base,
        _ => name,
    }
}

/// Prints the outcome for `serials`. `earlier` has all certificates that were revoked before this
/// command.
fn report(
    args: &RevokeCertArgs,
    serials: &[Serial],
    earlier: &[Serial],
    listed: usize,
    next: &str,
) -> Result<(), Fail> {
    let mut new = Vec::new();
    let mut repeated = Vec::new();
    for serial in serials {
        let group = if earlier.contains(serial) { &mut repeated } else { &mut new };
        group.push(serial.to_string());
    }

    let mut out = Output::new();
    if args.connect.json {
        let all: Vec<String> = serials.iter().map(Serial::to_string).collect();
        out.json(&json!({"revoked": all, "already_revoked": repeated, "listed": listed}))?;
        return out.flush();
    }

    if !new.is_empty() {
        out.line(&format!("revoked {}", new.join(", ")))?;
    }
    for serial in &repeated {
        out.line(&format!("{serial} was already revoked"))?;
    }
    out.line(next)?;
    if !args.name.is_empty() {
        let keeper = if args.dir.is_some() { "the CA's directory" } else { "the cluster" };
        out.line(&format!(
            "{keeper} knows of no other certificate of {}. Any other one stays valid until you \
             give the --serial that 'quorate certs show' prints",
            args.name.join(" or ")
        ))?;
    }
    out.flush()
}
