//! Runs the import of a container, creates its database and users, and runs its scripts, on a node
//! without a gateway.
//!
//! Invariants: a script that has succeeded never runs again, and one that has failed runs at the
//! next start. Once a first start has ended with a user or a token, the variables change no
//! password. A generated password is printed only by the start that gets through all scripts. No
//! variable changes an imported user.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use quorate_certs::Credentials;
use quorate_client::{Client, Env, admin::Access, error::Code};
use quorate_gateway::GatewayConfig;
use quorate_node::{Node, NodeConfig, NodeEnv, StartMode};
use quorate_protocol::{
    change::{Change, PolicySpec},
    definition::Edit,
};
use quorate_transport::local_node::LocalNode;

use super::{
    first_import::{self, FirstImport},
    variables::{ContainerVariables, InitialSetup, InitialUser},
};
use crate::{
    fail::Fail,
    host::{DIR_VARIABLE, HostDirectory, HostRecord, init, service::wait_for_member, unusable},
    tell,
};

/// The first user must be an admin unless an admin's token exists, so this token exists while the
/// users are created.
const TEMPORARY_TOKEN_NAME: &str = "first-start";

/// The scripts that have still to run, in the order of their names.
pub(super) fn scripts(dir: &Path, record: &HostRecord) -> Result<Vec<PathBuf>, Fail> {
    if record.is_finished || !dir.exists() {
        return Ok(Vec::new());
    }
    let files = fs::read_dir(dir)
        .map_err(unusable(dir))?
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| path.is_file());
    let (mut scripts, others): (Vec<_>, _) =
        files.partition(|path| path.extension().is_some_and(|extension| extension == "iql"));
    for file in others {
        tell(&format!("warning: {} does not run, because only *.iql files do", file.display()));
    }
    scripts.retain(|file| !record.scripts.iter().any(|done| file.ends_with(done)));
    scripts.sort();
    Ok(scripts)
}

/// The variables and scripts that the user has given to the container.
pub(super) struct FirstStartInputs<'a> {
    pub(super) variables: &'a ContainerVariables,
    /// The scripts that have still to run.
    pub(super) scripts: &'a [PathBuf],
    /// `None` once the first start is over. The setup is then read only if no user or token exists.
    pub(super) setup: Option<&'a InitialSetup>,
    pub(super) import: &'a mut FirstImport,
}

/// Starts the node, runs the import, creates the database and the users, runs the scripts, and
/// stops the node again.
pub(super) async fn run(
    host: &HostDirectory,
    record: &mut HostRecord,
    config: NodeConfig,
    gateway: &GatewayConfig,
    inputs: FirstStartInputs<'_>,
    env: &Env,
) -> Result<(), Fail> {
    let FirstStartInputs { variables, scripts, setup, import } = inputs;
    let data = config.data.clone();
    let least_free = config.journal.segment_bytes;
    let (node, client) = start_node(host, config, env).await?;

    let is_closed = async || {
        Ok::<_, Fail>(client.admin().tokens_if_changed(0, Duration::from_secs(30)).await?.any)
    };
    let work = async {
        let is_importing = import.is_due();
        let fill = async {
            wait_for_member(&client, record).await.map_err(Fail::failed)?;
            import.run(&client, node.addr(), env).await
        };
        tokio::select! {
            filled = fill => filled?,
            full = first_import::full_disk(&data, least_free), if is_importing => return Err(full),
        }

        let generated = match setup {
            Some(setup) => create(&client, setup, import).await?,
            None if is_closed().await? => Vec::new(),
            None => create(&client, &InitialSetup::read()?, import).await?,
        };

        let database = setup.and_then(|setup| setup.database.as_deref());
        for script in scripts {
            run_script(host, script, database, gateway.open).await?;
            record
                .scripts
                .extend(script.file_name().map(|name| name.to_string_lossy().into_owned()));
            host.save(record)?;
        }

        // The scripts come first, because they may create these with other settings.
        if !record.is_finished {
            for (section, database, policy) in variables.service.endpoints.listeners.places(gateway)
            {
                // In InfluxDB, only Graphite's listener makes its new policy the default, also in
                // an existing database.
                create_place(&client, database, policy, section == "graphite").await?;
            }
        }

        // Pods join once a certificate is recorded, so this comes last.
        init::record_certificates(host, &client, env.unix_time()).await?;
        for note in &generated {
            tell(note);
        }
        record.is_closed = is_closed().await?;
        record.is_finished = true;
        host.save(record)
    };

    let ended = work.await;
    client.close().await;
    node.shutdown().await;
    ended
}

/// Starts the node in this process, without a gateway, and returns it with a client.
pub(super) async fn start_node(
    host: &HostDirectory,
    config: NodeConfig,
    env: &Env,
) -> Result<(Node, Client), Fail> {
    let credentials = Credentials::load(&host.certs(), env.unix_time()).map_err(Fail::advised)?;
    let shared = env.clone().with_local_delivery();
    let world = NodeEnv { env: shared.clone(), ..NodeEnv::system() };
    let node = Node::start(config, credentials, world, StartMode::Bootstrap)
        .await
        .map_err(|error| crate::node::advised(&error, error.advice()))?;
    let client = Client::builder().local_node(LocalNode::in_process(node.addr()));
    let client = client.certificates(host.certs()).env(shared).connect_lazy()?;
    Ok((node, client))
}

/// Creates the database and the policy of a listener, unless they exist. `autogen` stands for the
/// default policy. With `default`, a policy that this creates becomes the default one.
async fn create_place(
    client: &Client,
    database: &str,
    policy: Option<&str>,
    default: bool,
) -> Result<(), Fail> {
    let admin = client.admin();
    let Some(name) = policy.filter(|name| !["", "autogen"].contains(name)) else {
        return Ok(admin.create_database(database).await?);
    };
    let policy =
        PolicySpec { name: name.to_owned(), duration: 0, group_duration: 0, replication: 0 };

    // Listing the databases also brings the client's map up to date with the scripts.
    let is_new = !admin.databases().await?.iter().any(|known| known == database);
    if is_new && default {
        admin.change_metadata(Change::CreateDatabase { name: database.to_owned(), policy }).await?;
        return Ok(());
    }

    admin.create_database(database).await?;
    let exists = client
        .map()
        .database_named(database)
        .is_some_and(|database| database.policy_named(Some(name)).is_some());
    if !exists {
        admin
            .change_metadata(Change::CreatePolicy {
                database: database.to_owned(),
                policy,
                default,
            })
            .await?;
    }
    Ok(())
}

/// Returns the notes that tell the generated passwords.
async fn create(
    client: &Client,
    setup: &InitialSetup,
    import: &FirstImport,
) -> Result<Vec<String>, Fail> {
    let admin = client.admin();
    let mut notes = Vec::new();
    let mut database = setup.database.clone();
    match &database {
        Some(name) if !import.is_used_volume() => admin.create_database(name).await?,
        Some(name) if !admin.databases().await?.contains(name) => {
            tell(&format!(
                "note: InfluxDB had no database {name:?}, and INFLUXDB_DB creates none on a used volume, so the variables \
                 grant nothing on it"
            ));
            database = None;
        }
        _ => {}
    }

    let (imported, users): (Vec<_>, Vec<_>) =
        setup.users.iter().partition(|user| import.has_user(&user.name));
    for InitialUser { name, .. } in imported {
        tell(&format!(
            "note: the user {name} is imported, and keeps InfluxDB's password and grants whatever the variables say"
        ));
    }
    if users.is_empty() {
        return Ok(notes);
    }

    init::admin_token(client, TEMPORARY_TOKEN_NAME).await?;
    for InitialUser { name, password: (variable, given), access } in users {
        let password =
            given.clone().unwrap_or_else(|| format!("{:032x}", client.env().next_u128()));
        let hash = admin
            .hash_password(&password)
            .await
            .map_err(|error| Fail::usage(format!("{variable}: {error}")))?;

        let create = Edit::CreateUser {
            name: name.clone(),
            password: Some(hash.clone()),
            admin: access.is_none(),
        };
        match admin.define(create).await {
            Err(error) if error.code() == Code::AlreadyExists => {
                admin.define(Edit::SetPassword { name: name.clone(), password: hash }).await?;
            }
            created => created?,
        }

        if let (Some(database), Some(added)) = (database.clone(), *access) {
            admin
                .define(Edit::SetAccess {
                    name: name.clone(),
                    database,
                    removed: Access::NONE,
                    added,
                })
                .await?;
        }

        if given.is_none() {
            notes.push(format!(
                "note: {variable} is not set, so the password of {name} is {password}"
            ));
        }
    }

    admin.revoke_token(TEMPORARY_TOKEN_NAME).await?;
    Ok(notes)
}

async fn run_script(
    host: &HostDirectory,
    script: &Path,
    database: Option<&str>,
    is_open: bool,
) -> Result<(), Fail> {
    tell(&format!("note: running {}", script.display()));
    let mut ql = tokio::process::Command::new(std::env::current_exe().map_err(Fail::failed)?);
    ql.args(["ql", "--start-up", &is_open.to_string()])
        .args(database.map(|name| ["--", name]).into_iter().flatten())
        .env_clear()
        .envs(
            std::env::vars_os()
                .filter(|(name, _)| name.as_encoded_bytes().starts_with(b"QUORATE__")),
        )
        .env(DIR_VARIABLE, &host.dir);
    ql.stdin(File::open(script).map_err(unusable(script))?)
        .stdout(Stdio::null())
        .kill_on_drop(true);
    if ql.status().await.map_err(Fail::failed)?.success() {
        return Ok(());
    }
    Err(Fail::failed(format!("{} has failed", script.display()))
        .help("correct the script, and the next start runs it again"))
}
