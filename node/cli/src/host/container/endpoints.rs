//! Turns InfluxDB's configuration into the address, the scheme and the listeners of the gateway,
//! and finds the unsupported keys that Quorate cannot follow.
//!
//! Invariant: Quorate's own variables win, also where they contradict InfluxDB's settings.

use std::{
    env,
    io::ErrorKind,
    net::{Ipv4Addr, SocketAddr},
};

use quorate_gateway::{Gateway, GatewayError, ListenAddress, TlsError};
use rustix::process::geteuid;
use serde_json::json;

use super::{
    configuration::{
        InfluxConfiguration, InfluxSetting,
        keys::{self, HTTP_SWITCH, USUAL_CERTIFICATE, UnsupportedWhen},
    },
    listeners::TranslatedListeners,
};
use crate::{
    fail::Fail,
    host::addresses::GATEWAY_PORT,
    memory::MemoryAllowance,
    node::{hosted::HostedGatewayConfig, settings},
};

const ADDRESS_VARIABLE: &str = "INFLUXDB_HTTP_BIND_ADDRESS";
const HTTPS: &str = "INFLUXDB_HTTP_HTTPS_ENABLED";
const CERTIFICATE_VARIABLE: &str = "INFLUXDB_HTTP_HTTPS_CERTIFICATE";
const KEY_VARIABLE: &str = "INFLUXDB_HTTP_HTTPS_PRIVATE_KEY";
/// The variables that releases up to 0.1.9 have ignored.
pub(super) const HTTP_VARIABLES: [&str; 5] =
    [HTTP_SWITCH, ADDRESS_VARIABLE, HTTPS, CERTIFICATE_VARIABLE, KEY_VARIABLE];

enum GatewayScheme {
    Plain,
    /// HTTPS with InfluxDB's files. Without a key, the certificate's file has it.
    Https {
        certificate: String,
        key: Option<String>,
    },
    /// HTTPS with the certificate of Quorate's own variable.
    OwnHttps,
}

/// Where and how the gateway takes requests and points.
pub(super) struct GatewayEndpoints {
    /// `None` stands for the usual port on all addresses.
    pub(super) address: Option<ListenAddress>,
    scheme: GatewayScheme,
    pub(super) listeners: TranslatedListeners,
}

impl GatewayEndpoints {
    pub(super) fn read(config: &mut InfluxConfiguration) -> Result<Self, Fail> {
        let mut address =
            config.take(ADDRESS_VARIABLE)?.as_ref().map(InfluxSetting::address).transpose()?;
        address.take_if(|address| address.to_string() == format!(":{GATEWAY_PORT}"));

        // A gateway has no listeners without HTTP, but other machines need not reach that.
        if config.changed(HTTP_SWITCH).is_some() {
            let port = address.as_ref().map_or(GATEWAY_PORT, ListenAddress::port);
            address = Some(SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into());
        }

        Ok(Self { address, scheme: scheme(config)?, listeners: TranslatedListeners::read(config)? })
    }

    /// The lines for the node's file, except for the address.
    pub(super) fn settings(&self, is_open: bool) -> String {
        let is_plain = matches!(self.scheme, GatewayScheme::Plain);
        let mut lines =
            format!("gateway_settings.plain = {is_plain}\ngateway_settings.open = {is_open}\n");

        if let GatewayScheme::Https { certificate, key } = &self.scheme {
            lines += &format!("gateway_settings.tls_cert = {}\n", json!(certificate));
            if let Some(key) = key {
                lines += &format!("gateway_settings.tls_key = {}\n", json!(key));
            }
        }
        lines + &self.listeners.settings
    }

    /// The gateway that results from these endpoints and Quorate's own variables.
    pub(super) fn gateway(&self, is_open: bool) -> Result<HostedGatewayConfig, Fail> {
        let address = self.address.as_ref().map_or(format!(":{GATEWAY_PORT}"), ToString::to_string);
        let text = format!("gateway = {}\n{}", json!(address), self.settings(is_open));

        let read = |text: &str| settings::read(text, MemoryAllowance::default(), true);
        Ok(settings::with_variables(&text, read)?.hosted)
    }

    pub(super) const fn has_influxdb_certificate(&self) -> bool {
        matches!(self.scheme, GatewayScheme::Https { .. })
    }

    /// Says why this gateway would not start, with the remedy.
    pub(super) fn obstacle(&self, gateway: &HostedGatewayConfig) -> Option<String> {
        let mut settings = gateway.gateway_settings.clone();
        // Quorate's own variable may name a certificate that this start has yet to create.
        if !self.has_influxdb_certificate() {
            settings.tls_cert = None;
            settings.tls_key = None;
            settings.plain = true;
        }

        let user = geteuid().as_raw();
        Some(match Gateway::check(gateway.gateway.as_ref()?, &settings).err()? {
            GatewayError::Tls(error) => {
                let remedy = match &error {
                    TlsError::Unreadable { source, .. }
                        if source.kind() == ErrorKind::PermissionDenied =>
                    {
                        format!(
                            "Let the user {user} read that file, for example with 'chown {user} \
                             FILE' outside the container, also after each renewal"
                        )
                    }
                    _ => "Mount the certificate and its key as PEM files".to_owned(),
                };
                format!("HTTPS is on, but {error}. {remedy}")
            }
            error => format!("the gateway cannot start: {error}"),
        })
    }

    /// A sentence for each unsupported key. None has the value of a secret.
    pub(super) fn differences(
        &self,
        config: &mut InfluxConfiguration,
        is_open: bool,
    ) -> Result<Vec<String>, Fail> {
        let has_https = !matches!(self.scheme, GatewayScheme::Plain);
        let mut differences = self.listeners.differences.clone();
        for (name, condition, instead) in keys::unsupported_keys() {
            let settings = if let UnsupportedWhen::Section(kind) = condition {
                config.enabled(kind)?.into_iter().map(|(_, setting)| setting).collect()
            } else {
                // The items of a list have numbers.
                let names = [name.clone(), format!("{name}_0")];
                let matters = |setting: &InfluxSetting| match condition {
                    UnsupportedWhen::Always | UnsupportedWhen::Section(_) => true,
                    UnsupportedWhen::Logins => !is_open,
                    UnsupportedWhen::Https => has_https,
                    UnsupportedWhen::HttpsUnless(own) => {
                        has_https && !setting.value.eq_ignore_ascii_case(own)
                    }
                };
                let found = names.iter().find_map(|name| config.changed(name));
                found.into_iter().filter(matters).collect::<Vec<_>>()
            };

            for InfluxSetting { label, .. } in settings {
                config.dismiss(&label);
                differences.push(format!("{label} is set, but {instead}"));
            }
        }
        Ok(differences)
    }
}

fn scheme(config: &mut InfluxConfiguration) -> Result<GatewayScheme, Fail> {
    let own =
        |setting| env::var(format!("QUORATE__GATEWAY_SETTINGS__{setting}")).unwrap_or_default();

    let is_on = config.take(HTTPS)?.map_or(Ok(false), |setting| setting.is_true())?;
    if !is_on || own("PLAIN") == "true" {
        return Ok(GatewayScheme::Plain);
    }
    if !own("TLS_CERT").is_empty() {
        return Ok(GatewayScheme::OwnHttps);
    }

    let certificate = config.take(CERTIFICATE_VARIABLE)?;
    Ok(GatewayScheme::Https {
        certificate: certificate.map_or(USUAL_CERTIFICATE.to_owned(), |setting| setting.value),
        key: config.take(KEY_VARIABLE)?.map(|setting| setting.value),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::container::configuration::{SettingsLayer, file};

    /// What a file and some variables give: the gateway, the differences and the unused keys.
    fn read(
        text: &str,
        variables: &[(&str, &str)],
    ) -> (HostedGatewayConfig, Vec<String>, Vec<String>) {
        let mut layer = SettingsLayer::default();
        for (name, value) in variables {
            layer.set_variable(&format!("INFLUXDB_{name}"), value);
        }
        let mut config = InfluxConfiguration::new(vec![layer, file::parse(text).unwrap()]);

        let endpoints = GatewayEndpoints::read(&mut config).unwrap();
        let differences = endpoints.differences(&mut config, false).unwrap();
        (endpoints.gateway(false).unwrap(), differences, config.unused(|_| false))
    }

    #[test]
    fn defaults_count_as_unset_in_any_form() {
        let text = r#"
            bind-address = "127.0.0.1:8088"
            [data]
            dir = "/var/lib/influxdb/data/"
            cache-max-memory-size = 1073741824
            cache-snapshot-write-cold-duration = "10m0s"
            [http]
            bind-address = "0.0.0.0:8086"
            https-certificate = "/etc/ssl/influxdb.pem"
            shared-secret = ""
            enqueued-write-timeout = 30000000000
            [[opentsdb]]
            [tls]
            ciphers = []
        "#;
        assert_eq!(read(text, &[("HTTP_ENABLED", "1")]), read("", &[]));
    }

    #[test]
    fn variables_win_over_the_file_also_with_a_default() {
        let text = r#"
            [http]
            bind-address = "127.0.0.1:9086"
            https-enabled = true
            https-private-key = "/key"
            [[udp]]
            [[udp]]
            enabled = true
            database = "file"
            precision = "s"
            [graphite]
            enabled = true
            templates = ["a.* .measurement x=1,y=2", "measurement*"]
            tags = ["from=file"]
        "#;
        let (hosted, differences, unused) = read(text, &[]);
        let settings = hosted.gateway_settings;
        assert_eq!(hosted.gateway.unwrap().to_string(), "127.0.0.1:9086");
        assert_eq!(settings.tls_cert, Some(USUAL_CERTIFICATE.into()));
        assert_eq!((settings.tls_key, settings.plain), (Some("/key".into()), false));
        assert_eq!(
            (settings.udp_database.unwrap(), settings.udp_precision),
            ("file".into(), "s".into())
        );
        assert_eq!(settings.graphite_templates, ["a.* .measurement x=1,y=2", "measurement*"]);
        assert_eq!((differences, unused), (vec![], vec![]));

        let variables = [
            ("HTTP_BIND_ADDRESS", ":8086"),
            ("HTTP_HTTPS_ENABLED", "false"),
            ("UDP_DATABASE", "udp"),
            ("GRAPHITE_0_TEMPLATES_1", "measurement.field"),
            ("GRAPHITE_TAGS", "from=variable"),
        ];
        let (hosted, ..) = read(text, &variables);
        let settings = hosted.gateway_settings;
        assert_eq!(hosted.gateway.unwrap().to_string(), ":8086");
        assert_eq!((settings.tls_cert, settings.plain), (None, true));
        assert_eq!(settings.udp_database.unwrap(), "udp");
        assert_eq!(settings.graphite_templates, ["a.* .measurement x=1,y=2", "measurement.field"]);
        assert_eq!(settings.graphite_tags, ["from=variable"]);
    }

    #[test]
    fn every_other_key_is_needed_or_tuning() {
        let text = r#"
            bind-address = ":8088"
            [data]
            index-version = "tsi1"
            [http]
            shared-secret = "hush"
            https-enabled = true
            [tls]
            min-version = "tls1.2"
            ciphers = ["A", "B"]
            [[opentsdb]]
            enabled = true
            [[collectd]]
            enabled = true
            security-level = "sign"
            [[udp]]
            enabled = true
            [[udp]]
            enabled = true
        "#;
        let variables = [("HTTP_UNIX_SOCKET_ENABLED", "true"), ("GRAPHITE_1_ENABLED", "true")];
        let (hosted, differences, unused) = read(text, &variables);

        let labels = [
            "[[udp]] (number 2) enabled",
            "[[collectd]] security-level",
            "INFLUXDB_HTTP_UNIX_SOCKET_ENABLED",
            "[http] shared-secret",
            "[tls] ciphers",
            "[[opentsdb]] enabled",
        ];
        assert_eq!(differences.len(), labels.len(), "{differences:?}");
        for (sentence, label) in differences.iter().zip(labels) {
            assert!(sentence.starts_with(label) && !sentence.contains("hush"), "{sentence}");
        }
        assert_eq!(
            unused,
            [
                "INFLUXDB_GRAPHITE_1_ENABLED",
                "bind-address",
                "[data] index-version",
                "[tls] min-version"
            ]
        );
        assert_eq!(hosted.gateway_settings.collectd, None);
    }

    #[test]
    fn a_service_without_http_keeps_it_from_other_machines() {
        let text = "[http]\nenabled = false\n[[udp]]\nenabled = true\nbind-address = '0.0.0.0:1'";
        let (hosted, differences, _) = read(text, &[]);

        assert_eq!(hosted.gateway.unwrap().to_string(), "127.0.0.1:8086");
        assert_eq!(hosted.gateway_settings.udp, ":1".parse().ok());
        assert!(differences[0].starts_with("[http] enabled"), "{differences:?}");
    }

    #[test]
    fn chown_is_no_advice_for_a_file_that_is_absent_or_has_no_certificate() {
        for path in ["/no/such/file", "/dev/null"] {
            let text = format!("[http]\nhttps-enabled = true\nhttps-certificate = '{path}'");
            let mut config = InfluxConfiguration::new(vec![file::parse(&text).unwrap()]);
            let endpoints = GatewayEndpoints::read(&mut config).unwrap();

            let why = endpoints.obstacle(&endpoints.gateway(false).unwrap()).unwrap();
            assert!(why.contains(path) && !why.contains("chown"), "{why}");
        }
    }

    #[test]
    fn an_error_in_the_file_has_its_line_but_not_its_text() {
        let why = file::parse("[http]\n\nshared-secret = hush\n").unwrap_err();
        assert!(why.starts_with("line 3: ") && !why.contains("hush"), "{why}");
    }
}
