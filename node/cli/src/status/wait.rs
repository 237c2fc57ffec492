//! `--wait`: asks until the cluster reaches a state or the time is up.
//!
//! Invariant: it succeeds only if one snapshot, taken after the start of the command, found the
//! state on every member. Of the repair marks, `drained` needs only those to end that were open
//! when the rest of it first held.

use std::time::Duration;

use clap::ValueEnum;
use quorate_client::{Client, Env, Error, admin::MovePlan};
use quorate_status::{AwaitedMarks, STATUS_TIMEOUT};
use tokio::time::{Instant, sleep, timeout_at};

use super::{Snapshot, StatusArgs, show};
use crate::{
    fail::Fail, output::Output, progress::WaitReminder, table::first_few, time::format_duration,
};

/// Time between two snapshots.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a `quorate dev` that was just started in the background may take to lock its directory.
const DEV_GRACE: Duration = Duration::from_secs(3);
/// Maximum number of unmet conditions that an error lists.
const MAX_LISTED: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum WaitCondition {
    Healthy,
    Replicated,
    Drained,
}

impl WaitCondition {
    /// Takes a snapshot, and returns it with the conditions of this state that are not met yet.
    async fn check_once(self, client: &Client, timeout: Duration) -> (Snapshot, Vec<String>) {
        let moves = async {
            if self == Self::Healthy { Ok(None) } else { current_moves(client, timeout).await }
        };
        let (status, moves) = tokio::join!(Snapshot::within(client, timeout), moves);
        let unknown = moves.as_ref().err().map(|why| format!("the moves are unknown: {why:#}"));
        let status = Snapshot { moves: moves.ok().flatten(), ..status };
        let mut unmet = match self {
            Self::Healthy => status.complaints(),
            Self::Replicated => status.unreplicated(),
            Self::Drained => status.undrained(),
        };
        unmet.extend(unknown);
        // No wait ends a loss of copies, so that comes first, with its remedy.
        let lost =
            status.survey.notices.values().flatten().find(|notice| notice.kind == "copies_lost");
        if let Some(lost) = lost.filter(|_| !unmet.is_empty()) {
            unmet.insert(0, lost.detail.clone());
        }
        (status, unmet)
    }
}

/// The moves by a current map, which has the wish that another command has just made.
async fn current_moves(client: &Client, timeout: Duration) -> Result<Option<MovePlan>, Error> {
    client.current_map(timeout).await?;
    client.admin().moves(timeout).await.map(Some)
}

pub(super) async fn run(wait: WaitCondition, args: &StatusArgs, env: &Env) -> Result<(), Fail> {
    let deadline = Instant::now() + Duration::from_nanos(args.timeout);
    // A mistake on the command line is reported at once, but a cluster that is not up yet is waited
    // for.
    if args.connect.seeds.are_given() {
        args.connect.seeds.check(env)?;
    }
    let mut missing = "no node has answered".to_owned();
    if let Ok(reached) =
        timeout_at(deadline, poll_until_reached(wait, args, env, &mut missing)).await
    {
        let (client, status) = reached?;
        client.close().await;
        return show(&status, args, &mut Output::new());
    }
    let limit = format_duration(args.timeout);
    Err(Fail::failed(format!("gave up after {limit}: {missing}"))
        .help("'quorate status' shows the state of the nodes"))
}

/// Asks until the state is reached. `missing` keeps the latest reason why it is not, for the error
/// after a timeout.
async fn poll_until_reached(
    wait: WaitCondition,
    args: &StatusArgs,
    env: &Env,
    missing: &mut String,
) -> Result<(Client, Snapshot), Fail> {
    let dev_deadline = Instant::now() + DEV_GRACE;
    let client = loop {
        match args.connect.open(env).await {
            Ok(client) => break client,
            Err(Fail::Failed(text)) => *missing = text.in_one_line(),
            Err(Fail::Usage(text)) if Instant::now() < dev_deadline => {
                *missing = text.in_one_line()
            }
            Err(other) => return Err(other),
        }
        sleep(POLL_INTERVAL).await;
    };
    // A snapshot must finish even within a short --timeout, so that the error can name the node
    // that did not answer.
    let timeout = STATUS_TIMEOUT.min(Duration::from_nanos(args.timeout) / 4);
    let mut reminder = WaitReminder::new();
    let mut marks = None;
    loop {
        let (status, mut unmet) = wait.check_once(&client, timeout).await;
        let up = status.survey.answers().count();
        if let Some(members) = args.members.filter(|members| up < *members) {
            unmet.insert(0, format!("{up} of {members} members answer"));
        }

        if wait == WaitCondition::Drained {
            // Hints can still turn into marks, so the marks are chosen only when the hints are
            // gone.
            if marks.is_none() && unmet.is_empty() {
                marks = Some(open_marks(&client, &status, timeout).await);
            }
            if let Some(marks) = &mut marks {
                marks.update(&status);
                unmet.extend(marks.unrepaired(&status));
            }
        }
        if unmet.is_empty() {
            return Ok((client, status));
        }

        *missing = first_few(&unmet, MAX_LISTED);
        reminder.waits_for(missing);
        sleep(POLL_INTERVAL).await;
    }
}

async fn open_marks(client: &Client, status: &Snapshot, timeout: Duration) -> AwaitedMarks {
    let now_ns = match status.survey.asked {
        Some(node) => client.admin().median_clock(node, timeout).await.ok(),
        None => None,
    };
    AwaitedMarks::of(status, now_ns)
}
