//! The output of the `verify` commands: a row or JSON line for each thing checked, a line for each
//! problem, and progress.
//!
//! Invariant: every problem counts, also those that a report only counts without describing them.

use indicatif::ProgressBar;
use serde_json::Value;

use super::{
    fail::Fail,
    output::Output,
    table::{Table, counted, grouped},
};

pub(crate) struct VerifyReporter {
    json: bool,
    out: Output,
    table: Table,
    /// One line for each problem.
    problems: Vec<String>,
    found: u64,
    unread: u64,
    bar: ProgressBar,
}

impl VerifyReporter {
    /// Starts a report with a progress bar of `steps` steps. It becomes JSON lines, or a table with
    /// this header.
    pub(crate) fn new(json: bool, steps: usize, header: &[&str]) -> Self {
        let bar = ProgressBar::new(steps as u64);
        bar.set_style(crate::progress::style("{bar:30} {pos}/{len} {msg} left {eta}"));
        Self {
            json,
            out: Output::new(),
            table: Table::new(header),
            problems: Vec::new(),
            found: 0,
            unread: 0,
            bar,
        }
    }

    /// Advances the progress bar, and shows `what` beside it.
    pub(crate) fn step(&self, what: String) {
        self.bar.set_message(what);
        self.bar.inc(1);
    }

    /// Records `found` problems at a location. `texts` describes some of them; the others are only
    /// counted.
    pub(crate) fn problems(
        &mut self,
        location: &str,
        found: u64,
        texts: impl ExactSizeIterator<Item = String>,
        advice: &str,
    ) {
        self.found += found;
        let undescribed = found.saturating_sub(texts.len() as u64);
        for text in texts {
            let text = text.replace(['\n', '\r'], " ");
            self.problems.push(format!("{location}: {text}; {advice}"));
        }
        if undescribed > 0 {
            self.problems.push(format!("{location}: {} more; {advice}", grouped(undescribed)));
        }
    }

    /// Records that a location could not be checked.
    pub(crate) fn unread(&mut self, location: &str, why: &str, line: &Value) -> Result<(), Fail> {
        self.unread += 1;
        self.problems.push(format!("{location}: not verified: {why}"));
        if self.json { self.out.json(line) } else { Ok(()) }
    }

    /// Adds the result of one check, as a JSON line or as a row with as many cells as the header.
    pub(crate) fn entry<const N: usize>(
        &mut self,
        line: &Value,
        row: [String; N],
    ) -> Result<(), Fail> {
        if self.json {
            return self.out.json(line);
        }
        self.table.row(row);
        Ok(())
    }

    /// Prints the table and the problems. Fails if there are problems, or if a location, which is
    /// a `noun`, could not be checked.
    pub(crate) fn finish(mut self, noun: &str) -> Result<(), Fail> {
        self.bar.finish_and_clear();
        if !self.json {
            self.out.table(&self.table)?;
            for problem in &self.problems {
                self.out.line(problem)?;
            }
        }
        self.out.flush()?;

        let unread = format!("{} could not be checked", counted(self.unread, noun));
        let found = counted(self.found, "problem");
        let facts = match (self.found, self.unread) {
            (0, 0) => return Ok(()),
            (0, _) => return Err(Fail::failed(unread)),
            (_, 0) => found,
            _ => format!("{found}, and {unread}"),
        };
        Err(Fail::failed(facts).help("keep the other replicas up until the damage is repaired"))
    }
}
