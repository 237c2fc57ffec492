//! Decides how this start serves, from InfluxDB's configuration and from the starts before it.
//!
//! Invariants: no start is more open than the user expects. A first start follows each setting on
//! who can connect, or exits. On a volume of a release up to 0.1.9, nothing that the release has
//! ignored changes the gateway until the user says so.

use std::path::{Path, PathBuf};

use super::{
    ContainerArgs,
    configuration::{
        InfluxConfiguration, InfluxSetting, SettingsLayer, file,
        keys::{self, AUTHENTICATION},
        own_switch,
    },
    endpoints::{GatewayEndpoints, HTTP_VARIABLES},
    findings::StartupObstacles,
    first_import::{InfluxDirectories, notices},
    last_start::{FOLLOWS, VolumeHistory},
    paused::PausedServices,
    sources::{LoginChoice, SettingSources},
    volume,
};
use crate::{
    fail::Fail, host::HostDirectory, node::hosted::HostedGatewayConfig, tell, tell_with_help,
};

/// The variable that accepts the unsupported keys which Quorate does not follow.
pub(super) const ACCEPT_VARIABLE: &str = "QUORATE_ACCEPT_CONFIG_DIFFERENCES";
/// The variable that lets a volume of a release up to 0.1.9 follow the whole configuration.
const ADOPT_VARIABLE: &str = "QUORATE_ADOPT_INFLUXDB_CONFIG";

/// What this start makes of InfluxDB's configuration.
pub(super) struct ServicePlan {
    pub(super) endpoints: GatewayEndpoints,
    pub(super) directories: InfluxDirectories,
    /// Whether the gateway checks no passwords. Quorate's own variable may have decided that.
    pub(super) is_open: bool,
    /// What keeps this start from serving.
    pub(super) findings: StartupObstacles,
    pub(super) paused: PausedServices,
    /// Whether the user accepts the keys that Quorate does not follow.
    pub(super) accepts_differences: bool,
    /// The sentences of the notice, except that on authentication.
    remarks: Vec<String>,
    /// Whether the user wants a volume to go on as under 0.1.9, without a notice.
    is_silenced: bool,
    /// InfluxDB's file.
    path: PathBuf,
    sources: SettingSources,
}

/// Returns the file, unless one of its values cannot be used. The error has the remedy.
fn checked(
    path: &Path,
    variables: &SettingsLayer,
    file: SettingsLayer,
) -> Result<SettingsLayer, String> {
    let check = |layers| {
        let mut config = InfluxConfiguration::new(layers);
        config.take(AUTHENTICATION)?.as_ref().map(InfluxSetting::is_true).transpose()?;
        GatewayEndpoints::read(&mut config)?.differences(&mut config, false)
    };

    match check(vec![variables.clone(), file.clone()]) {
        // The error of a variable ends the start later.
        Err(Fail::Usage(why)) if check(vec![variables.clone()]).is_ok() => {
            Err(format!("cannot use {}: {why}", path.display()))
        }
        _ => Ok(file),
    }
}

impl ServicePlan {
    /// Logs the settings that have no effect. `is_known` names the variables that others read.
    pub(super) fn read(
        args: &ContainerArgs,
        host: &HostDirectory,
        is_known: impl Fn(&str) -> bool,
    ) -> Result<Self, Fail> {
        let history = match VolumeHistory::of(host) {
            Ok(history) => history,
            // That check has the remedy for a directory that this user cannot read.
            Err(fail) => return volume::check(host).and(Err(fail)),
        };
        let is_first = matches!(history, VolumeHistory::New);
        let adopts = own_switch(ADOPT_VARIABLE)?;
        let path = file::path(args.influxdb_config.as_deref());
        let variables = SettingsLayer::of_variables();
        let file = file::read(&path)
            .and_then(|file| file.map(|file| checked(&path, &variables, file)).transpose());

        // A founder among pods has seeds too.
        let has_joined =
            host.record()?.is_some_and(|record| !record.seeds.is_empty() && !record.is_finished);
        let mut sources = SettingSources::new(
            variables,
            &path,
            file,
            &history,
            has_joined,
            adopts == Some(true),
        )?;
        let are_open = sources.are_open();
        let config = &mut sources.config;

        let directories = InfluxDirectories::take(host, config)?;
        let mut remarks = Vec::new();
        let (endpoints, mut differences) = if sources.memory.is_some() {
            let endpoints = GatewayEndpoints::read(config)?;
            let differences = endpoints.differences(config, are_open)?;
            (endpoints, differences)
        } else {
            as_released(config, are_open, &mut remarks)?
        };
        let gateway = endpoints.gateway(are_open)?;

        // A first start leaves the paused services to the checks of its import.
        let paused = PausedServices::read(config);
        let has_differences =
            !differences.is_empty() || paused.retention.is_some() || paused.queries.is_some();
        let accepts_differences = has_differences && own_switch(ACCEPT_VARIABLE)? == Some(true);
        if let Some(pause) = &paused.queries
            && (!is_first || accepts_differences)
            && directories.have_queries()
        {
            differences.push(format!("{pause}, but Quorate runs the continuous queries"));
        }
        warn_of_unused(config, is_known);

        let mut service = Self {
            endpoints,
            directories,
            is_open: gateway.gateway_settings.open,
            findings: StartupObstacles::default(),
            paused,
            accepts_differences,
            remarks,
            is_silenced: sources.memory.is_none() && adopts == Some(false),
            path,
            sources,
        };
        service.add_file_error(is_first);
        if is_first || service.endpoints.has_influxdb_certificate() {
            service.findings.obstacles.extend(service.endpoints.obstacle(&gateway));
        }
        service.add_differences(differences, is_first);
        Ok(service)
    }

    /// Takes note that this node joins a cluster, and has no data yet. Pods and returning founders
    /// learn that late. This must precede [`Self::remember`].
    pub(super) fn join(&mut self) -> Result<(), Fail> {
        self.sources.join();
        self.is_open = self.endpoints.gateway(self.sources.are_open())?.gateway_settings.open;
        Ok(())
    }

    /// Whether the user has turned authentication on or off.
    pub(super) fn has_chosen_logins(&self) -> bool {
        self.sources.logins != LoginChoice::Unset
    }

    /// Whether the file cannot be read.
    pub(super) const fn lacks_file(&self) -> bool {
        self.sources.file_error.is_some()
    }

    fn add_file_error(&mut self, is_first: bool) {
        match self.sources.file_error.clone() {
            Some(why) if is_first => self.findings.obstacles.push(why),
            Some(why) => {
                let mut remark = format!(
                    "{why}. Until then, the container keeps the address, scheme and listeners of its last start, and the file's last auth-enabled"
                );
                if self.is_open && self.sources.logins == LoginChoice::OffByFile {
                    remark += &format!(
                        ". That was false, so the gateway checks no passwords. To require them, set {AUTHENTICATION} to true"
                    );
                }
                self.remarks.push(remark);
            }
            None => {}
        }
    }

    /// An unsupported key stops a first start, and raises the notice at a later one, unless the
    /// user has accepted the difference.
    fn add_differences(&mut self, differences: Vec<String>, is_first: bool) {
        if differences.is_empty() {
            return;
        }

        if self.accepts_differences {
            tell(&format!("warning: {}", differences.join(". ")));
        } else if is_first {
            self.findings.obstacles.extend(differences);
            self.findings.obstacles.push(format!(
                "change those settings, or accept with {ACCEPT_VARIABLE} that Quorate does not follow them"
            ));
            self.findings.variables.push(format!("{ACCEPT_VARIABLE}=true"));
        } else {
            self.remarks.push(format!(
                "{}. To accept that, add the line {ACCEPT_VARIABLE}=true to the service's environment",
                differences.join(". ")
            ));
        }
    }

    /// Fails if the configuration keeps this start from serving, or if a first start would store
    /// its data where it is lost.
    pub(super) fn check(&self, host: &HostDirectory) -> Result<(), Fail> {
        let mut findings = self.findings.clone();
        if host.has_run() {
            volume::warn_of_mounts(&host.dir);
        } else {
            findings.check_mounts(host, &self.directories);
        }
        if findings.obstacles.is_empty() {
            return Ok(());
        }

        let head = "this container cannot serve as InfluxDB's configuration says";
        Err(Fail::failed(findings.message(head, "Nothing was changed.")))
    }

    /// The comment and the settings for the node's file, except for the addresses.
    pub(super) fn settings(&self) -> String {
        let mark = if self.sources.memory.is_some() { FOLLOWS } else { "" };
        format!("{mark}{}", self.endpoints.settings(self.sources.are_open()))
    }

    /// Saves the settings for a later start that cannot read the file. This must precede the
    /// writing of [`Self::settings`].
    pub(super) fn remember(&self, host: &HostDirectory) -> Result<(), Fail> {
        self.sources.memory.as_ref().map_or(Ok(()), |memory| memory.save(host))
    }

    /// Records that the gateway is about to serve, and raises or ends the notice.
    pub(super) fn begin(&self, host: &HostDirectory) -> Result<(), Fail> {
        if let Some(memory) = self.sources.closing_memory(self.is_open) {
            // An open gateway also starts on a full disk.
            let saved = memory.save(host);
            if !self.is_open {
                saved?;
            }
        }

        let is_open_anyway = self.endpoints.gateway(false)?.gateway_settings.open;
        let is_off_by_file = self.sources.logins == LoginChoice::OffByFile;
        super::opened_by_file::record(host, self.is_open && is_off_by_file && !is_open_anyway);

        let mut remarks = Vec::new();
        if !self.is_silenced {
            remarks.extend(self.remark_on_logins()?);
            remarks.extend_from_slice(&self.remarks);
        }
        if let Some(pause) = &self.paused.retention {
            tell(&format!(
                "note: {pause}, so this node keeps points beyond their retention, and so does its cluster"
            ));
        }

        for remark in &remarks {
            tell(&format!("warning: {remark}"));
        }
        // A full disk must not keep the node from starting, and the log has the text.
        let _ = notices::set_for_configuration(host, &remarks.join(". Also, "));
        Ok(())
    }

    /// Says that the file asks in vain for an open gateway, or opens that of a joined node.
    fn remark_on_logins(&self) -> Result<Option<String>, Fail> {
        if self.sources.logins != LoginChoice::OffByFile {
            return Ok(None);
        }

        // The remark is of no use if Quorate's own variable decides anyway.
        let is_decided =
            self.endpoints.gateway(!self.is_open)?.gateway_settings.open == self.is_open;
        let effect = match (is_decided, self.is_open, self.sources.has_joined) {
            (false, false, _) => {
                "but the gateway checks passwords, because the file alone cannot turn that off"
            }
            (false, true, true) => {
                "so this node serves the whole cluster without passwords, although other nodes may \
                 check them"
            }
            _ => return Ok(None),
        };
        Ok(Some(format!(
            "auth-enabled is false in {}, {effect}. To let everybody who reaches the port do \
             everything, add the line {AUTHENTICATION}=false to the service's environment. To \
             require passwords, set that variable to true",
            self.path.display()
        )))
    }
}

/// Logs the settings that have no effect, and Quorate's own for the limits among them.
fn warn_of_unused(config: &InfluxConfiguration, is_known: impl Fn(&str) -> bool) {
    let unused = config.unused(|name| is_known(name) || name == file::PATH_VARIABLE);
    if unused.is_empty() {
        return;
    }

    let mut advice = Vec::new();
    for (name, own) in keys::OWN_LIMITS {
        if let Some(InfluxSetting { label, .. }) = config.changed(name) {
            advice.push(format!("Quorate has its own limit instead of {label}, which {own} sets"));
        }
    }
    advice.push("see 'quorate container --help'".to_owned());

    tell_with_help(
        &format!("warning: these settings of InfluxDB have no effect: {}", unused.join(", ")),
        &advice.iter().map(String::as_str).collect::<Vec<_>>(),
    );
}

/// The endpoints that a release up to 0.1.9 would have, and the unsupported keys of the whole
/// configuration. Adds a remark if that configuration would give another gateway.
fn as_released(
    config: &mut InfluxConfiguration,
    is_open: bool,
    remarks: &mut Vec<String>,
) -> Result<(GatewayEndpoints, Vec<String>), Fail> {
    let variables = SettingsLayer::of_variables().filtered(|name| !HTTP_VARIABLES.contains(&name));
    let released = GatewayEndpoints::read(&mut InfluxConfiguration::new(vec![variables]))?;
    let present = released.gateway(is_open)?;

    // A mistake in a setting that has always been ignored must not stop the node.
    let wanted = GatewayEndpoints::read(config).ok();
    let gateway = wanted.as_ref().and_then(|wanted| wanted.gateway(is_open).ok());
    if gateway.as_ref() != Some(&present) {
        let asked = gateway.map_or("other settings".to_owned(), |gateway| describe(&gateway));
        remarks.push(format!(
            "InfluxDB's configuration asks for {asked}, but this volume has served under version \
             0.1.9 or earlier, which ignored that, so it keeps {}. To follow the configuration, \
             add the line {ADOPT_VARIABLE}=true to the service's environment. To go on as before, set that \
             variable to false",
            describe(&present)
        ));
    }

    let differences = wanted.as_ref().unwrap_or(&released).differences(config, is_open);
    Ok((released, differences.unwrap_or_default()))
}

/// The scheme, the address and the listeners of a gateway, for a sentence.
fn describe(gateway: &HostedGatewayConfig) -> String {
    let settings = &gateway.gateway_settings;
    let scheme = if settings.tls_cert.is_some() { "HTTPS" } else { "plain HTTP" };
    let names = [scheme, "UDP", "Graphite", "collectd"];
    let addresses = [&gateway.gateway, &settings.udp, &settings.graphite, &settings.collectd];

    let parts = names.into_iter().zip(addresses);
    let parts =
        parts.filter_map(|(name, address)| Some(format!("{name} at {}", address.as_ref()?)));
    parts.collect::<Vec<_>>().join(" and ")
}
