//! Decides how this start serves, from InfluxDB's configuration and from the starts before it.
//!
//! Invariants: no start is more open than the user expects. A first start follows each setting on
//! who can connect, or exits. A later start that cannot read the file serves as the last one did.
//! The file never turns authentication off after a start with it. On a volume of a release up to
//! 0.1.9, nothing that the release has ignored changes the gateway until the user says so.

use std::path::Path;

use super::{
    ContainerArgs,
    configuration::{
        InfluxConfiguration, InfluxSetting, SettingsLayer, file, keys::AUTHENTICATION, own_switch,
    },
    endpoints::{GatewayEndpoints, HTTP_VARIABLES},
    findings::StartupObstacles,
    first_import::{InfluxDirectories, notices},
    last_start::{FOLLOWS, LastStart, VolumeHistory},
    volume,
};
use crate::{
    fail::Fail, host::HostDirectory, node::hosted::HostedGatewayConfig, tell, tell_with_help,
};

/// The variable that accepts the unsupported keys which Quorate does not follow.
const ACCEPT_VARIABLE: &str = "QUORATE_ACCEPT_CONFIG_DIFFERENCES";
/// The variable that lets a volume of a release up to 0.1.9 follow the whole configuration.
const ADOPT_VARIABLE: &str = "QUORATE_ADOPT_INFLUXDB_CONFIG";

/// What this start makes of InfluxDB's configuration.
pub(super) struct ServicePlan {
    pub(super) endpoints: GatewayEndpoints,
    pub(super) directories: InfluxDirectories,
    /// Whether the gateway checks no passwords. Quorate's own variable may have decided that.
    pub(super) is_open: bool,
    /// Whether the user has turned authentication on or off.
    pub(super) has_chosen_logins: bool,
    /// Whether the file cannot be read.
    pub(super) lacks_file: bool,
    /// What keeps this start from serving.
    pub(super) findings: StartupObstacles,
    /// The sentences of the notice.
    remarks: Vec<String>,
    /// What this start leaves for the next one. It is `None` while the volume serves as under
    /// 0.1.9, so that such a volume also starts on a full disk.
    memory: Option<LastStart>,
    /// Whether InfluxDB's settings alone turn authentication off.
    is_opened_by_influxdb: bool,
}

/// The settings that count for this start.
struct SettingSources {
    config: InfluxConfiguration,
    /// See [`ServicePlan::memory`].
    memory: Option<LastStart>,
    /// Why the file cannot be read, with the remedy.
    file_error: Option<String>,
}

impl SettingSources {
    fn read(path: &Path, history: &VolumeHistory, adopts: bool) -> Self {
        let variables = SettingsLayer::of_variables();
        let file = match (file::read(path), history) {
            (Ok(None), VolumeHistory::Followed(last)) if last.file.has_effect() => Err(format!(
                "{} is gone; mount it again, or an empty file to do without it",
                path.display()
            )),
            (read, _) => read.and_then(|file| checked(path, &variables, file.unwrap_or_default())),
        };

        if let (Err(file_error), VolumeHistory::Followed(last)) = (&file, history) {
            let mut memory = last.clone();
            memory.variables.extend(variables.followed());
            let layers = vec![variables, last.variables.clone(), last.file.clone()];
            let file_error = Some(file_error.clone());
            return Self {
                config: InfluxConfiguration::new(layers),
                memory: Some(memory),
                file_error,
            };
        }

        let file_error = file.as_ref().err().cloned();
        let file = file.unwrap_or_default();
        let has_required_logins = match history {
            VolumeHistory::New => Some(false),
            VolumeHistory::Followed(last) => Some(last.has_required_logins),
            VolumeHistory::Ignored { has_required_logins } => {
                (adopts && file_error.is_none()).then_some(*has_required_logins)
            }
        };
        let memory = has_required_logins.map(|has_required_logins| LastStart {
            variables: variables.followed(),
            file: file.followed(),
            has_required_logins,
        });
        Self { config: InfluxConfiguration::new(vec![variables, file]), memory, file_error }
    }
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
        let SettingSources { mut config, memory, file_error } =
            SettingSources::read(&path, &history, adopts == Some(true));

        let directories = InfluxDirectories::take(host, &mut config)?;
        let authentication = config.take(AUTHENTICATION)?;
        let is_on = authentication.as_ref().map(InfluxSetting::is_true).transpose()?;
        let is_from_file = authentication.is_some_and(|setting| setting.is_from_file);
        let may_file_open = memory.as_ref().is_some_and(|memory| !memory.has_required_logins);
        let is_opened_by_influxdb = is_on == Some(false) && (!is_from_file || may_file_open);

        let mut remarks = Vec::new();
        let (endpoints, differences) = if memory.is_some() {
            let endpoints = GatewayEndpoints::read(&mut config)?;
            let differences = endpoints.differences(&mut config, is_opened_by_influxdb)?;
            (endpoints, differences)
        } else {
            as_released(&mut config, is_opened_by_influxdb, &mut remarks)?
        };
        let gateway = endpoints.gateway(is_opened_by_influxdb)?;
        let is_open = gateway.gateway_settings.open;

        // The note is of no use if Quorate's own variable keeps the gateway closed anyway.
        if is_on == Some(false) && !is_open && endpoints.gateway(true)?.gateway_settings.open {
            remarks.push(format!(
                "auth-enabled is false in {}, but the gateway checks passwords, because the file \
                 alone cannot turn that off. To let everybody who reaches the port do everything, \
                 add the line {AUTHENTICATION}=false to the service's environment. To keep the \
                 passwords, set that variable to true",
                path.display()
            ));
        }

        let mut service = Self {
            endpoints,
            directories,
            is_open,
            has_chosen_logins: is_on.is_some(),
            lacks_file: file_error.is_some(),
            findings: StartupObstacles::default(),
            remarks,
            memory,
            is_opened_by_influxdb,
        };
        service.add_file_error(file_error, is_first);
        if is_first || service.endpoints.has_influxdb_certificate() {
            service.findings.obstacles.extend(service.endpoints.obstacle(&gateway));
        }
        service.add_differences(differences, is_first)?;
        if service.memory.is_none() && adopts == Some(false) {
            service.remarks.clear();
        }

        let unused = config.unused(|name| is_known(name) || name == file::PATH_VARIABLE);
        if !unused.is_empty() {
            tell_with_help(
                &format!(
                    "warning: these settings of InfluxDB have no effect: {}",
                    unused.join(", ")
                ),
                &["see 'quorate container --help'"],
            );
        }
        Ok(service)
    }

    fn add_file_error(&mut self, file_error: Option<String>, is_first: bool) {
        match file_error {
            Some(why) if is_first => self.findings.obstacles.push(why),
            Some(why) => self.remarks.push(format!(
                "{why}. Until then, the container keeps the address, scheme, authentication and listeners of its last start"
            )),
            None => {}
        }
    }

    /// An unsupported key stops a first start, and raises the notice at a later one, unless the
    /// user has accepted the difference.
    fn add_differences(&mut self, differences: Vec<String>, is_first: bool) -> Result<(), Fail> {
        if differences.is_empty() {
            return Ok(());
        }

        if own_switch(ACCEPT_VARIABLE)? == Some(true) {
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
        Ok(())
    }

    /// Fails if the configuration keeps this start from serving.
    pub(super) fn check(&self) -> Result<(), Fail> {
        if self.findings.obstacles.is_empty() {
            return Ok(());
        }

        let head = "this container cannot serve as InfluxDB's configuration says";
        Err(Fail::failed(self.findings.message(head, "Nothing was changed.")))
    }

    /// The comment and the settings for the node's file, except for the addresses.
    pub(super) fn settings(&self) -> String {
        let mark = if self.memory.is_some() { FOLLOWS } else { "" };
        format!("{mark}{}", self.endpoints.settings(self.is_opened_by_influxdb))
    }

    /// Saves the settings for a later start that cannot read the file. This must precede the
    /// writing of [`Self::settings`].
    pub(super) fn remember(&self, host: &HostDirectory) -> Result<(), Fail> {
        self.memory.as_ref().map_or(Ok(()), |memory| memory.save(host))
    }

    /// Records that the gateway is about to serve, and raises or ends the notice.
    pub(super) fn begin(&self, host: &HostDirectory) -> Result<(), Fail> {
        if let Some(memory) = &self.memory
            && !self.is_open
            && !memory.has_required_logins
        {
            LastStart { has_required_logins: true, ..memory.clone() }.save(host)?;
        }

        for remark in &self.remarks {
            tell(&format!("warning: {remark}"));
        }
        // A full disk must not keep the node from starting, and the log has the text.
        let _ = notices::set_for_configuration(host, &self.remarks.join(". Also, "));
        Ok(())
    }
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
    let addresses = [gateway.gateway.clone()].into_iter().chain(settings.listener_addresses());

    let parts = names.into_iter().zip(addresses);
    let parts = parts.filter_map(|(name, address)| Some(format!("{name} at {}", address?)));
    parts.collect::<Vec<_>>().join(" and ")
}
