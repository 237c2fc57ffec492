//! Tells the operator why a gateway has not stored data, because senders get no response or hide
//! it. Losses go to the log, and to the nodes, which show them as *notices*: the health warnings of
//! `quorate status`.
//!
//! Invariants: the log gets at most one line a minute for each kind of loss, with the number of
//! losses since the last line, and a last line when the gateway stops. Each kind raises its own
//! notice, so that a frequent loss hides no other. A kind is forgotten when its notice ends.

use std::{sync::Mutex, time::Duration};

use futures_util::future::join_all;
use quorate_client::Client;
use quorate_memory::MutexExt;
use quorate_protocol::{message::ReportLoss, text::abridged};
use tokio::time::{Instant, sleep};

const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// How long a loss stays a notice, how often it is reported to the nodes meanwhile, and how long
/// they have to answer.
const SHOWN_FOR: Duration = Duration::from_millis(ReportLoss::MAX_MS as u64);
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
const REPORT_TIMEOUT: Duration = Duration::from_millis(500);

/// The log lines and notices with which one way of writing, such as HTTP or a listener, reports its
/// losses.
pub(crate) trait LossWording: Sized {
    /// Losses of one kind share their log lines and their notice.
    type Kind: PartialEq;
    type Sender;
    /// Whether the senders got an error response. That decides the kind of the notice.
    const IS_REFUSAL: bool;

    /// Writes the log line about `count` losses.
    fn log(&self, latest: &LatestLoss<Self>, count: u64);

    /// The text of the notice about `total` losses, if their kind has one.
    fn notice(&self, latest: &LatestLoss<Self>, total: u64) -> Option<String>;
}

/// The latest loss of one kind.
pub(crate) struct LatestLoss<W: LossWording> {
    pub(crate) kind: W::Kind,
    pub(crate) sender: W::Sender,
    pub(crate) why: String,
}

/// The losses of one kind since its notice began.
struct LossLogEntry<W: LossWording> {
    latest: LatestLoss<W>,
    /// When the latest loss happened.
    at: Instant,
    /// A random id that distinguishes the reports of this entry from all others.
    source: u64,
    total: u64,
    /// When the last log line was written, and the number of losses since then.
    logged_at: Instant,
    unlogged_losses: u64,
    /// Whether the latest loss was made up for, which ends the notice.
    is_withdrawn: bool,
}

/// The recent losses of one way of writing.
pub(crate) struct LossLog<W: LossWording> {
    wording: W,
    client: Client,
    entries: Mutex<Vec<LossLogEntry<W>>>,
}

impl<W: LossWording> LossLog<W> {
    pub(crate) fn new(wording: W, client: Client) -> Self {
        Self { wording, client, entries: Mutex::new(Vec::new()) }
    }

    /// Whether this kind is known, or fewer than `most` kinds are.
    pub(crate) fn has_capacity(&self, kind: &W::Kind, most: usize) -> bool {
        let entries = self.entries.locked();
        entries.len() < most || entries.iter().any(|entry| entry.latest.kind == *kind)
    }

    /// Notes `count` losses. The first of a kind is logged at once.
    pub(crate) fn note(&self, kind: W::Kind, count: u64, sender: W::Sender, why: &str) {
        let latest = LatestLoss::<W> { kind, sender, why: abridged(why).into_owned() };
        let mut entries = self.entries.locked();
        let at = Instant::now();
        if let Some(entry) = entries.iter_mut().find(|entry| entry.latest.kind == latest.kind) {
            entry.latest = latest;
            entry.at = at;
            entry.is_withdrawn = false;
            entry.total += count;
            entry.unlogged_losses += count;
            return;
        }
        self.wording.log(&latest, count);
        let source = self.client.env().next_u128() as u64;
        entries.push(LossLogEntry {
            latest,
            at,
            source,
            total: count,
            logged_at: at,
            unlogged_losses: 0,
            is_withdrawn: false,
        });
    }

    /// Ends the notices whose latest loss matches, until the next loss of their kind.
    pub(crate) fn withdraw(&self, matches: impl Fn(&LatestLoss<W>) -> bool) {
        for entry in self.entries.locked().iter_mut() {
            entry.is_withdrawn |= matches(&entry.latest);
        }
    }

    /// Keeps the log and the nodes informed until it is dropped.
    pub(crate) async fn keep_reporting(&self) {
        loop {
            sleep(REPORT_INTERVAL).await;
            self.report(LOG_INTERVAL).await;
        }
    }

    /// Tells the nodes of the recent losses, and logs those whose last line is at least `quiet`
    /// old.
    pub(crate) async fn report(&self, quiet: Duration) {
        let reports = self.collect_reports(quiet);
        let admin = self.client.admin();
        join_all(
            reports.iter().map(|report| admin.report_loss(report, W::IS_REFUSAL, REPORT_TIMEOUT)),
        )
        .await;
    }

    /// Writes the log lines that are due, forgets the kinds that have ended, and returns the
    /// reports about the others.
    fn collect_reports(&self, quiet: Duration) -> Vec<ReportLoss> {
        let mut reports = Vec::new();
        self.entries.locked().retain_mut(|entry| {
            if entry.unlogged_losses > 0 && entry.logged_at.elapsed() >= quiet {
                self.wording.log(&entry.latest, entry.unlogged_losses);
                entry.logged_at = Instant::now();
                entry.unlogged_losses = 0;
            }
            let Some(left) = SHOWN_FOR.checked_sub(entry.at.elapsed()) else { return false };
            if let Some(detail) = self.wording.notice(&entry.latest, entry.total) {
                reports.push(ReportLoss {
                    source: entry.source,
                    for_ms: if entry.is_withdrawn { 0 } else { left.as_millis() as u32 },
                    detail: detail.chars().take(ReportLoss::MAX_DETAIL).collect(),
                });
            }
            true
        });
        reports
    }
}
