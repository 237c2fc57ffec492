//! Keeps the losses that gateways have reported for their listeners and their writes over HTTP, and
//! shows them as notices.
//!
//! Invariant: the number, the length and the age of the reports are bounded. Untrusted senders
//! control parts of the texts, so control characters are replaced.

use std::{sync::Mutex, time::Duration};

use quorate_memory::MutexExt;
use quorate_protocol::message::{Notice, ReportLoss};
use tokio::time::Instant;

use crate::notice::notice;

/// The most reports that are kept. Those that expire first are dropped first.
const MAX_REPORTS: usize = 16;

#[derive(Default)]
pub(crate) struct GatewayLossReports(Mutex<Vec<GatewayLossReport>>);

struct GatewayLossReport {
    /// The name of the reporter's certificate, and the number that it has chosen.
    source: (String, u64),
    until: Instant,
    kind: &'static str,
    detail: String,
}

impl GatewayLossReports {
    /// Stores a report, which replaces the earlier one from the same source.
    pub(super) fn add(&self, reporter: &str, report: &ReportLoss, is_refusal: bool) {
        let kind = if is_refusal { "write_refused" } else { "listener_loss" };
        let source = (reporter.to_owned(), report.source);
        let time = Duration::from_millis(report.for_ms.min(ReportLoss::MAX_MS).into());
        let detail = report.detail.chars().take(ReportLoss::MAX_DETAIL);
        let detail =
            detail.map(|character| if is_unsafe(character) { ' ' } else { character }).collect();

        let mut all = self.0.locked();
        all.retain(|report| report.source != source);
        all.push(GatewayLossReport { source, until: Instant::now() + time, kind, detail });
        all.sort_by_key(|report| std::cmp::Reverse(report.until));
        all.truncate(MAX_REPORTS);
    }

    pub(super) fn notices(&self) -> Vec<Notice> {
        let all = self.0.locked();
        let present = all.iter().filter(|report| report.until > Instant::now());
        let text = |report: &GatewayLossReport| {
            format!("gateway \"{}\" reports: {}", report.source.0, report.detail)
        };
        present.map(|report| notice(report.kind, false, text(report))).collect()
    }
}

/// Whether a character controls a terminal, or changes the direction of the text around it.
fn is_unsafe(character: char) -> bool {
    character.is_control() || matches!(character, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_are_bounded_and_harmless_on_a_terminal() {
        let reports = GatewayLossReports::default();
        let detail = "\x1b\n\u{202e}".repeat(5_000);
        for source in (0..40).chain([39]) {
            reports.add(
                "g",
                &ReportLoss { source, for_ms: u32::MAX, detail: detail.clone() },
                false,
            );
        }
        let notices = reports.notices();
        assert_eq!(notices.len(), MAX_REPORTS);
        assert_eq!(notices[0].detail, format!("gateway \"g\" reports: {}", " ".repeat(1_000)));
        tokio::time::advance(Duration::from_secs(600)).await;
        assert!(reports.notices().is_empty());
    }
}
