//! `quorate drop-field` and `quorate drop-measurement`.
//!
//! Invariant: a drop concerns all policies, series and times, because a name has one type in its whole database.

use clap::Args;
use quorate_client::{Client, Env, admin::DeleteQuery};

use super::{Procedure, Removal};
use crate::fail::Fail;

const HELP: &str = "\
Dropping cannot be undone, and needs the role admin. The next write decides the new type, so first stop or
correct the senders that write the wrong one. --json prints what 'quorate delete' prints.";

/// Delete all values of a field, so that its name can have another type
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DropField {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The measurement
    measurement: String,
    /// The field
    field: String,
    #[command(flatten)]
    procedure: Procedure,
}

/// Delete a measurement with all its series, and the types of its fields
#[derive(Args, Debug)]
#[command(after_help = HELP)]
pub(crate) struct DropMeasurement {
    /// The database
    #[arg(value_name = "DB")]
    database: String,
    /// The measurement
    measurement: String,
    #[command(flatten)]
    procedure: Procedure,
}

pub(crate) async fn drop_field(args: DropField, env: Env) -> Result<(), Fail> {
    let DropField { database, measurement, field, procedure } = &args;
    let query = DeleteQuery::all(database).measurement(measurement).field(field);
    let work =
        async |client: &Client| client.admin().drop_field(database, measurement, field).await;
    procedure.run(&env, &query, Removal::Drop, work).await
}

pub(crate) async fn drop_measurement(args: DropMeasurement, env: Env) -> Result<(), Fail> {
    let DropMeasurement { database, measurement, procedure } = &args;
    let query = DeleteQuery::all(database).measurement(measurement);
    let work = async |client: &Client| client.admin().drop_measurement(database, measurement).await;
    procedure.run(&env, &query, Removal::Drop, work).await
}
