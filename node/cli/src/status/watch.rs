//! `--watch`: asks for the status repeatedly.
//!
//! Invariant: a terminal shows one overview that is redrawn in place. Elsewhere each round prints a
//! complete block: one line of JSON, or one overview and an empty line.

use std::{
    io::{IsTerminal, stdout},
    time::Duration,
};

use quorate_client::Client;
use tokio::time::{MissedTickBehavior, interval};

use super::{Snapshot, StatusArgs, show, text};
use crate::{fail::Fail, output::Output, time::format_duration};

/// Moves the cursor to the top left corner.
const CURSOR_HOME: &str = "\x1b[H";
/// Clears the rest of the line.
const CLEAR_LINE: &str = "\x1b[K";
/// Clears the rest of the screen.
const CLEAR_BELOW: &str = "\x1b[J";

/// Runs until the process is stopped or standard output is closed.
pub(super) async fn run(client: &Client, args: &StatusArgs) -> Result<(), Fail> {
    // The output of --all may be higher than the screen, and then it cannot be redrawn.
    let in_place = stdout().is_terminal() && !args.connect.json && !args.all;
    let mut timer = interval(Duration::from_nanos(args.every));
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut out = Output::new();
    loop {
        timer.tick().await;
        let status = Snapshot::take(client).await;
        if in_place {
            let title = format!("every {}, Ctrl-C stops\n", format_duration(args.every));
            let screen = title + &text(&status, args, &out);
            out.bytes(redraw(&screen).as_bytes())?;
            out.flush()?;
            continue;
        }
        show(&status, args, &mut out)?;
        if !args.connect.json {
            out.line("")?;
            out.flush()?;
        }
    }
}

/// Adds the escape sequences that draw the text over an older one. Clearing the whole screen first
/// would flicker.
pub(crate) fn redraw(text: &str) -> String {
    // Each line is cleared first: after a line of full width, clearing would erase its last
    // character.
    let lines: String = text.lines().map(|line| format!("{CLEAR_LINE}{line}\r\n")).collect();
    format!("{CURSOR_HOME}{lines}{CLEAR_BELOW}")
}

#[cfg(test)]
mod tests {
    use super::redraw;

    #[test]
    fn a_shorter_text_leaves_nothing_of_a_longer_one() {
        assert_eq!(redraw("ab\nc\n"), "\x1b[H\x1b[Kab\r\n\x1b[Kc\r\n\x1b[J");
    }
}
