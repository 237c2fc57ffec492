//! Creates the database and the policies that the head of an export by `influx_inspect` names.
//!
//! Invariants: only the statements about the loaded database are run, and they apply to the
//! database of the load, whatever its name is. Nothing that exists is changed, so an export cannot
//! shorten a retention or drop anything.

use std::{
    collections::BTreeSet,
    io::{self, BufRead, BufReader, Cursor, Read},
};

use futures_util::TryStreamExt;
use quorate_client::{Client, admin::PolicyOptions};
use quorate_influxql::{
    Bound, Context, Engine, Limits, Statement,
    ast::{Action, Manage, PolicyChange},
    parse,
};

use crate::{
    error::Error,
    event::Event,
    input::OpenInput,
    options::LoadOptions,
    parse::contexts::{INTERNAL_DATABASE, is_statement},
};

/// The maximum size of an export's *head*, which is the statements before its first point. An
/// export has one short line there for each policy.
const MAX_HEAD_BYTES: u64 = 4 << 20;
/// The policy that InfluxDB gives to a new database. An export does not say which policy was the
/// default.
const INFLUX_DEFAULT_POLICY: &str = "autogen";

/// A database of the export and one of its policies.
type DeclaredPolicy = (String, PolicyChange);

/// The policies that a load needs. The first one becomes the default policy of a new database.
#[derive(Debug)]
pub(crate) struct PoliciesToCreate(Vec<PolicyChange>);

impl PoliciesToCreate {
    /// Reads the head without consuming it, and makes the input select the database that the head
    /// declares.
    pub(crate) fn read(input: &mut OpenInput, options: &LoadOptions) -> Result<Self, Error> {
        let head =
            peek_head(input).map_err(|source| Error::Read { name: input.name.clone(), source })?;
        let declared = declarations(&head, options);
        if input.reading.context.is_none() && !declared.is_empty() {
            let chosen = choose_database(&declared, &options.database)
                .map_err(|reason| Error::Content { name: input.name.clone(), reason })?;
            input.reading.context = Some(chosen);
            input.selector = input.reading.content()?;
        }

        // If the load names a policy, only that policy is created.
        if let Some(named) = &options.write.retention_policy {
            return Ok(Self(vec![policy(named.clone(), PolicyOptions::default())]));
        }

        let chosen = input.reading.context.as_deref().unwrap_or_default();
        let is_chosen = |(database, policy): &DeclaredPolicy| {
            database == chosen || format!("{database}:{}", policy.name) == chosen
        };
        // A wrong context must not leave an empty database behind.
        if !declared.is_empty() && !declared.iter().any(is_chosen) {
            let reason = format!(
                "--context {chosen} is not in the export's header; {}",
                context_advice(&declared)
            );
            return Err(Error::Content { name: input.name.clone(), reason });
        }

        // The first policy becomes the default: the declared default if any, and else `autogen`.
        let mut policies: Vec<_> =
            declared.into_iter().filter(is_chosen).map(|(_, policy)| policy).collect();
        policies.sort_by_key(|policy| (!policy.default, policy.name != INFLUX_DEFAULT_POLICY));
        Ok(Self(policies))
    }

    /// Creates the database and the policies that are missing.
    pub(crate) async fn run(self, client: &Client, options: &LoadOptions) -> Result<(), Error> {
        let database = &options.database;
        let map = client.current_map(options.write.timeout).await;
        if map.map_err(|error| Error::Client(Box::new(error)))?.database_named(database).is_none() {
            let first = self.0.first();
            let action = Action::CreateDatabase {
                policy: first.map(|first| first.name.clone()),
                options: first.map(|first| first.options.clone()).unwrap_or_default(),
            };
            run_statement(client, database, action).await?;
        }
        for policy in self.0 {
            let map = client.map();
            let known = map.database_named(database);
            if known.and_then(|known| known.policy_named(Some(&policy.name))).is_none() {
                let action = Action::CreatePolicy(PolicyChange { default: false, ..policy });
                run_statement(client, database, action).await?;
            }
        }
        Ok(())
    }
}

async fn run_statement(client: &Client, database: &str, action: Action) -> Result<(), Error> {
    let statement = Statement::Manage(Manage { database: database.to_owned(), action });
    let engine = Engine::new(client.clone(), Limits::default());
    let mut answer = engine.run(&statement, &Context::default());
    answer.try_next().await.map(drop).map_err(|error| Error::Create(Box::new(error)))
}

/// Returns the statements before the first point, each with its line number. The input still begins
/// with them.
fn peek_head(input: &mut OpenInput) -> io::Result<Vec<(usize, String)>> {
    let mut source = BufReader::new(std::mem::replace(&mut input.source, Box::new(io::empty())));
    let mut text = Vec::new();
    let mut statements = Vec::new();
    let mut head = source.by_ref().take(MAX_HEAD_BYTES);
    for number in 1.. {
        let start = text.len();
        let length = head.read_until(b'\n', &mut text)?;
        match text.get(start..).unwrap_or_default().trim_ascii() {
            _ if length == 0 => break,
            [] | [b'#', ..] => {}
            line if is_statement(line) => {
                statements.push((number, String::from_utf8_lossy(line).into_owned()));
            }
            _ => break,
        }
    }
    input.source = Box::new(Cursor::new(text).chain(source));
    Ok(statements)
}

/// Returns the policies that the statements create. Any other statement causes a warning, which
/// omits its text because that may contain a password.
fn declarations(head: &[(usize, String)], options: &LoadOptions) -> Vec<DeclaredPolicy> {
    let declared = head.iter().filter_map(|(line, text)| {
        let declared = declaration(text);
        if declared.is_none() {
            options.observer.emit(Event::Warning(&format!(
                "line {line} was not run: --create runs only valid statements that create a \
                 database or a policy"
            )));
        }
        declared
    });
    declared.collect()
}

fn declaration(text: &str) -> Option<DeclaredPolicy> {
    let statement = parse(text, &Bound::default()).ok()?.into_iter().next()?;
    let Statement::Manage(Manage { database, action }) = statement else { return None };
    match action {
        Action::CreateDatabase { policy: name, options } => Some((
            database,
            policy(name.unwrap_or_else(|| INFLUX_DEFAULT_POLICY.to_owned()), options),
        )),
        Action::CreatePolicy(policy) => Some((database, policy)),
        _ => None,
    }
}

const fn policy(name: String, options: PolicyOptions) -> PolicyChange {
    PolicyChange { name, options, default: false }
}

/// Chooses the database of the export to load into `target`. It is the database of that name, or
/// else the export's only database apart from `_internal`.
fn choose_database(declared: &[DeclaredPolicy], target: &str) -> Result<String, String> {
    let names: BTreeSet<&str> = declared.iter().map(|(database, _)| database.as_str()).collect();
    let mut others = names.iter().filter(|name| **name != INTERNAL_DATABASE);
    match (others.next(), others.next()) {
        _ if names.contains(target) => Ok(target.to_owned()),
        (Some(only), None) => Ok((*only).to_owned()),
        _ => Err(format!("the export has no database {target}; {}", context_advice(declared))),
    }
}

fn context_advice(declared: &[DeclaredPolicy]) -> String {
    let names: BTreeSet<&str> = declared.iter().map(|(database, _)| database.as_str()).collect();
    let names: Vec<_> = names.into_iter().collect();
    format!("choose one of these with --context: {}", names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::Source;

    const EXPORT: &str = "\
# INFLUXDB EXPORT: 1677-09-21T00:12:43Z - 2262-04-11T23:47:16Z
# DDL
CREATE DATABASE _internal WITH NAME monitor
CREATE DATABASE \"my shop\" WITH NAME year
CREATE DATABASE \"my shop\" WITH NAME autogen
CREATE RETENTION POLICY week ON \"my shop\" DURATION 0s REPLICATION 1
CREATE USER me WITH PASSWORD 'secret'
# DML
# CONTEXT-DATABASE:my shop
till sum=1 1
CREATE DATABASE late WITH NAME autogen
";

    /// The context and the policies of a load, or its error.
    fn plan(text: &str, options: LoadOptions) -> Result<(Option<String>, Vec<String>), String> {
        let source = Source::reader("x", Cursor::new(text.to_owned()));
        let mut input = OpenInput::open(source, &options.reading).unwrap();
        let new_policies =
            PoliciesToCreate::read(&mut input, &options).map_err(|error| error.to_string())?;
        assert_eq!(io::read_to_string(input.source).unwrap(), text);
        Ok((input.reading.context, new_policies.0.into_iter().map(|policy| policy.name).collect()))
    }

    #[test]
    fn the_head_decides_the_context_and_the_policies() {
        let shop = || LoadOptions::new("shop");
        let (context, policies) = plan(EXPORT, shop()).unwrap();
        assert_eq!(context.unwrap(), "my shop");
        assert_eq!(policies, ["autogen", "year", "week"]);
        assert_eq!(plan(EXPORT, shop().context("my shop:year")).unwrap().1, ["year"]);
        assert_eq!(plan(EXPORT, shop().retention_policy("all")).unwrap().1, ["all"]);
        assert_eq!(plan("till sum=1 1\n", shop()), Ok((None, vec![])));
    }

    #[test]
    fn a_doubtful_database_is_not_guessed() {
        let two = format!("CREATE DATABASE farm\n{EXPORT}");
        assert_eq!(plan(&two, LoadOptions::new("farm")).unwrap().1, ["autogen"]);
        for options in [LoadOptions::new("shop"), LoadOptions::new("farm").context("fram")] {
            let error = plan(&two, options).unwrap_err();
            assert!(error.ends_with("--context: _internal, farm, my shop"), "{error}");
        }
    }
}
