//! Finds the database, policy and consistency level of a request.
//!
//! Invariant: nothing is guessed. Line protocol names its database in the URL. Some SDKs drop a
//! URL's parameters, so Prometheus and OTLP requests fall back on a header, the setting `database`,
//! or a token for a single database, in this order.

use std::borrow::Cow;

use hyper::{HeaderMap, header::USER_AGENT};
use quorate_client::{Level, admin::Access};

use crate::{
    access::CallerIdentity,
    config::GatewayConfig,
    http::{
        answer::InfluxDialect, endpoint::HttpEndpoint, parameters::RequestParameters,
        refusal::HttpRefusal,
    },
    store::WriteDestination,
};

const DATABASE_HEADER: &str = "x-quorate-database";
/// The beginnings of the `User-Agent` of InfluxDB's shell and of `influx -import`.
const SHELL_AGENTS: [&[u8]; 2] = [b"InfluxDBShell/", b"influxDB importer/"];

/// The destination of lines.
pub(crate) fn of_lines(
    config: &GatewayConfig,
    parameters: &RequestParameters,
    headers: &HeaderMap,
    dialect: InfluxDialect,
) -> Result<WriteDestination, HttpRefusal> {
    let level = level(config.consistency, parameters)?;

    // The shell asks for `all` unless its user chooses, and would fail whenever a node is down.
    let agent = headers.get(USER_AGENT).map_or(&[][..], |agent| agent.as_bytes());
    let awaits_live_replicas = level == Level::All
        && parameters.get("consistency").is_some()
        && SHELL_AGENTS.iter().any(|shell| agent.starts_with(shell));

    let (database, policy) = match (dialect, parameters.get("bucket")) {
        (InfluxDialect::V2, None) => {
            let text =
                "bucket name \"\" is missing a slash; not in \"database/retention-policy\" format";
            return Err(HttpRefusal::missing(text));
        }
        (InfluxDialect::V2, Some(bucket)) => match bucket.split_once('/') {
            Some(("", _)) => {
                let text =
                    format!("bucket name {bucket:?} is in db/rp form but has an empty database");
                return Err(HttpRefusal::missing(text));
            }
            Some((database, policy)) => {
                (database, Some(policy).filter(|policy| !policy.is_empty()))
            }
            None => (bucket, None),
        },
        (InfluxDialect::V1 | InfluxDialect::V3, _) => {
            let database = parameters.get("db");
            let database = database.ok_or_else(|| HttpRefusal::invalid("database is required"))?;
            (database, parameters.get("rp"))
        }
    };

    Ok(WriteDestination {
        database: database.to_owned(),
        policy: policy.map(str::to_owned),
        level: if awaits_live_replicas { Level::Quorum } else { level },
        awaits_live_replicas,
        convert_integers: true,
    })
}

/// The destination of a Prometheus or OTLP request. `needed` is the right that the request needs
/// there.
pub(crate) fn of_metrics(
    config: &GatewayConfig,
    parameters: &RequestParameters,
    headers: &HeaderMap,
    caller: &CallerIdentity,
    needed: Access,
) -> Result<WriteDestination, HttpRefusal> {
    let level = level(config.consistency, parameters)?;
    let database = database_of_metrics(config, parameters, headers, Some(caller), needed);
    let Some(database) = database else {
        // Naming a database would not help a caller who has the right in none.
        caller.may_use_any(needed)?;
        return Err(HttpRefusal::invalid(format!(
            "no database: add ?db=NAME to the URL. If your SDK drops that, send the header \
             X-Quorate-Database, use a token that may {} only one database, or set `database` in \
             the settings of the gateway",
            if needed.write { "write to" } else { "read" }
        )));
    };
    let policy = parameters.get("rp").map(str::to_owned);
    Ok(WriteDestination {
        database: database.into_owned(),
        policy,
        level,
        awaits_live_replicas: false,
        convert_integers: false,
    })
}

fn database_of_metrics<'a>(
    config: &'a GatewayConfig,
    parameters: &'a RequestParameters,
    headers: &'a HeaderMap,
    caller: Option<&CallerIdentity>,
    needed: Access,
) -> Option<Cow<'a, str>> {
    let header = headers.get(DATABASE_HEADER).filter(|name| !name.is_empty());
    parameters
        .get("db")
        .map(Cow::Borrowed)
        .or_else(|| header.map(|name| String::from_utf8_lossy(name.as_bytes())))
        .or_else(|| config.database.as_deref().map(Cow::Borrowed))
        .or_else(|| caller?.only_database(needed).map(Cow::Owned))
}

/// The database or bucket that a write names, even if its other parameters are invalid. Returns
/// `None` if the endpoint accepts no points.
pub(crate) fn named<'a>(
    config: &'a GatewayConfig,
    parameters: &'a RequestParameters,
    headers: &'a HeaderMap,
    caller: Option<&CallerIdentity>,
    endpoint: HttpEndpoint,
) -> Option<Cow<'a, str>> {
    let name = match endpoint {
        HttpEndpoint::Lines(InfluxDialect::V2) => parameters.get("bucket").map(Cow::Borrowed),
        HttpEndpoint::Lines(_) => parameters.get("db").map(Cow::Borrowed),
        HttpEndpoint::Prometheus | HttpEndpoint::Otlp => {
            database_of_metrics(config, parameters, headers, caller, Access::WRITE)
        }
        _ => return None,
    };
    Some(name.unwrap_or_default())
}

/// The level of a query. The setting `consistency` is for writes alone.
pub(crate) fn of_reading(parameters: &RequestParameters) -> Result<Level, HttpRefusal> {
    level(Level::Quorum, parameters)
}

fn level(default: Level, parameters: &RequestParameters) -> Result<Level, HttpRefusal> {
    match parameters.get("consistency") {
        None => Ok(default),
        Some(name) => name.parse().map_err(|_| HttpRefusal::invalid("invalid consistency level")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn metrics_go_where_the_url_says_and_else_where_the_setting_says() {
        let set = GatewayConfig { database: Some("set".to_owned()), ..Default::default() };
        let find = |config: &GatewayConfig, query: &str| {
            of_metrics(
                config,
                &RequestParameters::read(query),
                &HeaderMap::new(),
                &CallerIdentity::Anybody,
                Access::WRITE,
            )
            .map(|to| (to.database, to.policy, to.level))
        };
        let quorum = Level::Quorum;
        assert_eq!(find(&set, ""), Ok(("set".to_owned(), None, quorum)));
        assert_eq!(
            find(&set, "db=url&rp=year&consistency=one"),
            Ok(("url".to_owned(), Some("year".to_owned()), Level::One))
        );
        let without = find(&GatewayConfig::default(), "rp=year").unwrap_err();
        assert!(without.text.contains("?db=") && without.text.contains("`database`"), "{without}");
        assert_eq!(without.status.as_u16(), 400);
        assert!(find(&set, "consistency=most").is_err());
        assert!(without.text.contains("X-Quorate-Database") && without.text.contains("token"));
    }

    #[test]
    fn the_header_counts_after_the_url_and_before_the_setting() {
        let mut headers = HeaderMap::new();
        headers.insert(DATABASE_HEADER, "header".parse().unwrap());
        for (setting, query, expected) in
            [(None, "", "header"), (None, "db=url", "url"), (Some("set"), "", "header")]
        {
            let config =
                GatewayConfig { database: setting.map(str::to_owned), ..Default::default() };
            let parameters = RequestParameters::read(query);
            let to =
                of_metrics(&config, &parameters, &headers, &CallerIdentity::Anybody, Access::WRITE);
            assert_eq!(to.unwrap().database, expected);
            let reported = named(&config, &parameters, &headers, None, HttpEndpoint::Otlp);
            assert_eq!(reported.as_deref(), Some(expected));
        }
    }
}
