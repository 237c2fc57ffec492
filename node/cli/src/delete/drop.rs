//! `quorate drop-field` and `quorate drop-measurement`.
//!
//! Invariant: a drop concerns all series and times, because a name has one type in a whole policy.

use clap::{Args, builder::NonEmptyStringValueParser};
use quorate_client::{Client, Env, admin::DeleteQuery};
use quorate_protocol::{map::ClusterMap, shell};

use super::{ExecutionFlags, RemovalKind};
use crate::fail::Fail;

const HELP: &str = "\
Dropping cannot be undone, and needs the role admin. The next write decides the new type, so first stop or
correct the senders that write the wrong one. --json prints what 'quorate delete' prints.";

/// Delete all values of a field, so that its name can have another type
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DropFieldArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The measurement
    measurement: String,
    /// The field
    field: String,
    /// Only in this retention policy; the others keep their values and types [default: all]
    #[arg(long, value_name = "POLICY", value_parser = NonEmptyStringValueParser::new())]
    rp: Option<String>,
    #[command(flatten)]
    procedure: ExecutionFlags,
}

/// Delete a measurement with all its series, and the types of its fields
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DropMeasurementArgs {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The measurement
    measurement: String,
    #[command(flatten)]
    procedure: ExecutionFlags,
}

pub(crate) async fn drop_field(args: DropFieldArgs, env: Env) -> Result<(), Fail> {
    let DropFieldArgs { database, measurement, field, rp, procedure } = &args;
    let mut query = DeleteQuery::all(database).measurement(measurement).field(field);
    query.policy.clone_from(rp);
    let work = async |client: &Client| match rp {
        Some(rp) => client.admin().drop_field_in_policy(database, rp, measurement, field).await,
        None => client.admin().drop_field(database, measurement, field).await,
    };
    procedure.run(&env, &query, RemovalKind::Drop, work).await
}

pub(crate) async fn drop_measurement(args: DropMeasurementArgs, env: Env) -> Result<(), Fail> {
    let DropMeasurementArgs { database, measurement, procedure } = &args;
    let query = DeleteQuery::all(database).measurement(measurement);
    let work = async |client: &Client| client.admin().drop_measurement(database, measurement).await;
    procedure.run(&env, &query, RemovalKind::Drop, work).await
}

/// Refuses to drop a field in a policy that does not exist, or that lacks the field.
pub(super) fn check_policy(map: &ClusterMap, query: &DeleteQuery) -> Result<(), Fail> {
    let Some(policy) = &query.policy else { return Ok(()) };
    let Some(measurement) = &query.measurement else { return Ok(()) };
    let Some(field) = &query.field else { return Ok(()) };

    let database = &query.database;
    match map.schema_named(&query.database, Some(policy)) {
        Some(schema) if schema.field(measurement, field).is_some() => Ok(()),
        Some(_) => Err(Fail::failed(format!(
            "measurement {:?} has no field {:?} in policy {policy:?}",
            String::from_utf8_lossy(measurement),
            String::from_utf8_lossy(field)
        ))
        .help(format!(
            "'quorate schema {}' lists the measurements and fields",
            shell::arguments(&[database], &shell::option("--rp", policy))
        ))),
        None => Err(Fail::failed(format!("there is no policy {policy:?}"))
            .help(format!("'quorate rp ls {}' lists the policies", shell::operand(database)))),
    }
}
