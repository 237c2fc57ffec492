//! The destination database of a `Writer` and of its spool. If the application has asked for it, a
//! write creates that database when it is missing.
//!
//! Invariant: the database is created only until a write has found it, so a running writer does not
//! bring back a database that an operator has dropped.

use std::sync::{
    Arc,
    atomic::{AtomicBool, Ordering},
};

use quorate_protocol::{batch::Batch, code::Code, map::ClusterMap};
use tokio::time::timeout_at;

use super::{WhenBudgetFull, WriteCoordinator};
use crate::{
    admin::{Admin, PolicyOptions},
    config::WriteOptions,
    core::{ClientCore, cluster, versions::WriteOrderTicket},
    error::{Advice, Error, Explanation, PendingRows, WriteError},
    receipt::Receipt,
};

pub(crate) struct TargetDatabase {
    pub(crate) core: Arc<ClientCore>,
    pub(crate) database: String,
    /// The settings with which the database is created if it is missing.
    create: Option<PolicyOptions>,
    was_found: AtomicBool,
}

impl TargetDatabase {
    pub(crate) fn new(
        core: &Arc<ClientCore>,
        database: String,
        create: Option<PolicyOptions>,
    ) -> Self {
        Self { core: Arc::clone(core), database, create, was_found: AtomicBool::new(false) }
    }

    /// Makes one attempt to write the pending rows of a batch. `ticket` is the batch's position
    /// among the client's writes, and allows the version to be raised later. It is `None` for a
    /// batch from a spool.
    pub(crate) async fn write(
        &self,
        batch: &Batch,
        pending: PendingRows,
        options: &WriteOptions,
        ticket: Option<&Arc<WriteOrderTicket>>,
    ) -> Result<Receipt, WriteError> {
        let mut coordinator = WriteCoordinator::without_ticket(
            &self.core,
            &self.database,
            batch,
            pending,
            options,
            WhenBudgetFull::Wait,
        );
        let create = self.create.as_ref().filter(|_| !self.was_found.load(Ordering::Relaxed));
        coordinator.create = create;
        coordinator.ticket = ticket.cloned();
        coordinator.ends_ticket = false;
        let result = coordinator.reported(&self.database, options).await;
        if create.is_some() && self.core.topology.map().database_named(&self.database).is_some() {
            self.was_found.store(true, Ordering::Relaxed);
        }
        result
    }
}

impl WriteCoordinator<'_> {
    /// Creates the database if `map` lacks it and this write may create it. Returns the map to
    /// continue with.
    pub(super) async fn create_database(
        &self,
        map: Arc<ClusterMap>,
        name: &str,
    ) -> Result<Arc<ClusterMap>, Error> {
        let Some(options) = self.create.filter(|_| map.database_named(name).is_none()) else {
            return Ok(map);
        };

        let change = options.new_database(name);
        let check = Admin::new(self.core).check_retention(&change);
        // Once the deadline has passed, the proposal reports that.
        let created = match timeout_at(self.requirements.deadline, check).await {
            Ok(Err(error)) => Err(error),
            _ => self.propose(change).await,
        };
        match created {
            Ok(_) => {}
            // Another client has just created the database with other settings.
            Err(error) if error.code() == Code::AlreadyExists => {
                cluster::refresh(self.core, self.requirements.deadline).await;
            }
            Err(error) if error.retryable() || error.blocked().is_some() => return Err(error),
            // Report `DatabaseNotFound`, because with that code a spool keeps its points until an
            // operator has created the database.
            Err(error) => {
                let facts = format!("{name:?}, and this writer cannot create it ({error})");
                let detail =
                    Explanation::new(facts).advise([Advice::CreateDatabase(name.to_owned())]);
                return Err(Error::refused(Code::DatabaseNotFound, detail));
            }
        }
        Ok(self.core.topology.map())
    }
}
