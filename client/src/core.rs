//! The state that all calls of a client share: connections, the map, versions, the write budget and
//! the tasks. Everything that keeps the map is in `cluster`.
//!
//! Invariant: a call that needs a node or the map waits for [`ClientCore::reached`] first, within
//! the call's own timeout. The client may have started before its cluster, and its connections may
//! have died while its process was suspended.

mod any_node;
pub(crate) mod backlog;
pub(crate) mod clock_check;
pub(crate) mod cluster;
mod connection_check;
mod digest_seed;
pub(crate) mod field_claims;
mod health;
mod hedge;
mod lockout;
pub(crate) mod metadata_requests;
mod patience;
mod probes;
mod ranking;
mod read_order;
mod refusals;
mod runtime;
mod silence;
mod stamps;
mod subscribers;
mod trusted_time;
pub(crate) mod versions;

use std::sync::{
    Arc, OnceLock, Weak,
    atomic::{AtomicBool, Ordering},
};

use futures_util::FutureExt;
use quorate_protocol::{
    code::Code,
    id::{BatchId, MetaIndex, NodeId, Version},
};
use quorate_transport::{connection::Dialer, env::Env, pool::Pool};
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, timeout_at},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::{
    backlog::SlowReplicaBacklog,
    clock_check::ClockCheck,
    cluster::{
        confirmations::MapConfirmations, lineage::VerifiedMapLineage, topology::CachedTopology,
    },
    connection_check::ClientGreeter,
    digest_seed::DigestSeed,
    field_claims::FieldClaims,
    lockout::LockoutDetector,
    metadata_requests::MetadataRequests,
    probes::HealthProber,
    refusals::RecentDiskRefusals,
    stamps::TimestampSource,
    subscribers::SubscriptionUpkeep,
    trusted_time::TrustedTime,
    versions::VersionAssigner,
};
pub(crate) use self::{hedge::HedgeOptions, ranking::HealthRank, read_order::ReadOrder};
use crate::{
    config::ClientConfig,
    error::{Error, Explanation},
};

pub(crate) struct ClientCore {
    pub(crate) env: Env,
    pub(crate) config: ClientConfig,
    pub(crate) pool: Pool,
    pub(crate) topology: Arc<CachedTopology>,
    /// The node processes whose maps are known to continue the client's map, and not to come from a
    /// restore of older metadata. The client applies map updates only from these processes.
    lineage: VerifiedMapLineage,
    /// Lets concurrent calls share one check with a majority that the client's map is current.
    confirmations: MapConfirmations,
    /// A weak reference to this state, so that a method with only `&self` can spawn a task that
    /// owns it.
    weak_self: Weak<Self>,
    lockout: LockoutDetector,
    /// The seed addresses, as the application gave them.
    pub(crate) seeds: Vec<String>,
    /// The seeds that belong to another cluster.
    pub(crate) foreign_seeds: OnceLock<Vec<String>>,
    /// Metadata requests in progress, so that concurrent writes ask for a new field or group only
    /// once.
    pub(crate) metadata_requests: MetadataRequests,
    /// The types that pending writes want for new fields. If they disagree, the earliest write
    /// decides the type.
    pub(crate) field_claims: FieldClaims,
    pub(crate) versions: Arc<VersionAssigner>,
    timestamps: TimestampSource,
    pub(crate) digest_seed: DigestSeed,
    clock_check: ClockCheck,
    trusted_time: TrustedTime,
    /// The write budget: a semaphore with one permit for each byte of encoded parts that may be in
    /// flight.
    pub(crate) budget: Arc<Semaphore>,
    /// Has a token for each unfinished part of a bulk load.
    pub(crate) bulk_parts: TaskTracker,
    /// Tracks the parts that hold budget while they wait for slow owners.
    pub(crate) backlog: Arc<SlowReplicaBacklog>,
    /// A reserve beyond the budget, in bytes. Small writes use it while large writes fill the
    /// budget.
    pub(crate) small_write_budget: Arc<Semaphore>,
    /// Nodes that have recently refused a write because of their disks.
    pub(crate) disk_refusals: RecentDiskRefusals,
    /// The ranking of the nodes by health, and the state of the probes that maintain it.
    probes: HealthProber,
    /// Shares pings and map fetches among all subscriptions of this client.
    pub(crate) subscribers: SubscriptionUpkeep,
    /// Set when a point or a copy was lost and the application may not know of it.
    pub(crate) gave_up: AtomicBool,
    /// Set when the runtime has dropped the client's tasks while the client was open.
    has_lost_runtime: AtomicBool,
    /// Wakes the task that reloads the certificates.
    pub(crate) reload_certificates: Notify,
    pub(crate) tasks: TaskTracker,
    pub(crate) cancel: CancellationToken,
}

impl ClientCore {
    /// Creates the state of a client, and starts to dial its seeds.
    pub(crate) fn new(dialer: Dialer, seeds: Vec<String>, config: ClientConfig) -> Arc<Self> {
        crate::metric_help::describe(crate::metric_help::METRICS);
        Arc::new_cyclic(|core| Self::assemble(core.clone(), dialer, seeds, config))
    }

    fn assemble(
        core: Weak<Self>,
        dialer: Dialer,
        seeds: Vec<String>,
        config: ClientConfig,
    ) -> Self {
        let env = dialer.env().clone();
        let versions =
            Arc::new(VersionAssigner::new(Arc::clone(&env.clock), config.max_clock_skew));
        let topology = Arc::new(CachedTopology::new());
        let greeter = ClientGreeter {
            versions: Arc::clone(&versions),
            topology: Arc::clone(&topology),
            core: core.clone(),
        };

        let dialer = dialer.with_greeter(Arc::new(greeter)).redialling_after_pauses();
        let pool = Pool::new(Arc::new(dialer));
        pool.seed(seeds.iter().cloned());
        pool.wake();

        Self {
            budget: Arc::new(Semaphore::new(config.budget_bytes)),
            bulk_parts: TaskTracker::new(),
            backlog: Arc::new(SlowReplicaBacklog::new(&config)),
            lockout: LockoutDetector::new(pool.dialer()),
            env,
            pool,
            topology,
            lineage: VerifiedMapLineage::default(),
            confirmations: MapConfirmations::default(),
            weak_self: core,
            seeds,
            foreign_seeds: OnceLock::new(),
            metadata_requests: MetadataRequests::default(),
            field_claims: FieldClaims::default(),
            small_write_budget: Arc::new(Semaphore::new(config.spare_bytes() as usize)),
            disk_refusals: RecentDiskRefusals::default(),
            probes: HealthProber::default(),
            subscribers: SubscriptionUpkeep::default(),
            versions,
            timestamps: TimestampSource::default(),
            digest_seed: DigestSeed::default(),
            clock_check: ClockCheck::default(),
            trusted_time: TrustedTime::default(),
            gave_up: AtomicBool::new(false),
            has_lost_runtime: AtomicBool::new(false),
            reload_certificates: Notify::new(),
            tasks: TaskTracker::new(),
            cancel: CancellationToken::new(),
            config,
        }
    }

    /// Waits until the client has its first map, and fails early if every seed refuses the client
    /// permanently. After the process was suspended, waits for a new connection.
    ///
    /// # Errors
    /// [`Error::Unreachable`] if no seed answered; it lists the seeds and why one of them failed.
    /// [`Self::closed`] if the client is closed. [`Error::Refused`] if the cluster has since locked
    /// the client out.
    pub(crate) fn reached(&self, deadline: Instant) -> impl Future<Output = Result<(), Error>> {
        self.pool.wake();
        self.reached_idly(deadline)
    }

    /// Waits until the client has reached its cluster, as [`Self::reached`] does. This call does
    /// not count as activity, so an idle connection pool stays idle.
    async fn reached_idly(&self, deadline: Instant) -> Result<(), Error> {
        self.check_open()?;
        self.pool.awake().await;
        if self.topology.is_known() {
            self.wait_for_redial(deadline).await;
            return self
                .lockout()
                .map_or(Ok(()), |why| Err(Error::refused(Code::Unavailable, why)));
        }
        let mut map = self.topology.watch();
        let first = async { map.wait_for(|map| map.index.0 > 0).await.is_ok() };
        let known = tokio::select! {
            biased;
            known = timeout_at(deadline, first) => known.unwrap_or(false),
            () = self.cancel.cancelled() => return Err(self.closed()),
            () = self.refused_by_all() => false,
        };
        if known { Ok(()) } else { Err(self.unreached()) }
    }

    /// Waits for a new connection if the process has just resumed from a suspension, during which
    /// its old connections may have died.
    pub(crate) async fn wait_for_redial(&self, deadline: Instant) {
        // Ignore a timeout. The caller then finds the nodes down, and reports that.
        let _ = timeout_at(deadline, self.pool.redialled()).await;
    }

    /// Returns `time`, or the moment when the process last resumed from a suspension if that is
    /// later.
    pub(crate) fn or_resumed(&self, time: Instant) -> Instant {
        self.pool.dialer().resumed().map_or(time, |resumed| resumed.max(time))
    }

    /// Records that a point or a copy was lost, which makes [`Client::close`](crate::Client::close)
    /// return false.
    pub(crate) fn note_loss(&self) {
        self.gave_up.store(true, Ordering::Relaxed);
    }

    fn unreached(&self) -> Error {
        let silent = || Explanation::new("no answer").advise(self.advice_for_all());
        let failure = || self.with_expiry(self.last_failure().unwrap_or_else(silent));
        let reason = self.lockout().unwrap_or_else(failure);
        let seeds =
            self.seeds.iter().map(|seed| self.with_local(seed)).collect::<Vec<_>>().join(",");
        Error::unreachable(seeds, reason)
    }

    /// The name of a node, for messages.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        self.topology.map().name_of(node)
    }

    /// Records a version and a map index that a node or a receipt has reported. Returns whether
    /// later versions of this client will be higher than `version`.
    pub(crate) fn observe(&self, version: Version, index: MetaIndex) -> bool {
        self.topology.want(index);
        self.versions.observe(version)
    }

    /// Starts a background task that most writes and reads do not need. Tokio's code for a task is
    /// compiled again for each type of future, so these tasks are boxed to share one type.
    pub(crate) fn spawn_cold(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(task.boxed());
    }

    /// The timestamp for a point that has none: the present time, but different from this client's
    /// earlier stamps.
    pub(crate) fn stamp(&self) -> i64 {
        self.timestamps.next(&*self.env.clock)
    }

    pub(crate) fn next_batch_id(&self) -> BatchId {
        let high = self.env.entropy.next_u64();
        let low = self.env.entropy.next_u64();
        BatchId(u128::from(high) << 64 | u128::from(low))
    }
}
