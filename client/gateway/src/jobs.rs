//! Runs the continuous queries and the subscriptions of a cluster, on one gateway at a time.
//!
//! Gateways compete for a *turn* in the metadata. The one that has it renews it every few seconds, and records its progress
//! with the same command. `runner` keeps one task for each definition. `query` is the task of a continuous query, `late` tells
//! it of late points, `compute` executes its runs, and `ranges` holds its backlog. `forward` is the task of a subscription,
//! `queue` holds its writes, and `destination` sends them.
//!
//! Invariants: a gateway starts no run after its turn may have ended, and counts that time from before it asked. A cluster
//! without queries and subscriptions gets no command from here.

mod compute;
mod destination;
mod forward;
mod late;
mod query;
mod queue;
mod ranges;
mod runner;

use std::{
    net::SocketAddr,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use futures_util::future::BoxFuture;
use quorate_client::{Change, Client, Code, admin::Definitions};
use quorate_protocol::definition::Progress;
use tokio::{
    sync::oneshot,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::runner::Runner;
use crate::shared::Shared;

/// How long a turn lasts for the cluster, and for the gateway that has it. The difference allows for the clocks.
const TURN: (Duration, Duration) = (Duration::from_secs(18), Duration::from_secs(14));
/// The time between two renewals, which is also how long a request may take.
const RENEWAL: Duration = Duration::from_secs(3);
/// The time between two looks at another gateway's turn.
const POLL: Duration = Duration::from_secs(2);
/// The least time between two looks at the definitions.
const PAUSE: Duration = Duration::from_millis(200);
/// The time between two looks while there is nothing to run. They are needed because the gateway's own rights may change.
const REFRESH: Duration = Duration::from_secs(60);

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// The client's time, in ns since the Unix epoch.
fn now(client: &Client) -> i64 {
    client.env().clock.wall_ns().try_into().unwrap_or(i64::MAX)
}

/// An error as a record of progress can hold it.
fn brief(error: &impl ToString) -> String {
    let mut text = error.to_string();
    text.truncate(
        (0..=Progress::MAX_ERROR).rev().find(|at| text.is_char_boundary(*at)).unwrap_or(0),
    );
    text
}

/// Competes for the turn until the gateway stops, and then gives it up, so that another gateway goes on at once. `stop`
/// gives the time by which the queues of subscriptions must be delivered.
pub(crate) fn run(
    shared: Arc<Shared>,
    addr: SocketAddr,
    stop: oneshot::Receiver<Instant>,
) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let client = shared.store.client().clone();
        let name = format!("{addr} (process {})", std::process::id());
        let mut contender =
            Contender { id: client.env().next_u128(), name, client, shared, runner: None };
        let deadline = tokio::select! {
            biased;
            deadline = stop => deadline.unwrap_or_else(|_| Instant::now()),
            () = contender.compete() => return,
        };
        if let Some(runner) = contender.runner.take() {
            let progress = runner.finish(deadline).await;
            let _ = timeout(RENEWAL / 3, contender.ask(Duration::ZERO, progress)).await;
        }
    })
}

struct Contender {
    shared: Arc<Shared>,
    client: Client,
    id: u128,
    name: String,
    /// Exists while this gateway has the turn.
    runner: Option<Runner>,
}

impl Contender {
    async fn compete(&mut self) {
        let (mut known, mut map, mut renewal) =
            (Definitions::default(), self.client.watch(), Instant::now());
        // Asking before the first map would only repeat the client's own attempts to connect.
        let _ = map.wait_for(|map| map.index.0 > 0).await;
        loop {
            let is_current =
                self.client.admin().update_definitions(&mut known, RENEWAL).await.is_ok();
            let has_jobs = known.is_admin
                && (known.queries().next().is_some() || known.subscriptions().next().is_some());
            let is_free =
                known.runs.turn_at(known.now_ns).is_none_or(|turn| turn.runner == self.id);
            if self.runner.as_ref().is_some_and(|runner| !has_jobs || !runner.has_turn()) {
                self.runner = None;
                tracing::info!("this gateway no longer runs continuous queries and subscriptions");
            }
            if has_jobs
                && Instant::now() >= renewal
                && (self.runner.is_some() || is_current && is_free)
            {
                renewal = Instant::now() + RENEWAL;
                self.renew().await;
            }
            if let Some(runner) = &mut self.runner {
                runner.follow(&known);
            }
            sleep(PAUSE).await;
            let next = match (&self.runner, has_jobs || !is_current) {
                (Some(_), _) => renewal,
                (None, true) => Instant::now() + POLL,
                (None, false) => Instant::now() + REFRESH,
            };
            tokio::select! {
                () = sleep_until(next) => {}
                Ok(_) = map.wait_for(|map| map.index > known.index), if is_current => {}
            }
        }
    }

    /// Takes or keeps the turn.
    async fn renew(&mut self) {
        let progress = self.runner.as_ref().map(Runner::changed_progress).unwrap_or_default();
        let end = Instant::now() + TURN.1;
        match timeout(RENEWAL, self.ask(TURN.0, progress.clone())).await {
            Ok(Ok(())) => {
                let runner = self.runner.get_or_insert_with(|| {
                    tracing::info!("this gateway runs the continuous queries and subscriptions");
                    Runner::new(&self.shared)
                });
                runner.renewed(end, progress);
            }
            Ok(Err(error)) if error.code() == Code::AlreadyExists => self.runner = None,
            Ok(Err(error)) => {
                tracing::debug!(%error, "the turn for continuous queries was not renewed")
            }
            Err(_) => tracing::debug!("the turn for continuous queries was not renewed in time"),
        }
    }

    async fn ask(
        &self,
        length: Duration,
        progress: Vec<Progress>,
    ) -> Result<(), quorate_client::Error> {
        let (runner, name, for_ns) = (self.id, self.name.clone(), length.as_nanos() as u64);
        self.client
            .admin()
            .change_metadata(Change::Run { runner, name, for_ns, progress })
            .await
            .map(drop)
    }
}
