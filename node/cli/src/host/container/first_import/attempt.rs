//! Records which files a pending import has read and what it has created, and discards that if
//! InfluxDB has changed the files since. Continuing would keep what InfluxDB has deleted.
//!
//! Invariants: a database or a user is recorded before it is created, and only those are discarded.
//! Nothing is discarded once a gateway has served. The record goes last, so an interrupted discard
//! is repeated.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    path::PathBuf,
};

use quorate_client::{Client, error::Code};
use quorate_influx_files::Meta;
use quorate_protocol::definition::Edit;
use serde::{Deserialize, Serialize};

use super::{
    ledger::{self, FirstImportLedger},
    link::InfluxFileListing,
};
use crate::{
    fail::Fail,
    host::{HostDirectory, unusable},
    tell,
};

/// What the starts of a pending import have done so far. Each start appends it as a line of JSON,
/// because root may not leave a new file of its own.
#[derive(Clone, Default, PartialEq, Deserialize, Serialize)]
pub(super) struct ImportAttempt {
    /// The digests of the files and of `meta.db`. They are `None` if other files were read.
    digests: Option<(u64, u64)>,
    databases: BTreeSet<String>,
    users: BTreeSet<String>,
}

impl ImportAttempt {
    /// Returns the attempt that this start continues, which is a new one if the files have changed.
    pub(super) async fn resume(
        host: &HostDirectory,
        client: &Client,
        files: &InfluxFileListing,
        meta: &Meta,
    ) -> Result<Self, Fail> {
        let digests = Some((files.digest, files.meta_digest));
        let fresh = Self { digests, ..Self::default() };
        let earlier = match Self::load(host)? {
            Some(earlier) => earlier,
            None if has_copied(host) => {
                let earlier = Self::of_release(host, files, meta);
                earlier.append(host)?;
                earlier
            }
            None => return Ok(fresh),
        };
        if earlier.digests == digests {
            return Ok(earlier);
        }

        if FirstImportLedger::load(host)?.is_some_and(|ledger| ledger.has_served) {
            tell(
                "warning: InfluxDB's files have changed since the import began, so Quorate may \
                 keep points and users that InfluxDB has deleted. The import continues, because \
                 clients may have used this node meanwhile",
            );
            return Ok(earlier);
        }
        earlier.discard(host, client).await?;
        Ok(fresh)
    }

    /// The attempt of 0.1.9, which has recorded neither the files nor its creations.
    fn of_release(host: &HostDirectory, files: &InfluxFileListing, meta: &Meta) -> Self {
        let is_unchanged =
            FirstImportLedger::saved_s(host).is_some_and(|begun| files.modified_s < begun);
        Self {
            digests: is_unchanged.then_some((files.digest, files.meta_digest)),
            databases: meta.databases.iter().map(|database| database.name.clone()).collect(),
            users: meta.users.iter().map(|user| user.name.clone()).collect(),
        }
    }

    /// Records those of these databases and of InfluxDB's users that the cluster lacks.
    pub(super) async fn record(
        mut self,
        host: &HostDirectory,
        client: &Client,
        databases: &[&str],
        users: Vec<String>,
    ) -> Result<(), Fail> {
        let present = Self::present(client).await?;
        let databases = databases.iter().map(ToString::to_string);
        self.databases.extend(databases.filter(|name| !present.databases.contains(name)));
        self.users.extend(users.into_iter().filter(|name| !present.users.contains(name)));

        if Self::load(host)?.as_ref() == Some(&self) {
            return Ok(());
        }
        self.append(host)
    }

    /// The databases and users that the cluster has.
    async fn present(client: &Client) -> Result<Self, Fail> {
        let admin = client.admin();
        let databases = admin.databases().await?.into_iter().collect();
        let users =
            admin.definitions().await?.users().map(|user| user.rights.name.clone()).collect();
        Ok(Self { digests: None, databases, users })
    }

    async fn discard(&self, host: &HostDirectory, client: &Client) -> Result<(), Fail> {
        let admin = client.admin();
        let present = Self::present(client).await?;
        let databases = &self.databases & &present.databases;
        let users = &self.users & &present.users;
        tell(&format!(
            "note: InfluxDB's files have changed since the import began, so it begins afresh. It \
             discards the databases {} and the users {}, which it has created",
            listed(&databases),
            listed(&users)
        ));
        let other_databases = &present.databases - &databases;
        let other_users = &present.users - &users;
        if !other_databases.is_empty() || !other_users.is_empty() {
            tell(&format!(
                "warning: the databases {} and the users {} stay, because the import is not known to have created them",
                listed(&other_databases),
                listed(&other_users)
            ));
        }

        // From here on, not even the earlier files can continue this attempt.
        Self { digests: None, ..self.clone() }.append(host)?;
        for name in &databases {
            admin.drop_database(name).await?;
        }
        for name in users {
            admin.define(Edit::DropUser { name }).await?;
        }

        // The first password has made the cluster require logins, which nobody may have now. The
        // container itself refuses to serve without one.
        if other_users.is_empty() {
            match admin.open_gateways().await {
                Err(error) if error.code() == Code::Invalid => {}
                opened => opened?,
            }
        }

        let mut files = ledger::state_files(host);
        files.sort_by_key(|file| *file == record_file(host));
        files.iter().try_for_each(|file| fs::remove_file(file).map_err(unusable(file)))
    }

    fn load(host: &HostDirectory) -> Result<Option<Self>, Fail> {
        let file = record_file(host);
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            read => read.map_err(unusable(&file))?,
        };

        // A kill may have cut the last line.
        let mut lines = bytes.rsplit(|byte| *byte == b'\n');
        Ok(lines.find_map(|line| serde_json::from_slice(line).ok()))
    }

    fn append(&self, host: &HostDirectory) -> Result<(), Fail> {
        let path = record_file(host);
        let line = serde_json::to_string(self).map_err(Fail::failed)?;
        host.create_for_owner(&path)?;

        let append = || {
            let mut file = File::options().append(true).open(&path)?;
            file.write_all(format!("\n{line}").as_bytes())?;
            file.sync_all()?;
            File::open(&host.dir)?.sync_all()
        };
        append().map_err(unusable(&path))
    }
}

fn record_file(host: &HostDirectory) -> PathBuf {
    ledger::state_file(host).with_extension("attempt")
}

/// Whether a start has begun to create databases. The import writes its state file just before.
fn has_copied(host: &HostDirectory) -> bool {
    fs::metadata(ledger::state_file(host)).is_ok_and(|state| state.len() > 0)
}

fn listed(names: &BTreeSet<String>) -> String {
    if names.is_empty() {
        return "(none)".to_owned();
    }
    names.iter().map(|name| format!("{name:?}")).collect::<Vec<_>>().join(", ")
}
