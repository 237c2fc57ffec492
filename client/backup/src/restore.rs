//! Restores the databases of a snapshot.
//!
//! Each shard is loaded into one owner, and the cluster creates the other replicas. The cluster's
//! map holds all progress, so a restore needs no state of its own, and never writes to the backup.
//!
//! Invariants: the databases get their final names together, in the last step, after every replica
//! that is up has reported the digest that the snapshot records. Until then no client can use them.
//! An image goes only to a node that may write its format, and the restore checks that before it
//! changes anything.

mod access;
mod choose;
pub(crate) mod guard;
mod load;
mod replicas;

use std::{path::Path, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use quorate_client::{Client, admin, error::Code};
use quorate_protocol::{
    boxed,
    definition::Certificate,
    map::{ClusterMap, Database, Group, Policy},
    restore::{Metadata, Unfinished, is_new},
};
use tokio::time::{Instant, timeout_at};

use self::choose::{RestoreSelection, StoredShard, choose};
use crate::{
    directory::blocking,
    error::Error,
    snapshot::Snapshot,
    transfer::{CALL_TIMEOUT, Phase, SHARDS_AT_ONCE, Transfer, TransferRun},
};

/// [`Restore::expiring`] looks this far ahead.
const EXPIRY_HORIZON: Duration = Duration::from_hours(24);
/// Each command that marks shards as loaded costs the nodes time for every shard of the cluster. So
/// shards are marked in about this many batches, and also whenever [`MARK_AFTER`] has passed since
/// the last batch.
const MARKED_BATCHES: usize = 32;
const MARK_AFTER: Duration = Duration::from_secs(2);

/// The options of a [`Restore`].
#[derive(Clone, Debug, Default)]
pub struct RestoreOptions {
    /// The number of the snapshot. By default it is the newest that has [`Self::database`], or else
    /// the newest of the whole cluster, or else the newest of all. If that one is incomplete, the
    /// restore fails with [`Error::NewestIncomplete`].
    pub snapshot: Option<u64>,
    /// The only database to restore. By default all databases of the snapshot are restored.
    pub database: Option<String>,
    /// The name that [`Self::database`] gets in the cluster. By default it keeps its name.
    pub rename: Option<String>,
    /// Whether the restored policies keep their points for ever, instead of for as long as they
    /// did.
    pub keep_expired: bool,
    /// Whether existing tokens and clients get the rights back that they had in the restored
    /// databases. A cluster that has never had a database gets the tokens and grants of the
    /// snapshot in any case.
    pub with_grants: bool,
    /// Whether data that tokens or passwords have protected may go into a cluster that has none and
    /// gets none. The gateways of such a cluster serve all programs on their own machines.
    pub without_logins: bool,
    /// The rate, the retries and the progress.
    pub transfer: Transfer,
}

/// Restored data that its retention policy will delete at once, or within a day.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Expiring {
    /// The database, by its new name.
    pub database: String,
    /// The policy.
    pub policy: String,
    /// How long the policy keeps points, in ns.
    pub duration: u64,
    /// The number of values that expire.
    pub values: u64,
    /// How many of them are too old already.
    pub overdue_values: u64,
    /// They all lie before this time, in ns.
    pub before: i64,
}

/// The result of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Restored {
    /// The names of the new databases.
    pub databases: Vec<String>,
    /// The number of their shards.
    pub shards: usize,
    /// The number of their values.
    pub values: u64,
    /// The bytes that this run has sent.
    pub sent_bytes: u64,
    /// The number of replicas whose digests were compared.
    pub replicas: usize,
    /// The number of replicas that the policies want beyond those. Their nodes are down, or the
    /// cluster has too few.
    pub missing_replicas: usize,
    /// The number of shards from which values were deleted while the backup ran. Their replicas
    /// were compared with each other, because the snapshot has no exact digest of them.
    pub inexact_shards: usize,
}

/// A restore that has been checked, and has changed nothing yet. The backup cannot be pruned while
/// this value lives.
#[derive(Debug)]
pub struct Restore {
    run: TransferRun,
    selection: RestoreSelection,
    options: RestoreOptions,
    is_new_cluster: bool,
    /// Whether the snapshot is of this very cluster, whose access has been decided since.
    is_same_cluster: bool,
    revocations: Option<Vec<Certificate>>,
}

impl Restore {
    /// Chooses the snapshot, and checks that its files are there and that the names of its
    /// databases are free.
    ///
    /// # Errors
    /// There is no such snapshot, a file of it is missing or damaged, or a name is taken. Or the
    /// snapshot has files of shards that the cluster is too old to read, or the cluster would let
    /// somebody use the data who could not at the backup.
    #[boxed]
    pub async fn prepare(
        client: &Client,
        dir: &Path,
        options: RestoreOptions,
    ) -> Result<Self, Error> {
        let run = TransferRun::new(client, &options.transfer);
        let root = dir.to_owned();
        let number = options.snapshot;
        let database = options.database.clone();
        let selection = blocking(move || choose(&root, number, database.as_deref())).await?;
        let map = run.retry(|| client.current_map(CALL_TIMEOUT)).await?;

        let format =
            selection.shards.values().map(|stored| stored.index.shard_format()).max().unwrap_or(1);
        match run.retry(|| client.admin().check_shard_format(format, None)).await {
            Err(Error::Cluster(cause)) if cause.code() == Code::Unsupported => {
                return Err(Error::NeedsUpgrade { format, cause: cause.into() });
            }
            checked => checked?,
        }

        let is_new_cluster = is_new_cluster(&run, &map).await?;

        let number = selection.snapshot.number;
        let reading =
            selection.directory.run(move |directory| guard::read_revocations(directory, number));
        let revocations = reading.await?;

        // A cluster that was started from old copies of its directories has the same id, but has
        // never seen the snapshot's limits.
        let metadata = &selection.metadata;
        let is_same_cluster = map.cluster == metadata.cluster && map.index >= metadata.index;
        let restore =
            Self { run, selection, options, is_new_cluster, is_same_cluster, revocations };
        restore.sources().try_for_each(|source| restore.check_name(&map, source))?;
        restore.check_access(is_new_cluster).await?;
        Ok(restore)
    }

    /// The snapshot that is restored.
    #[must_use]
    pub const fn snapshot(&self) -> &Snapshot {
        &self.selection.snapshot
    }

    /// The data that retention will delete when the restore has ended, or within a day.
    /// [`RestoreOptions::keep_expired`] prevents that.
    #[must_use]
    pub fn expiring(&self) -> Vec<Expiring> {
        let mut expiring = Vec::new();
        for source in self.sources().filter(|_| !self.options.keep_expired) {
            expiring.extend(
                source.policies.iter().filter_map(|policy| self.expiring_in(source, policy)),
            );
        }
        expiring
    }

    /// Whether the snapshot has tokens, users or grants that are not created, because the cluster
    /// has had a database.
    #[must_use]
    pub fn omits_grants(&self) -> bool {
        let Metadata { grants, tokens, definitions, .. } = &self.selection.metadata;
        let has_access = !grants.is_empty()
            || !tokens.is_empty()
            || definitions.iter().any(|definition| definition.as_user().is_some());
        has_access && !self.is_new_cluster
    }

    /// The certificates that the restore revokes: those of the newest undamaged snapshot in the
    /// directory, whichever one is restored. It is `None` if only versions up to 0.1.11 have
    /// written the directory, because they have saved no revocations.
    #[must_use]
    pub fn revocations(&self) -> Option<&[Certificate]> {
        self.revocations.as_deref()
    }

    /// Restores the databases, or continues an interrupted restore of the same snapshot.
    ///
    /// # Errors
    /// A file is damaged, a replica differs from the snapshot, or a node that is needed has been
    /// unavailable for longer than [`Transfer::patience`]. Or the cluster has changed so that
    /// [`Self::prepare`] would now refuse to open the data. The unfinished databases then stay
    /// under their working names.
    #[boxed]
    pub async fn run(self) -> Result<Restored, Error> {
        let run = &self.run;
        let admin = self.run.client.admin();
        guard::revoke(run, self.revocations().unwrap_or_default()).await?;

        let restores = self.begin().await?;
        // Every shard of the metadata has an index; `choose` has checked that.
        let stored = |shard: &admin::RestoredShard| {
            Some((*shard, self.selection.shards.get(&shard.source)?))
        };
        let shards: Vec<_> =
            restores.iter().flat_map(|restore| &restore.shards).filter_map(stored).collect();

        self.load_all(&shards).await?;
        replicas::wait(run, &restores, shards.len()).await?;
        let comparison = replicas::compare_all(run, &shards).await?;

        // Hours may have passed. A writer that has created its database meanwhile keeps the cluster
        // from taking the snapshot's tokens and grants.
        let map = run.retry(|| run.client.current_map(CALL_TIMEOUT)).await?;
        let is_still_new = self.is_new_cluster && is_new_cluster(run, &map).await?;
        self.check_access(is_still_new).await?;

        run.retry(|| {
            admin.restore_definitions(&restores, &self.selection.metadata, self.access().is_some())
        })
        .await?;
        run.retry(|| admin.finish_restores(&restores, self.access())).await?;

        Ok(Restored {
            databases: self.sources().map(|source| self.name_of(source).to_owned()).collect(),
            shards: shards.len(),
            values: comparison.values,
            sent_bytes: run.bytes(),
            replicas: comparison.replicas,
            missing_replicas: comparison.missing,
            inexact_shards: shards.iter().filter(|(_, stored)| !stored.is_exact).count(),
        })
    }

    fn sources(&self) -> impl Iterator<Item = &Database> {
        self.selection.metadata.databases.iter().map(Arc::as_ref)
    }

    fn name_of<'a>(&'a self, source: &'a Database) -> &'a str {
        let RestoreOptions { database, rename, .. } = &self.options;
        database.as_ref().and(rename.as_deref()).unwrap_or(&source.name)
    }

    /// Returns the metadata whose tokens and grants are to be restored, or `None` if none are.
    fn access(&self) -> Option<&Metadata> {
        (self.is_new_cluster || self.options.with_grants).then_some(&self.selection.metadata)
    }

    /// Checks that nobody gains access only because this cluster's defaults allow more than the
    /// snapshot did. The restore cannot tighten those itself, because that would lock clients and
    /// senders out of the cluster's other databases.
    async fn check_access(&self, is_new_cluster: bool) -> Result<(), Error> {
        // In the snapshot's own cluster, only an admin can have removed a limit.
        if self.is_same_cluster {
            return Ok(());
        }

        let Self { run, selection, options, .. } = self;
        let restores_grants = self.access().is_some();
        guard::check_clients(run, &selection.metadata, is_new_cluster, restores_grants).await?;

        let needs_own_logins = !is_new_cluster && !options.without_logins;
        guard::check_gateways(run, &selection.metadata, needs_own_logins).await
    }

    /// Checks that the name of a database is free. The cluster checks that again for each database,
    /// but this check covers all of them before the first one begins.
    fn check_name(&self, map: &ClusterMap, source: &Database) -> Result<(), Error> {
        let name = self.name_of(source);
        if map.database_named(name).is_some() {
            return Err(Error::Exists(name.to_owned()));
        }
        let mut unfinished = map.databases.iter().filter_map(|database| Unfinished::of(database));
        match unfinished
            .find(|restore| restore.name == name && restore.origin != self.selection.origin(source))
        {
            Some(other) => {
                Err(Error::Reserved { name: name.to_owned(), working_name: other.working_name() })
            }
            None => Ok(()),
        }
    }

    fn expiring_in(&self, source: &Database, policy: &Policy) -> Option<Expiring> {
        let now = self.run.now_ns();
        let over_at =
            |time: u64| policy.groups.iter().filter(move |group| policy.is_over(group, time, 0));
        let values = |group: &Arc<Group>| -> u64 {
            let stored =
                group.shards.iter().filter_map(|shard| self.selection.shards.get(&shard.id));
            stored.map(|stored| stored.index.sum().values).sum()
        };
        let soon = now.saturating_add(EXPIRY_HORIZON.as_nanos() as u64);
        let expiring = Expiring {
            database: self.name_of(source).to_owned(),
            policy: policy.name.clone(),
            duration: policy.duration,
            values: over_at(soon).map(values).sum(),
            overdue_values: over_at(now).map(values).sum(),
            before: over_at(soon).map(|group| group.end).max()?,
        };
        (expiring.values > 0).then_some(expiring)
    }

    /// Creates the databases under their working names, or finds those of an interrupted restore.
    async fn begin(&self) -> Result<Vec<admin::Restore>, Error> {
        let mut wanted: Vec<Database> = self.sources().cloned().collect();
        if self.options.keep_expired {
            let policies = wanted.iter_mut().flat_map(|database| &mut database.policies);
            for policy in policies {
                Arc::make_mut(policy).duration = 0;
            }
        }
        let sources: Vec<_> = wanted
            .iter()
            .map(|database| (database, self.name_of(database), self.selection.origin(database)))
            .collect();
        let admin = self.run.client.admin();
        if self.is_new_cluster {
            self.run.retry(|| admin.stay_new()).await?;
        }
        self.run.retry(|| admin.begin_restores(&self.selection.metadata, &sources)).await
    }

    /// Loads the shards that are not loaded yet. They are marked as loaded in batches, so that the
    /// cluster replicates them meanwhile.
    async fn load_all(&self, shards: &[(admin::RestoredShard, &StoredShard)]) -> Result<(), Error> {
        let Self { run, selection, .. } = self;
        let due = shards.iter().filter(|(shard, _)| !shard.is_loaded);
        let loads: Vec<_> = due
            .map(|(shard, stored)| load::load(run, &selection.directory, *shard, &stored.index))
            .collect();
        run.report_progress(Phase::Copying, shards.len() - loads.len(), shards.len());
        let batch = loads.len().div_ceil(MARKED_BATCHES);

        let mut ended = stream::iter(loads).buffer_unordered(SHARDS_AT_ONCE);
        let mut loaded = Vec::new();
        let mut due = Instant::now() + MARK_AFTER;
        loop {
            // The wait has a deadline only while some loaded shards are still to be marked.
            let next = if loaded.is_empty() {
                Ok(ended.next().await)
            } else {
                timeout_at(due, ended.next()).await
            };
            if let Ok(Some(Ok(shard))) = next {
                loaded.push(shard);
                if loaded.len() < batch && Instant::now() < due {
                    continue;
                }
            }

            // The batch is full or due, or the loads have ended. Even after an error, the finished
            // shards are marked first.
            run.retry(|| run.client.admin().mark_loaded(&loaded)).await?;
            for _ in loaded.drain(..) {
                run.shard_done();
            }
            due = Instant::now() + MARK_AFTER;
            match next {
                Ok(None) => return Ok(()),
                Ok(Some(Err(error))) => return Err(error),
                Ok(Some(Ok(_))) | Err(_) => {}
            }
        }
    }
}

/// Whether the cluster with this current map has never had a database, except for unfinished
/// restores.
async fn is_new_cluster(run: &TransferRun, map: &ClusterMap) -> Result<bool, Error> {
    // Only the nodes know whether all dropped databases were unfinished restores. After a drop, the
    // command changes nothing.
    let may_be_new = map.databases.iter().all(|database| Unfinished::of(database).is_some());
    Ok(is_new(map) || (may_be_new && run.retry(|| run.client.admin().stay_new()).await?))
}
