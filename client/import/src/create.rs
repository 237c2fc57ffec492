//! Creates the databases, policies and fields of a plan.
//!
//! Invariant: only what is missing is created, so a client without the role `admin` can import into existing policies.

use quorate_client::Client;
use quorate_protocol::{
    change::{Change, NewField, Outcome},
    code::Code,
};

use crate::{error::Error, plan::Schema};

/// Bytes of names in one command. Other changes of metadata wait behind it.
const COMMAND_BYTES: usize = 32 << 10;

pub(crate) async fn create(client: &Client, schema: &Schema) -> Result<(), Error> {
    let name = &schema.name;
    for policy in &schema.policies {
        let (map, policy) = (client.map(), policy.clone());
        let change = match map.database_named(name) {
            None => Change::CreateDatabase { name: name.clone(), policy },
            Some(known) if known.policy_named(Some(&policy.name)).is_some() => continue,
            Some(_) => Change::CreatePolicy { database: name.clone(), policy, default: false },
        };
        client.admin().change_metadata(change).await?;
    }
    // A database of InfluxDB may have no policy at all.
    client.admin().create_database(name).await?;
    register(client, schema).await
}

async fn register(client: &Client, schema: &Schema) -> Result<(), Error> {
    let map = client.map();
    let Some(database) = map.database_named(&schema.name) else {
        let (code, detail) = (Code::DatabaseNotFound, schema.name.clone());
        return Err(quorate_client::Error::Refused { code, detail }.into());
    };
    let is_new = |new: &&NewField| database.field(&new.measurement, &new.field).is_none();
    let commands = commands(schema.fields.iter().filter(is_new));
    for fields in commands {
        let change = Change::RegisterFields { database: database.id, fields };
        if let Outcome::Partly { detail, .. } = client.admin().change_metadata(change).await? {
            // The check has passed, so senders have used the room up since.
            let map = client.map();
            let known = map.database_named(&schema.name);
            let is_left_out = |new: &&NewField| {
                known.is_none_or(|known| known.field(&new.measurement, &new.field).is_none())
            };
            let first = schema.fields.iter().find(is_left_out);
            let first =
                first.map(|new| String::from_utf8_lossy(&new.measurement)).unwrap_or_default();
            let name = &schema.name;
            return Err(Error::Limit(format!(
                "in database {name:?}, measurement {first:?} cannot get {detail}"
            )));
        }
    }
    Ok(())
}

/// Divides fields into commands of a limited size.
fn commands<'a>(fields: impl Iterator<Item = &'a NewField>) -> Vec<Vec<NewField>> {
    let (mut commands, mut bytes) = (Vec::<Vec<NewField>>::new(), 0);
    for field in fields {
        let size = field.measurement.len() + field.field.len();
        match commands.last_mut() {
            Some(last) if bytes + size <= COMMAND_BYTES => last.push(field.clone()),
            _ => {
                commands.push(vec![field.clone()]);
                bytes = 0;
            }
        }
        bytes += size;
    }
    commands
}
